package server

import (
	"context"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/member/datacheck"
	"github.com/dolmen-io/dolmen/internal/state/alarm"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// saveValues returns a snapshot file in which a key has had the values.
func saveValues(t *testing.T, values ...string) string {
	t.Helper()
	m := serve(t, quietConfig(t, config.EngineMemory))
	defer stop(t, m)
	for _, value := range values {
		propose(t, m, "k", value)
	}
	return saveFrom(t, m)
}

// newDivergedFleet restores three members without the initial check. A key has had the values 1 and
// 2, but the given ones at the first member.
func newDivergedFleet(t *testing.T, change func(*config.Config), values ...string) *fleet {
	t.Helper()
	sound := saveValues(t, "1", "2")
	snapshots := []string{saveValues(t, values...), sound, sound}
	f := newEmptyFleet(t)
	for range snapshots {
		cfg := f.configure(config.EngineMemory)
		require.NoError(t, cfg.FeatureGates.Set("InitialCorruptCheck=false"))
		change(cfg)
	}
	for i, path := range snapshots {
		f.cfgs[i].InitialCluster = f.cluster()
		_, err := restoreSnapshot(t.Context(), f.cfgs[i], datadir.RestoreOptions{Snapshot: path})
		require.NoError(t, err)
		f.open(i)
	}
	f.running(func(i int, _ *Member) { f.awaitReady(i) })
	return f
}

// requireLeft checks that the first member stops for good.
func (f *fleet) requireLeft() {
	f.t.Helper()
	m := f.members[0]
	require.Eventually(f.t, func() bool { return chans.IsClosed(m.Done()) }, fleetPatience, time.Millisecond)
	require.ErrorIs(f.t, m.Err(), datadir.ErrOutvoted)
	f.crash(0)
	_, err := Open(f.t.Context(), f.cfgs[0], zap.NewNop())
	require.ErrorIs(f.t, err, datadir.ErrOutvoted)
	require.ErrorContains(f.t, err, "--accept-data-loss")
}

func TestOutvotedBeforeBackup(t *testing.T) {
	slowtest.Skip(t)
	for name, test := range map[string]struct {
		values      []string
		isCompacted bool
	}{
		"compacted":     {values: []string{"1", "x"}, isCompacted: true},
		"missing write": {values: []string{"1"}},
		"extra write":   {values: []string{"1", "2", "3"}},
	} {
		t.Run(name, func(t *testing.T) {
			f := newDivergedFleet(t, func(*config.Config) {}, test.values...)
			if test.isCompacted {
				require.NoError(t, f.members[f.leader()].requests.proposer.Compact(t.Context(), 3))
				f.running(func(_ int, m *Member) {
					require.NoError(t, m.requests.reader.AwaitCompaction(t.Context(), 3))
				})
			}
			wrong := f.members[0]
			require.NoError(t, f.members[1].checks.CheckBeforeBackup(t.Context()))
			require.ErrorIs(t, wrong.checks.CheckBeforeBackup(t.Context()), datadir.ErrOutvoted)
			f.requireLeft()

			f.put(1, "k", "goes on")
			v := f.members[1].storage.state.AcquireView()
			defer v.Release()
			require.Equal(t, []uint64{wrong.id.Member}, v.Outvoted)
		})
	}
}

// TestInitialCheck: beside a wrong member, only the start of that one fails.
func TestInitialCheck(t *testing.T) {
	slowtest.Skip(t)
	f := newDivergedFleet(t, func(*config.Config) {}, "1", "x")
	restart := func(i int) {
		f.crash(i)
		require.NoError(t, f.cfgs[i].FeatureGates.Set("InitialCorruptCheck=true"))
		f.open(i)
	}
	f.crash(2) // so that the wrong member is the only one to ask
	restart(1)
	f.awaitReady(1)
	require.Equal(t, 1, f.lines[1].FilterMessage("found different hash values from remote peer").Len())
	f.open(2)
	f.awaitReady(2)

	restart(0)
	wrong := f.members[0]
	f.requireLeft()
	require.False(t, chans.IsClosed(wrong.Ready()))
	require.Equal(t, 1, f.lines[0].FilterMessage("checkInitialHashKV failed").Len())
}

// TestDisputedInitialCheck: the wrong member starts beside only one of the other voters.
func TestDisputedInitialCheck(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel() // it waits most of the time
	f := newDivergedFleet(t, func(*config.Config) {}, "1", "x")
	f.crash(2)
	f.crash(0)
	require.NoError(t, f.cfgs[0].FeatureGates.Set("InitialCorruptCheck=true"))
	f.open(0)
	f.awaitReady(0)
	require.Zero(t, f.lines[0].FilterMessageSnippet("no corruption").Len())

	f.open(2)
	f.requireLeft()
}

// TestRequestedAlarmComesFirst: with etcd's flag, the wrong member leaves only after the alarm.
func TestRequestedAlarmComesFirst(t *testing.T) {
	f := newDivergedFleet(t, func(c *config.Config) {
		require.NoError(t, c.FeatureGates.Set("CompactHashCheck=true"))
		c.CompactHashCheckTime = 20 * time.Millisecond
	}, "1", "x")
	wrong := f.members[0].id.Member
	require.NoError(t, f.members[1].requests.proposer.Compact(t.Context(), 3))
	f.requireLeft()
	f.require("k", "2")
	require.Contains(t, alarms(f.members[1]), alarm.Alarm{Member: wrong, Type: alarm.Corrupt})
}

func TestGatesKeepOutvotedMember(t *testing.T) {
	slowtest.Skip(t)
	f := newDivergedFleet(t, func(c *config.Config) {
		require.NoError(t, c.FeatureGates.Set("CompactHashCheck=false"))
	}, "1", "x")
	require.ErrorIs(t, f.members[0].checks.CheckBeforeBackup(t.Context()), datadir.ErrOutvoted)
	require.NoError(t, datadir.CheckNotOutvoted(files.OS(), memberDirectory(f.cfgs[0])))
	f.put(0, "k", "v")
}

// TestOutvotedLeaderSendsNoSnapshot: a member that lags gets its data only from the next leader.
func TestOutvotedLeaderSendsNoSnapshot(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel() // it waits most of the time
	f := newFleet(t, config.EngineMemory, 3)
	at := f.leader()
	sound, lagging := (at+1)%3, (at+2)%3
	f.members[at].isOutvoted.Store(true)
	f.crash(lagging)
	for range 200 { // more than the log keeps
		f.put(at, "k", "v")
	}

	f.open(lagging)
	require.Eventually(t, func() bool {
		return f.lines[at].FilterMessageSnippet("could not make a snapshot").Len() > 0
	}, fleetPatience, 10*time.Millisecond)
	require.NoError(t, f.members[at].serving.operator.MoveLeader(t.Context(), f.members[sound].id.Member))
	f.awaitReady(lagging)
	f.requireEqual()
	require.Zero(t, f.lines[at].FilterMessageSnippet("sending a snapshot").Len())
}

// TestNoLeaseEndsDuringInitialCheck: a scan of much data takes longer than a lease lives.
func TestNoLeaseEndsDuringInitialCheck(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, err := openOn(t, quietConfig(t, config.EngineMemory), zap.NewNop(), newCrashDisk(config.EngineMemory))
		require.NoError(t, err)
		defer stop(t, m)
		ready(t, m)
		grant(t, m, 7, 5)

		m.lessor.Paused.Store(true)
		time.Sleep(20 * time.Second)
		m.lessor.Paused.Store(false)
		time.Sleep(5 * time.Second)
		require.True(t, m.storage.state.Leases().Exists(7))
		time.Sleep(5 * time.Second)
		require.False(t, m.storage.state.Leases().Exists(7))
	})
}

