package consensus

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
)

func TestRanking(t *testing.T) {
	const window = 5
	at := func(id, term, index uint64) candidate { return candidate{id, position{index: index, term: term}} }
	self := at(3, 2, 10)
	type request struct {
		now    uint64
		from   candidate
		want   reaction
		yields bool
	}
	for name, requests := range map[string][]request{
		"an equal log with a higher ID":   {{1, at(4, 2, 10), askBack, false}},
		"an equal log with a lower ID":    {{1, at(2, 2, 10), passToRaft, true}},
		"a longer log with a higher ID":   {{1, at(4, 2, 11), passToRaft, true}},
		"a longer log of an earlier term": {{1, at(1, 1, 20), askBack, false}},
		"only the best one is supported": {
			{1, at(2, 2, 10), passToRaft, true},
			{1, at(1, 2, 10), passToRaft, true},
			{2, at(2, 2, 10), ignore, true},
			{2, at(4, 2, 10), ignore, true},
			{3, at(1, 2, 10), passToRaft, true},
		},
		"a member that cannot win stops blocking": {
			{1, at(4, 2, 10), askBack, false},
			{window, at(4, 2, 10), askBack, false},
			{window + 1, at(4, 2, 10), passToRaft, false},
		},
		"a new rival begins a new ranking": {
			{1, at(2, 2, 10), passToRaft, true},
			{50, at(2, 2, 10), passToRaft, false},
			{50, at(4, 2, 10), askBack, false},
			{51, at(2, 2, 10), passToRaft, true},
		},
	} {
		t.Run(name, func(t *testing.T) {
			var r ranking
			for i, req := range requests {
				require.Equal(t, req.want, r.react(req.now, window, self, req.from), "request %d", i)
				require.Equal(t, req.yields, r.yields(req.now, self.id), "request %d", i)
			}
		})
	}
}

// reportGone tells members that the leader is gone, and processes everything that needs no tick.
func (c *steppedCluster) reportGone(leader uint64, to ...uint64) {
	for _, id := range to {
		c.nodes[id].ReportGone(leader)
	}
	c.pump()
}

// requireLeader checks that the members agree on the leader and the term.
func (c *steppedCluster) requireLeader(leader, term uint64, members ...uint64) {
	c.t.Helper()
	for _, id := range members {
		st := c.nodes[id].Status()
		require.Equal(c.t, []uint64{leader, term}, []uint64{st.Lead, st.Term}, "leader and term at member %d", id)
	}
}

func TestElectionNeedsNoTick(t *testing.T) {
	for _, members := range []int{3, 5, 7} {
		t.Run(fmt.Sprintf("%d members", members), func(t *testing.T) {
			h := newSteppedCluster(t, members, nil)
			rest := others(1, members)
			h.requireLeader(1, 2, rest...) // after the start

			h.cut[1] = true
			h.reportGone(1, rest...)
			h.requireLeader(2, 3, rest...)
			require.Equal(t, uint64(2), h.nodes[3].Counters().LeaderChanges.Load())
		})
	}

	t.Run("the members notice one after the other", func(t *testing.T) {
		for _, order := range [][]uint64{{2, 3}, {3, 2}} {
			h := newSteppedCluster(t, 3, nil)
			h.cut[1] = true
			h.reportGone(1, order[0])
			h.requireLeader(1, 2, 2, 3)
			h.reportGone(1, order[1])
			h.requireLeader(2, 3, 2, 3)
		}
	})

	t.Run("the longer log wins", func(t *testing.T) {
		h := newSteppedCluster(t, 3, nil)
		h.cut[2] = true
		h.propose(1)
		h.cut[1], h.cut[2] = true, false
		h.reportGone(1, 2, 3)
		h.requireLeader(3, 3, 2, 3)
	})

	t.Run("a member with a full disk only votes", func(t *testing.T) {
		h := newSteppedCluster(t, 3, nil)
		h.nodes[2].SetDiskFull(true, false)
		h.cut[1] = true
		h.reportGone(1, 2, 3)
		h.requireLeader(3, 3, 2, 3)
	})

	t.Run("the leader has restarted behind a proxy", func(t *testing.T) {
		h := newSteppedCluster(t, 3, nil)
		h.cut[1] = true
		for _, id := range []uint64{2, 3} {
			require.NoError(t, h.nodes[id].Step(t.Context(), &raftpb.Message{
				Type: raftpb.MsgPreVote.Enum(), From: new(uint64(1)), To: &id, Term: new(uint64(3)),
			}))
		}
		h.pump()
		h.requireLeader(2, 3, 2, 3)
	})
}

