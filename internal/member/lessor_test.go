package member

import (
	"context"
	"errors"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/state/lease"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// leaderOfLeases is a leader that takes a while to renew leases. Each has its ID as its time to
// live.
type leaderOfLeases struct {
	Peers
	mu    sync.Mutex
	calls [][]int64
}

func (l *leaderOfLeases) Renew(
	ctx context.Context, _ membership.Member, ids []int64, _ consensus.Witness,
) ([]int64, error) {
	l.mu.Lock()
	l.calls = append(l.calls, slices.Clone(ids))
	l.mu.Unlock()
	select {
	case <-time.After(100 * time.Millisecond):
		return ids, nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// openIdleNode returns a node that does not run.
func openIdleNode(t *testing.T) *consensus.Node {
	node, err := consensus.Open(consensus.Config{
		ID: 1, Log: closableLog{}, Logger: zap.NewNop(),
		TickInterval: time.Second, ElectionTicks: 10, HeartbeatTicks: 1,
	})
	require.NoError(t, err)
	return node
}

// TestForwardedTogether: the renewals of all streams that wait go to the leader in one request.
func TestForwardedTogether(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const streams, leases = 300, 10
		leader := &leaderOfLeases{}
		l := &Lessor{
			LessorConfig: LessorConfig{
				Config:   Config{Peers: leader, Consensus: openIdleNode(t), ElectionTimeout: time.Second},
				Role:     &Role{},
				Proposer: &Proposer{},
			},
		}
		to := leadership{changed: make(chan struct{})}
		var renewing sync.WaitGroup
		for stream := range int64(streams) {
			renewing.Go(func() {
				ids := make([]int64, leases)
				for i := range ids {
					ids[i] = stream*leases + int64(i)
				}
				ttls, err := l.forwardRenewals(t.Context(), to, ids)
				assert.NoError(t, err)
				assert.Equal(t, ids, ttls)
			})
		}
		begun := time.Now()
		renewing.Wait()
		require.LessOrEqual(t, time.Since(begun), 200*time.Millisecond)
		require.LessOrEqual(t, len(leader.calls), 2*unpacedForwards)
	})
}

// TestForwardsOnALongLine: no renewal waits for the answer to an earlier one.
func TestForwardsOnALongLine(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := &Lessor{LessorConfig: LessorConfig{
			Config: Config{Peers: &leaderOfLeases{}, Consensus: openIdleNode(t), ElectionTimeout: time.Second},
			Role:   &Role{},
		}}
		to := leadership{changed: make(chan struct{})}
		var renewing sync.WaitGroup
		for id := range int64(300) {
			renewing.Go(func() {
				begun := time.Now()
				_, err := l.forwardRenewals(t.Context(), to, []int64{id})
				assert.NoError(t, err)
				assert.LessOrEqual(t, time.Since(begun), 110*time.Millisecond)
			})
			time.Sleep(time.Millisecond)
		}
		renewing.Wait()
	})
}

// TestForwardsEndWithTheirLeader: a request to a leader that has fallen silent ends when another
// member leads.
func TestForwardsEndWithTheirLeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := &Lessor{
			LessorConfig: LessorConfig{
				Config: Config{
					Peers: &leaderOfLeases{}, Consensus: openIdleNode(t), ElectionTimeout: 10 * time.Millisecond,
				},
				Role:     &Role{},
				Proposer: &Proposer{},
			},
		}
		changed := make(chan struct{})
		to := leadership{changed: changed}
		begun := time.Now()
		_, err := l.forwardRenewals(t.Context(), to, []int64{1})
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.Equal(t, 2*l.ElectionTimeout, time.Since(begun))
		close(changed)
		_, err = l.forwardRenewals(t.Context(), to, []int64{1})
		require.ErrorIs(t, err, context.Canceled)
		require.Equal(t, 2*l.ElectionTimeout, time.Since(begun))
	})
}