// restartWithMuchData gives all members more data than a start waits for, and restarts the first
// one with the default of the initial check.
func (f *fleet) restartWithMuchData(before func()) {
	f.t.Helper()
	value := strings.Repeat("x", 1<<20)
	for i := range datacheck.MaxAwaitedCheckBytes >> 20 {
		f.put(1, strconv.Itoa(i), value)
	}
	f.crash(0)
	before()
	f.cfgs[0].FeatureGates = quietConfig(f.t, config.EngineMemory).FeatureGates
	f.open(0)
}

func (f *fleet) awaitLine(i int, snippet string) {
	f.t.Helper()
	require.Eventually(f.t, func() bool { return f.lines[i].FilterMessageSnippet(snippet).Len() > 0 }, fleetPatience,
		time.Millisecond)
}

// TestInitialCheckInBackground: a member with much data serves before the verdict.
func TestInitialCheckInBackground(t *testing.T) {
	slowtest.Skip(t)
	t.Run("sound", func(t *testing.T) {
		f := newDivergedFleet(t, func(*config.Config) {}, "1", "2")
		f.restartWithMuchData(func() {})
		f.awaitLine(0, "no corruption")
		require.Equal(t, 1, f.lines[0].FilterField(zap.Bool("in-background", true)).Len())
	})
	t.Run("wrong", func(t *testing.T) {
		f := newDivergedFleet(t, func(*config.Config) {}, "1", "x")
		f.restartWithMuchData(func() {})
		wrong := f.members[0]
		f.requireLeft()
		require.True(t, chans.IsClosed(wrong.Ready()))
	})
	t.Run("a dispute outlasts a compaction", func(t *testing.T) {
		f := newDivergedFleet(t, func(*config.Config) {}, "1", "x")
		f.restartWithMuchData(func() { f.crash(2) })
		f.awaitLine(0, "is undecided")
		require.False(t, f.members[0].lessor.Paused.Load())
		require.NoError(t, f.members[1].requests.proposer.Compact(t.Context(), 3))
		f.open(2)
		f.requireLeft()
	})
}

// TestLostChecksum: a restarted member refuses the question for a compaction's checksum, and a scan
// ends with its request.
func TestLostChecksum(t *testing.T) {
	cfg := quietConfig(t, config.EngineMemory)
	m := serve(t, cfg)
	propose(t, m, "k", "1")
	propose(t, m, "k", "2")
	require.NoError(t, m.requests.proposer.Compact(t.Context(), 2))
	require.NoError(t, m.requests.reader.AwaitCompaction(t.Context(), 2))
	_, err := m.hashKV(t.Context(), 2)
	require.NoError(t, err)
	stop(t, m)

	m = serve(t, cfg)
	defer stop(t, m)
	_, err = m.hashKV(t.Context(), 2)
	require.ErrorIs(t, err, mvcc.ErrCompacted)

	ended, cancel := context.WithCancel(t.Context())
	cancel()
	_, err = m.hashKV(ended, 3)
	require.ErrorIs(t, err, context.Canceled)
}
