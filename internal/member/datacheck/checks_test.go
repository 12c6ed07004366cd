package datacheck

import (
	"context"
	"errors"
	"iter"
	"os"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/state/alarm"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
	"github.com/dolmen-io/dolmen/internal/testkit/statetest"
)

// testChecks are the checks of the first of three voters. It implements Peers.
type testChecks struct {
	*Checks
	members []membership.Member
	store   *statetest.Store
	lines   *observer.ObservedLogs
	failure error

	// The members in differ have other data than this one. While hang is set, none answers.
	differ map[uint64]bool
	hang   atomic.Bool

	scans  atomic.Int64 // of other members
	uptime func(id uint64) time.Duration
}

func newTestChecks(t *testing.T, differing ...uint64) *testChecks {
	core, lines := observer.New(zap.InfoLevel)
	c := &testChecks{store: statetest.New(t), lines: lines, differ: map[uint64]bool{}}
	for _, id := range differing {
		c.differ[id] = true
	}
	require.NoError(t, c.store.Commit(t.Context(), statetest.Put("k")))

	flags := config.Default()
	c.members = []membership.Member{{ID: 1}, {ID: 2}, {ID: 3}}
	flags.DataDir = t.TempDir()
	require.NoError(t, os.Mkdir(datadir.MemberDir(flags.DataDir), 0o700))
	c.Checks = New(Config{
		Logger: zap.New(core), Flags: flags, State: c.store.State, Files: files.Unsynced(),
		HadData: true, Peers: c, Commit: c.store.Commit, LeasesPaused: new(atomic.Bool), IsOutvoted: new(atomic.Bool),
		Roster:    membership.Roster{Self: 1, All: func() []membership.Member { return c.members }},
		IsLeader:  func() bool { return true },
		ReadIndex: func(context.Context) error { return nil },
		Fail:      func(err error) { c.failure = err },
		LocalHash: func(ctx context.Context, revision int64) (DataHash, error) {
			return ReadHash(ctx, c.store.State, revision)
		},
	})
	return c
}

func (c *testChecks) Hashes(
	ctx context.Context, members []membership.Member, revision int64, _ time.Duration,
) (all []PeerHash) {
	for _, m := range members {
		c.scans.Add(1)
		h, err := c.LocalHash(ctx, revision)
		if c.differ[m.ID] {
			h.Sum++
		}
		all = append(all, PeerHash{ID: m.ID, DataHash: h, Err: err})
	}
	return all
}

func (c *testChecks) CaughtUp(ctx context.Context, members []membership.Member) iter.Seq[membership.Member] {
	if c.hang.Load() {
		<-ctx.Done()
		members = nil
	}
	return slices.Values(members)
}

func (c *testChecks) Uptime(_ context.Context, m membership.Member) (time.Duration, error) {
	return c.uptime(m.ID), nil
}

func (c *testChecks) CloseIdleConnections() {}

// compact completes a compaction, with its checksum.
func (c *testChecks) compact(t *testing.T) {
	compaction := &pb.InternalRaftRequest{Compaction: &pb.CompactionRequest{Revision: 2}}
	require.NoError(t, c.store.Commit(t.Context(), compaction))
	_, err := c.State.RemoveCompacted(100, true)
	require.NoError(t, err)
	c.State.AddCompactionHash(mvcc.Hash{Revision: 2, Sum: 7})
	require.NoError(t, c.store.Commit(t.Context(), statetest.Put("k")))
}

func (c *testChecks) requireLeft(t *testing.T, want bool) {
	t.Helper()
	record := datadir.CheckNotOutvoted(c.Files, datadir.MemberDir(c.Flags.DataDir))
	require.Equal(t, want, errors.Is(record, datadir.ErrOutvoted), "recorded")
	require.Equal(t, want, errors.Is(c.failure, datadir.ErrOutvoted), "stopped")
	require.Equal(t, want, c.IsOutvoted.Load())
}

