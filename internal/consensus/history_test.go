package consensus

import (
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
)

// stepAt passes a message to a member, and returns the error of its turn.
func (c *steppedCluster) stepAt(id uint64, m *raftpb.Message) error {
	c.t.Helper()
	require.NoError(c.t, c.nodes[id].Step(c.t.Context(), m))
	_, err := c.steppers[id].RunTurn()
	return err
}

func TestOtherHistory(t *testing.T) {
	start := func(t *testing.T) (h *steppedCluster, leader, follower uint64, st Status) {
		h = newSteppedCluster(t, 3, nil)
		leader = h.leader()
		follower = others(leader, 3)[0]
		h.propose(leader)
		return h, leader, follower, h.nodes[follower].Status()
	}

	t.Run("an acknowledgement beyond the log", func(t *testing.T) {
		h, leader, follower, st := start(t)
		require.NoError(t, h.nodes[leader].Step(t.Context(), &raftpb.Message{
			Type: raftpb.MsgAppResp.Enum(), From: &follower, To: &leader, Term: &st.Term, Index: new(st.Commit + 1),
		}))
		verdict := h.takeMessage(leader, raftpb.MsgHeartbeat)
		require.NotNil(t, verdict)
		require.ErrorIs(t, h.stepAt(follower, verdict), ErrOtherHistory)
	})

	t.Run("a low read index", func(t *testing.T) {
		h, leader, follower, st := start(t)
		var readErr error
		h.nodes[follower].ReadIndex(func(_ uint64, err error) { readErr = err })
		require.NoError(t, h.nodes[leader].Step(t.Context(), h.takeMessage(follower, raftpb.MsgReadIndex)))
		answer := h.takeMessage(leader, raftpb.MsgReadIndexResp)
		answer.Index = new(st.Commit - 1)
		require.ErrorIs(t, h.stepAt(follower, answer), ErrOtherHistory)
		require.ErrorIs(t, readErr, ErrStopped)
	})

	t.Run("a read index that later commits have overtaken", func(t *testing.T) {
		h, leader, follower, _ := start(t)
		require.NoError(t, h.nodes[leader].Step(t.Context(), h.interceptRead(follower)))
		answer := h.takeMessage(leader, raftpb.MsgReadIndexResp)
		h.propose(leader)
		require.Greater(t, h.nodes[follower].Status().Commit, answer.GetIndex())
		require.NoError(t, h.stepAt(follower, answer))
	})
}