func TestLostPreVotesAreRepeated(t *testing.T) {
	h := newSteppedCluster(t, 3, nil)
	h.cut[1], h.cut[2] = true, true
	h.reportGone(1, 2, 3)
	h.cut[2] = false
	h.tick(1)
	h.requireLeader(2, 3, 2, 3)
}

func TestSilentLeaderCostsOneElectionTimeout(t *testing.T) {
	h := newSteppedCluster(t, 3, nil)
	h.cut[1] = true
	h.tick(steppedElectionTicks - 1)
	h.requireLeader(1, 2, 2, 3)
	h.tick(1)
	h.requireLeader(2, 3, 2, 3)
}

// TestFalseReport: a minority that takes the leader for gone deposes nobody, and its clients do not
// notice.
func TestFalseReport(t *testing.T) {
	h := newSteppedCluster(t, 5, nil)
	n := h.nodes[2]
	changed := n.LeaderChanged()
	for range 3 * steppedElectionTicks {
		h.reportGone(1, 2, 3)
		h.requireLeader(1, 2, 1, 2, 3, 4, 5)

		applied, isRead := n.Status().Applied, false
		n.ReadIndex(func(_ uint64, err error) { isRead = err == nil })
		h.propose(2)
		h.tick(1)
		require.True(t, isRead)
		require.Equal(t, applied+1, n.Status().Applied)
	}
	require.Equal(t, changed, n.LeaderChanged())
	require.Equal(t, uint64(1), n.Counters().LeaderChanges.Load())
}

// TestSuspectedLeaderIsLost: a member that is cut off has no leader after raft's longest timeout.
func TestSuspectedLeaderIsLost(t *testing.T) {
	h := newSteppedCluster(t, 3, nil)
	h.cut[2] = true
	h.reportGone(1, 2)
	h.tick(2*steppedElectionTicks - 2)
	h.requireLeader(1, 2, 2)
	require.True(t, h.nodes[2].Status().LeaderSilent)
	h.tick(1)
	h.requireLeader(raft.None, 2, 2)
}

func TestSuspectedLeaderWinsAgain(t *testing.T) {
	h := newSteppedCluster(t, 3, nil)
	n := h.nodes[3]
	changed := n.LeaderChanged()
	h.reportGone(1, 3)
	h.deliver(&raftpb.Message{
		Type: raftpb.MsgHeartbeat.Enum(), From: new(uint64(1)), To: new(uint64(3)), Term: new(uint64(3)),
	})
	require.NotEqual(t, changed, n.LeaderChanged())
	require.Equal(t, uint64(2), n.Counters().LeaderChanges.Load())
}

func TestHandedOver(t *testing.T) {
	h := newSteppedCluster(t, 3, nil)
	h.nodes[1].TransferLeader(2)
	h.pump()
	require.True(t, h.nodes[3].Status().HandedOver)

	h.cut[2] = true
	h.reportGone(2, 1, 3)
	require.False(t, h.nodes[3].Status().HandedOver)
}

func TestNoEarlyElectionWithoutPreVote(t *testing.T) {
	h := newSteppedCluster(t, 3, func(cfg *Config) { cfg.PreVote = false })
	require.Zero(t, h.nodes[1].Status().Lead)
	leader := h.leader()
	term := h.nodes[leader].Status().Term
	h.reportGone(leader, others(leader, 3)...)
	h.tick(3 * steppedElectionTicks)
	h.requireLeader(leader, term, 1, 2, 3)
}

func TestDeposedEtcdMayStillLead(t *testing.T) {
	for _, isEtcd := range []bool{false, true} {
		h := newSteppedCluster(t, 3, func(cfg *Config) {
			if cfg.ID == 1 && isEtcd {
				cfg.Transport = unmarkedTransport{cfg.Transport}
			}
		})
		h.tick(1)
		h.cut[1] = true
		h.reportGone(1, 2, 3)
		h.requireLeader(2, 3, 2, 3)
		for h.nodes[1].Status().RaftState == raft.StateLeader {
			require.Equal(t, isEtcd, h.nodes[2].Status().EtcdMayLead)
			h.tick(1)
		}
		h.tick(1)
		require.False(t, h.nodes[2].Status().EtcdMayLead)
	}
}