func TestCheckInitially(t *testing.T) {
	for name, test := range map[string]struct {
		differing       []uint64
		hadData, leaves bool
	}{
		"equal":            {hadData: true},
		"another is wrong": {differing: []uint64{2}, hadData: true},
		"outvoted":         {differing: []uint64{2, 3}, hadData: true, leaves: true},
		"new member":       {differing: []uint64{2, 3}},
	} {
		t.Run(name, func(t *testing.T) {
			c := newTestChecks(t, test.differing...)
			c.HadData = test.hadData
			require.Equal(t, test.leaves, c.CheckInitially(t.Context()) != nil)
			require.False(t, c.LeasesPaused.Load())
			c.requireLeft(t, test.leaves)
		})
	}
}

// TestCompactionInterruptsInitialCheck: the check in the background is repeated, and then decides.
func TestCompactionInterruptsInitialCheck(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newTestChecks(t, 2, 3)
		c.hang.Store(true)
		c.undecided <- Abstains
		ended := make(chan error)
		go func() { ended <- c.FinishInitialCheck(t.Context()) }()
		synctest.Wait()

		compaction := &pb.InternalRaftRequest{Compaction: &pb.CompactionRequest{Revision: 2}}
		require.NoError(t, c.store.Commit(t.Context(), compaction))
		require.NoError(t, c.store.Commit(t.Context(), statetest.Put("k")))
		c.hang.Store(false)

		require.ErrorIs(t, <-ended, datadir.ErrOutvoted)
		require.Equal(t, 1, c.lines.FilterMessageSnippet("is undecided; repeating it").Len())
		c.requireLeft(t, true)
	})
}

func TestCheckBeforeBackup(t *testing.T) {
	require.NoError(t, newTestChecks(t).CheckBeforeBackup(t.Context()))

	for gates, leaves := range map[string]bool{
		"InitialCorruptCheck=true":                         true,
		"InitialCorruptCheck=false,CompactHashCheck=false": false,
	} {
		t.Run(gates, func(t *testing.T) {
			c := newTestChecks(t, 2, 3)
			require.NoError(t, c.Flags.FeatureGates.Set(gates))
			require.ErrorIs(t, c.CheckBeforeBackup(t.Context()), datadir.ErrOutvoted)
			c.requireLeft(t, leaves)
		})
	}
}

// TestWrongLearner: a learner with other data stops no writes. It leaves instead.
func TestWrongLearner(t *testing.T) {
	for name, test := range map[string]struct {
		learner   int // its position; the member under test is the first
		differing []uint64
		gates     string
		interval  time.Duration
	}{
		"the leader's periodic check":    {learner: 2, differing: []uint64{3}, interval: time.Hour},
		"the leader's compaction check":  {learner: 2, differing: []uint64{3}, gates: "CompactHashCheck=true"},
		"the learner's periodic check":   {differing: []uint64{2, 3}, gates: "CompactHashCheck=false", interval: time.Hour},
		"the learner's compaction check": {differing: []uint64{2, 3}, gates: "CompactHashCheck=true"},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c, isLearner := newTestChecks(t, test.differing...), test.learner == 0
				c.members[test.learner].IsLearner, c.IsLeader = true, func() bool { return !isLearner }
				c.Flags.CorruptCheckTime = test.interval
				require.NoError(t, c.Flags.FeatureGates.Set(test.gates))
				c.compact(t)
				ctx, cancel := context.WithTimeout(t.Context(), firstDataCheck+time.Second)
				defer cancel()

				require.Equal(t, isLearner, c.Run(ctx) != nil)
				require.Empty(t, c.State.Alarms().Alarms)
				c.requireLeft(t, isLearner)
			})
		})
	}
}

// TestOnlyTheLeaderRaisesTheAlarm also shows that the first check does not wait for a long
// interval.
func TestOnlyTheLeaderRaisesTheAlarm(t *testing.T) {
	for _, leads := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			c := newTestChecks(t, 3)
			c.Flags.CorruptCheckTime, c.IsLeader = 24*time.Hour, func() bool { return leads }
			ctx, cancel := context.WithTimeout(t.Context(), firstDataCheck+time.Second)
			defer cancel()

			require.NoError(t, c.Run(ctx))
			require.Equal(t, leads, c.State.Alarms().IsRaised(3, alarm.Corrupt))
		})
	}
}
