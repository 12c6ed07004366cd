package peers

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/state/lease"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// TestRenewalsAsMessages: the leader has no URL for requests.
func TestRenewalsAsMessages(t *testing.T) {
	a, b := pair(t)
	exchange(t, a, b, 3)
	exchange(t, b, a, 4)
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	var running sync.WaitGroup
	defer running.Wait()
	defer cancel()

	start := func(m *peerMember) *Renewer {
		r := NewRenewer(NewClient(zap.NewNop(), patience, nil), m.transport, time.Millisecond)
		running.Go(func() {
			for ctx.Err() == nil {
				select {
				case msg := <-m.messages:
					assert.Equal(t, msg.GetType() != raftpb.MsgHeartbeat, r.Receive(msg))
				case <-ctx.Done():
				}
			}
		})
		return r
	}
	follower, leader := start(a), start(b)
	running.Go(func() {
		assert.NoError(t, leader.Serve(ctx, func(_ context.Context, ids []int64, w consensus.Witness) ([]int64, error) {
			assert.Equal(t, witness, w)
			if ids[0] == 0 {
				return nil, lease.ErrNotPrimary
			}
			return []int64{60, lease.RenewLater}, nil
		}))
	})

	to := membership.Member{ID: 2}
	ttls, err := follower.Renew(ctx, to, []int64{7, 8}, witness)
	require.NoError(t, err)
	require.Equal(t, []int64{60, lease.RenewLater}, ttls)
	require.True(t, follower.prefersMessages.Load())

	_, err = follower.Renew(ctx, to, []int64{0}, witness)
	require.ErrorIs(t, err, lease.ErrNotPrimary)
	_, err = follower.Renew(ctx, to, []int64{7}, witness)
	require.ErrorContains(t, err, "2 results for 1 leases")
}
