package consensus

import (
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
)

// intercept proposes at a follower, and returns the message to the leader instead of sending it.
func (c *steppedCluster) intercept(id uint64) (Proposal, *raftpb.Message) {
	c.t.Helper()
	p := Proposal{Data: []byte("x"), State: &ProposalState{}}
	require.NoError(c.t, c.nodes[id].Propose(p))
	_, err := c.steppers[id].RunTurn()
	require.NoError(c.t, err)
	require.Len(c.t, c.sent, 1)
	m := c.sent[0]
	c.sent = nil
	return p, m
}

func (c *steppedCluster) deliver(m *raftpb.Message) {
	c.sent = append(c.sent, m)
	c.pump()
}

// TestLostProposalNeverLands freezes a leader with a proposal on its way to it.
func TestLostProposalNeverLands(t *testing.T) {
	for name, learnsOfSuccessor := range map[string]bool{"it thaws as the leader": false, "it follows": true} {
		t.Run(name, func(t *testing.T) {
			h := newSteppedCluster(t, 3, nil)
			n := h.nodes[3]
			p, late := h.intercept(3)
			h.cut[1] = true
			h.reportGone(1, 3)
			require.Equal(t, Pending, n.Outcome(p.State))

			<-n.Settled() // of the first term
			h.reportGone(1, 2)
			require.Len(t, n.Settled(), 1)
			require.Equal(t, Lost, n.Outcome(p.State))
			applied := n.Status().Applied

			h.cut[1] = false
			if learnsOfSuccessor {
				h.tick(1)
			}
			h.deliver(late)
			h.tick(steppedElectionTicks)
			require.Equal(t, applied, h.nodes[1].Status().Applied)

			require.NoError(t, n.ProposeAgain(p))
			require.Equal(t, Pending, n.Outcome(p.State))
			h.pump()
			require.Equal(t, applied+1, h.nodes[1].Status().Applied)
		})
	}
}

func TestProposalOfADeposedLeaderIsLost(t *testing.T) {
	h := newSteppedCluster(t, 3, nil)
	h.cut[1] = true
	p := Proposal{Data: []byte("x"), State: &ProposalState{}}
	require.NoError(t, h.nodes[1].Propose(p))
	h.reportGone(1, 2, 3)
	require.Equal(t, Pending, h.nodes[1].Outcome(p.State))
	h.cut[1] = false
	h.tick(2)
	require.Equal(t, Lost, h.nodes[1].Outcome(p.State))
}

// unmarkedTransport sends the messages of a leader that does not know MsgBoundProp.
type unmarkedTransport struct{ Transport }

func (t unmarkedTransport) Send(msgs []*raftpb.Message) {
	for _, m := range msgs {
		if isFromLeader(m) {
			m.RejectHint = nil
		}
	}
	t.Transport.Send(msgs)
}

func TestProposalToAnotherProgramIsInDoubt(t *testing.T) {
	h := newSteppedCluster(t, 3, func(cfg *Config) {
		if cfg.ID == 1 {
			cfg.Transport = unmarkedTransport{cfg.Transport}
		}
	})
	p, m := h.intercept(3)
	require.Equal(t, raftpb.MsgProp, m.GetType())
	h.cut[1] = true
	h.reportGone(1, 2, 3)
	require.Equal(t, InDoubt, h.nodes[3].Outcome(p.State))

	_, m = h.intercept(3)
	require.Equal(t, MsgBoundProp, m.GetType(), "the next leader knows it")
}

// TestRaftIgnoresBoundProposals checks what etcd and earlier releases do with one: they pass it to
// raft.
func TestRaftIgnoresBoundProposals(t *testing.T) {
	h := newSteppedCluster(t, 3, nil)
	_, m := h.intercept(3)
	for id, n := range h.nodes {
		require.NoError(t, n.loop.core.rn.Step(m))
		require.False(t, n.loop.core.rn.HasReady(), "member %d", id)
	}
}

// TestSnapshotHidesTheOutcome: a snapshot may contain a proposal from before it, but none from
// after.
func TestSnapshotHidesTheOutcome(t *testing.T) {
	h := newSteppedCluster(t, 3, nil)
	n := h.nodes[3]
	before, m := h.intercept(3)
	h.cut[3] = true
	require.NoError(t, h.nodes[1].Step(t.Context(), m))
	h.pump()

	h.cut[3] = false
	st := h.nodes[1].Status()
	h.deliver(&raftpb.Message{
		Type: raftpb.MsgSnap.Enum(), From: &st.ID, To: new(uint64(3)), Term: &st.Term,
		Snapshot: &raftpb.Snapshot{Metadata: &raftpb.SnapshotMetadata{
			Index: &st.Applied, Term: &st.Term, ConfState: &raftpb.ConfState{Voters: st.Voters},
		}},
	})
	require.Equal(t, st.Applied, n.Status().Applied)
	after, _ := h.intercept(3)

	h.cut[1] = true
	h.reportGone(1, 2, 3)
	require.Equal(t, InDoubt, n.Outcome(before.State))
	require.Equal(t, Lost, n.Outcome(after.State))
}