// TestRevocationGuard: while renewals are refused, and until clients have had time to retry, no
// lease may be revoked. But no lease waits longer than a bound.
func TestRevocationGuard(t *testing.T) {
	const electionTimeout = time.Second
	const never = time.Duration(-1)
	now := time.Unix(1, 0)
	var g RevocationGuard

	// check checks the leases after d. The confirmation takes a while and ends with err. The result
	// says how long before the check a lease must have expired to be revoked.
	check := func(d, took time.Duration, err error) time.Duration {
		now = now.Add(d)
		begun := now
		require.True(t, g.Check(now))
		now = now.Add(took)
		require.False(t, g.Check(now), "a confirmation is pending")
		expired, ok := g.Confirm(now, electionTimeout, err)
		if !ok {
			return never
		}
		return begun.Sub(expired)
	}
	require.Zero(t, check(0, 0, nil))
	require.Zero(t, check(time.Second, electionTimeout/4, nil))
	require.Equal(t, never, check(time.Second, electionTimeout, nil), "there was no quorum for a while")
	require.Equal(t, never, check(renewalRetry/2, 0, nil), "clients try again")
	require.Zero(t, check(renewalRetry/2, 0, nil))
	require.Equal(t, never, check(time.Second, 0, errors.New("no answer")))

	require.Equal(t, never, check(renewalRetry, electionTimeout, nil))
	require.Zero(t, check(renewalRetry, electionTimeout, nil), "leases end also in a cluster that is always slow")

	for range 5 {
		check(time.Second/2, 0, nil)
		check(time.Second/2, electionTimeout, nil)
	}
	require.Equal(t, 4*time.Second, check(time.Second/2, 0, nil), "every second confirmation is slow")
	require.Equal(t, never, check(time.Second/2, 0, errors.New("no answer")))
}

// TestUnappliedLeases: only an entry that contradicts the result of a renewal withholds it.
func TestConfirmationsAreNeeded(t *testing.T) {
	now := time.Unix(1000, 0)
	dueIn := func(d time.Duration) func(time.Time) bool {
		return func(at time.Time) bool { return !at.Before(now.Add(d)) }
	}

	var g RevocationGuard
	require.True(t, g.IsNeeded(now, time.Second, dueIn(0)))
	require.True(t, g.IsNeeded(now, time.Second, dueIn(6*time.Second)))
	require.False(t, g.IsNeeded(now, time.Second, dueIn(7*time.Second)))
	require.True(t, g.IsNeeded(now, 5*time.Second, dueIn(14*time.Second)))

	// A slow confirmation before a pause does not excuse a slow one after it.
	confirmSlowly := func(at time.Time) bool {
		require.True(t, g.Check(at))
		_, mayRevoke := g.Confirm(at.Add(time.Second), time.Second, nil)
		return mayRevoke
	}
	require.False(t, confirmSlowly(now))
	require.False(t, g.IsNeeded(now, time.Second, dueIn(time.Hour)))
	require.False(t, confirmSlowly(now.Add(time.Hour)))
}

func TestUnappliedLeases(t *testing.T) {
	const later = lease.RenewLater
	var u UnappliedLeases
	record := func(term, index uint64, r *pb.InternalRaftRequest) {
		r.Header = &pb.RequestHeader{ID: index}
		data, err := proto.Marshal(r)
		require.NoError(t, err)
		u.Record([]*raftpb.Entry{{Term: &term, Index: &index, Data: data}}, 0)
	}
	record(1, 11, &pb.InternalRaftRequest{LeaseRevoke: &pb.LeaseRevokeRequest{ID: 1}})
	record(1, 12, &pb.InternalRaftRequest{LeaseGrant: &pb.LeaseGrantRequest{ID: -2, TTL: 5}})
	record(1, 13, &pb.InternalRaftRequest{Put: &pb.PutRequest{Key: []byte("k"), Lease: 3}})

	check := func(applied uint64, ttls, want []int64, awaited uint64) {
		t.Helper()
		require.Equal(t, awaited, u.Since(applied).Withhold([]int64{1, -2, 3}, ttls))
		require.Equal(t, want, ttls)
	}
	check(10, []int64{5, 0, 5}, []int64{later, later, 5}, 12)
	check(10, []int64{0, 5, 0}, []int64{0, 5, 0}, 0)
	check(11, []int64{5, 0, 5}, []int64{5, later, 5}, 12)
	check(12, []int64{5, 0, 5}, []int64{5, 0, 5}, 0)

	record(3, 12, &pb.InternalRaftRequest{}) // another leader has replaced the entries
	check(10, []int64{5, 0, 5}, []int64{5, 0, 5}, 0)
}
