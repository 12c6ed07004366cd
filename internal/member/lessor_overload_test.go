package member

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/pkg/v3/idutil"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/lease"
)

// answerInterval is how often the follower of an overloadedLeader answers all waiting messages.
const answerInterval = 2 * time.Second

// closableLog is an unwrittenLog for a node that runs.
type closableLog struct{ unwrittenLog }

// Sync implements consensus.Log.
func (closableLog) Sync() error { return nil }

// Close implements consensus.Log.
func (closableLog) Close() error { return nil }

// overloadedLeader is a running lessor with one slow follower. Its entries have no effect.
type overloadedLeader struct {
	*Lessor
	expired atomic.Int64
}

// Send implements consensus.Transport. The follower agrees to everything.
func (l *overloadedLeader) Send(msgs []*raftpb.Message) {
	responses := map[raftpb.MessageType]raftpb.MessageType{
		raftpb.MsgPreVote: raftpb.MsgPreVoteResp, raftpb.MsgVote: raftpb.MsgVoteResp,
		raftpb.MsgApp: raftpb.MsgAppResp, raftpb.MsgHeartbeat: raftpb.MsgHeartbeatResp,
	}
	answerAt := time.Now().Truncate(answerInterval).Add(answerInterval + time.Millisecond) // between ticks
	for _, m := range msgs {
		response := &raftpb.Message{
			Type: responses[m.GetType()].Enum(), From: new(m.GetTo()), To: new(m.GetFrom()), Term: new(m.GetTerm()),
			Index: new(m.GetIndex() + uint64(len(m.GetEntries()))), Context: m.GetContext(),
		}
		time.AfterFunc(time.Until(answerAt), func() { _ = l.Consensus.Step(context.Background(), response) })
	}
}

// startOverloadedLeader returns a leader with the leases from 1 to count. They expire in a second.
func startOverloadedLeader(t *testing.T, count int64) *overloadedLeader {
	t.Helper()
	l := &overloadedLeader{}
	node, err := consensus.Open(consensus.Config{
		ID: 1, Log: closableLog{}, Transport: l, Logger: zap.NewNop(),
		TickInterval: time.Second, ElectionTicks: 10, HeartbeatTicks: 1,
		Restored: consensus.Restored{
			HardState: &raftpb.HardState{Term: new(uint64(1))},
			Entries:   []*raftpb.Entry{{Term: new(uint64(1)), Index: new(uint64(1))}},
			ConfState: &raftpb.ConfState{Voters: []uint64{1, 2}},
		},
	})
	require.NoError(t, err)
	s, err := state.Open(emptyEngine(t), state.Config{})
	require.NoError(t, err)

	c := Config{
		Logger: zap.NewNop(), State: s, Consensus: node, RequestTimeout: time.Minute, ElectionTimeout: 10 * time.Second,
	}
	proposer := &Proposer{cfg: c, ids: idutil.NewGenerator(1, time.Now())}
	l.Lessor = NewLessor(LessorConfig{
		Config: c, Role: NewRole(c), Proposer: proposer, Reader: &Reader{cfg: c, applied: newWatermark(0)},
		Unapplied: &UnappliedLeases{}, CheckInterval: time.Second / 2,
		OnRenewed: func() {}, OnExpired: func() { l.expired.Add(1) },
	})

	var running sync.WaitGroup
	t.Cleanup(running.Wait)
	running.Go(func() { assert.NoError(t, node.Run(t.Context())) })
	running.Go(func() { assert.NoError(t, l.Run(t.Context())) })
	running.Go(func() {
		for b := range node.Committed() {
			l.Reader.applied.Advance(b.Entries[len(b.Entries)-1].GetIndex())
			node.BatchApplied(b, nil)
		}
	})
	require.Eventually(t, l.IsPrimary, time.Minute, time.Second)

	for id := range count {
		l.Expiry.ApplyChanges([]lease.Change{{Kind: lease.Granted, Lease: lease.Lease{ID: id + 1, TTL: 1}}}, time.Now())
	}
	return l
}

// TestRevokeRateUnderOverload: slow confirmations do not lower the rate of revocations.
func TestRevokeRateUnderOverload(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := startOverloadedLeader(t, 10*maxRevokeRate)
		require.Eventually(t, func() bool { return l.expired.Load() > 0 }, time.Minute, 7*time.Millisecond)
		synctest.Wait()

		before := l.expired.Load()
		time.Sleep(5 * time.Second) // two more checks end, 2 s apart
		require.EqualValues(t, 4*maxRevokeRate, l.expired.Load()-before)
	})
}

// TestFastRevocations: each check revokes more than etcd's rate allows only if all members run
// Dolmen, and the previous revocations are applied.
func TestFastRevocations(t *testing.T) {
	const slow = maxRevokeRate * int64(answerInterval/time.Second)
	for name, test := range map[string]struct {
		allDolmen, isUnapplied bool
		want                   int64
	}{
		"the cluster keeps up": {allDolmen: true, want: maxFastRevocations},
		"it does not":          {allDolmen: true, isUnapplied: true, want: slow},
		"a member runs etcd":   {want: slow},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				l := startOverloadedLeader(t, 3*maxFastRevocations)
				l.allDolmen.Store(test.allDolmen)
				for id := int64(1); test.isUnapplied && id <= 3*maxFastRevocations; id++ {
					applyTo(t, l.State, &pb.InternalRaftRequest{LeaseGrant: &pb.LeaseGrantRequest{ID: id, TTL: 1}})
				}
				require.Eventually(t, func() bool { return l.expired.Load() > 0 }, time.Minute, 7*time.Millisecond)
				synctest.Wait()

				before := l.expired.Load()
				time.Sleep(answerInterval * 3 / 2) // one more check ends
				require.Equal(t, test.want, l.expired.Load()-before)
			})
		})
	}
}

// TestWaitingRenewalKeepsItsLease: a lease is not revoked while its renewal waits for a
// confirmation. A lease without renewals is.
func TestWaitingRenewalKeepsItsLease(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := startOverloadedLeader(t, 2)
		for range 20 {
			ttls, err := l.RenewLocally(t.Context(), []int64{1}, consensus.Witness{})
			require.NoError(t, err)
			require.Equal(t, []int64{1}, ttls)
			time.Sleep(time.Second / 3)
		}
		require.EqualValues(t, 1, l.expired.Load())
	})
}

// TestRenewalWithAWitness: only a witness of the leader's term saves the round of heartbeats.
func TestRenewalWithAWitness(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := startOverloadedLeader(t, 1)
		measure := func(term uint64) time.Duration {
			begun := time.Now()
			ttls, err := l.RenewLocally(t.Context(), []int64{1}, consensus.Witness{Member: 2, Term: term})
			require.NoError(t, err)
			require.Equal(t, []int64{1}, ttls)
			return time.Since(begun)
		}
		term := l.Role.LeadingTerm()
		require.Zero(t, measure(term))
		require.Positive(t, measure(term-1))
		require.Positive(t, measure(term+1))
	})
}
