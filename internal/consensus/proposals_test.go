package consensus

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"
)

// TestForwardedProposalsWait sends a leader forwarded proposals that it cannot accept: data while
// its uncommitted entries are at their bound, and conf changes while one is pending. They wait like
// the leader's own, and none is lost.
func TestForwardedProposalsWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n, err := Open(Config{
			ID:             1,
			Log:            &fakeLog{},
			Bootstrap:      []raft.Peer{{ID: 1}},
			TickInterval:   100 * time.Millisecond,
			ElectionTicks:  10,
			HeartbeatTicks: 1,
			PreVote:        true,
			Logger:         zap.NewNop(),
		})
		require.NoError(t, err)
		ctx, cancel := context.WithCancel(context.Background())
		ran := make(chan error, 1)
		go func() { ran <- n.Run(ctx) }()
		var added []uint64
		applied := map[string]bool{}
		apply := func(b Batch) {
			for _, e := range b.Entries {
				applied[string(e.GetData())] = true
			}
			changes := changesIn(t, b)
			for _, cc := range changes {
				added = append(added, cc.GetNodeId())
			}
			n.BatchApplied(b, changes)
			synctest.Wait()
		}
		for !n.Status().SoleMember {
			apply(<-n.Committed())
		}
		forward := func(ents ...*raftpb.Entry) error {
			return n.Step(ctx, &raftpb.Message{
				Type:    raftpb.MsgProp.Enum(),
				From:    new(uint64(2)),
				To:      new(uint64(1)),
				Entries: ents,
			})
		}
		learner := func(id uint64) *raftpb.Entry {
			return &raftpb.Entry{
				Type: raftpb.EntryConfChange.Enum(),
				Data: newConfChange(t, raftpb.ConfChangeAddLearnerNode, id),
			}
		}
		for range maxUncommittedBytes >> 20 {
			require.NoError(t, n.Propose(Proposal{Data: make([]byte, 1<<20)}))
			synctest.Wait()
		}
		require.NoError(t, forward(&raftpb.Entry{Data: []byte("forwarded")}))
		require.NoError(t, forward(learner(2), learner(3)))
		require.NoError(t, forward(learner(4)))
		synctest.Wait()
		require.Equal(t, 4, n.ProposalsPending())
		for n.ProposalsPending() > 0 || n.Status().Applied < n.Status().Commit {
			apply(<-n.Committed())
		}
		require.True(t, applied["forwarded"])
		require.Equal(t, []uint64{1, 2, 3, 4}, added)

		// Others cannot fill the queue beyond its bound.
		for range maxUncommittedBytes >> 20 {
			require.NoError(t, n.Propose(Proposal{Data: make([]byte, 1<<20)}))
			synctest.Wait()
		}
		for range 2*maxQueuedBytes>>20 + 2 {
			require.NoError(t, forward(&raftpb.Entry{Data: make([]byte, 1<<20)}))
			synctest.Wait()
		}
		require.LessOrEqual(t, n.ProposalsPending(), maxQueuedBytes>>20)
		cancel()
		require.NoError(t, <-ran)
	})
}

// TestForwardedProposalsOutliveATransfer checks that a leader queues forwarded proposals during a
// transfer. The follower would otherwise only notice the loss when the request times out.
func TestForwardedProposalsOutliveATransfer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w, nodes := startThree(t)
		first := leader(t, nodes, 0)
		target, follower := first%3+1, (first+1)%3+1
		w.cut(target, true) // the transfer does not come to an end before raft gives it up
		nodes[first].TransferLeader(target)
		synctest.Wait()
		require.NoError(t, nodes[follower].Propose(Proposal{Data: []byte("forwarded")}))
		synctest.Wait()
		require.Equal(t, 1, nodes[first].ProposalsPending())
		time.Sleep(2 * time.Second)
		synctest.Wait()
		require.Zero(t, nodes[first].ProposalsPending())
		nodes[follower].applier.wait(t, "forwarded")
	})
}

// TestForwardedProposalsWaitForALeader checks that a forwarded proposal is not lost if it arrives
// when its leader has lost its office and knows no new leader yet.
func TestForwardedProposalsWaitForALeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w, nodes := startThree(t)
		first := leader(t, nodes, 0)
		w.cut(first, true)
		leader(t, nodes, first)
		for nodes[first].Status().Lead != 0 {
			time.Sleep(100 * time.Millisecond)
			synctest.Wait()
		}
		require.NoError(t, nodes[first].Step(t.Context(), &raftpb.Message{
			Type:    raftpb.MsgProp.Enum(),
			From:    new(first%3 + 1),
			To:      &first,
			Entries: []*raftpb.Entry{{Data: []byte("forwarded")}},
		}))
		synctest.Wait()
		w.cut(first, false)
		nodes[first].applier.wait(t, "forwarded")
	})
}

// TestBoundToATerm proposes what only the leader of a term may.
func TestBoundToATerm(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w, nodes := startThree(t)
		lead := leader(t, nodes, 0)
		term := nodes[lead].Status().Term
		propose := func(at uint64, data string, term uint64) <-chan error {
			dropped := make(chan error, 1)
			require.NoError(t, nodes[at].Propose(Proposal{
				Data:    []byte(data),
				Term:    term,
				Dropped: func(_ uint64, err error) { dropped <- err },
			}))
			return dropped
		}
		propose(lead, "a", term)
		require.ErrorIs(t, <-propose(lead%3+1, "forwarded", term), ErrLeaderChanged)
		require.ErrorIs(t, <-propose(lead, "of the term before", term-1), ErrLeaderChanged)

		w.cut(lead, true)
		next := leader(t, nodes, lead)
		for nodes[lead].Status().Lead != 0 {
			<-nodes[lead].LeaderChanged()
		}
		// Without a leader others wait for one.
		unbound := propose(lead, "b", 0)
		require.ErrorIs(t, <-propose(lead, "too late", term), ErrLeaderChanged)
		w.cut(lead, false)
		nodes[next].applier.wait(t, "b")
		require.Empty(t, unbound)
		for _, e := range nodes[next].applier.upTo(1 << 60) {
			if e.GetType() == raftpb.EntryNormal {
				require.Contains(t, []string{"", "a", "b"}, string(e.GetData()))
			}
		}
	})
}

// TestWithdraw: what is withdrawn before raft has it never enters the log, and what raft has cannot
// be withdrawn.
func TestWithdraw(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log := &fakeLog{gate: make(chan struct{})}
		m := start(t, func(cfg *Config) { cfg.Log = log })
		dropped := make(chan error, 3)
		offers := make([]ProposalState, 3)
		for i := range offers {
			require.NoError(t, m.Propose(Proposal{
				Data:    fmt.Append(nil, i),
				State:   &offers[i],
				Dropped: func(_ uint64, err error) { dropped <- err },
			}))
		}
		synctest.Wait()
		require.True(t, offers[0].Withdraw())
		require.True(t, offers[0].Withdraw())
		close(log.gate)
		synctest.Wait()
		require.Equal(t, raft.StateLeader, m.Status().RaftState)
		require.ErrorIs(t, <-dropped, ErrTimeout)
		require.Empty(t, dropped)
		require.False(t, offers[1].Withdraw())
		require.Zero(t, m.ProposalsPending())
		last := len(log.mu.ents) - 1
		require.Equal(t, "1", string(log.mu.ents[last-1].GetData()))
		require.Equal(t, "2", string(log.mu.ents[last].GetData()))
		require.NotEqual(t, "0", string(log.mu.ents[last-2].GetData()))
	})
}

// TestWithdrawAll: a turn in which all that waits was withdrawn offers nothing.
func TestWithdrawAll(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log := &fakeLog{gate: make(chan struct{})}
		m := start(t, func(cfg *Config) { cfg.Log = log })
		var offer ProposalState
		require.NoError(t, m.Propose(Proposal{Data: []byte("a"), State: &offer}))
		synctest.Wait()
		require.True(t, offer.Withdraw())
		close(log.gate)
		synctest.Wait()
		require.Zero(t, m.ProposalsPending())
		index, err := m.read(t)
		require.NoError(t, err)
		require.Equal(t, m.Status().Applied, index)
	})
}

func TestQueuesAreBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := start(t, func(cfg *Config) { cfg.Bootstrap = []raft.Peer{{ID: 1}, {ID: 2}} })
		n := 0
		for m.Propose(Proposal{}) == nil {
			n++
		}
		require.ErrorIs(t, m.Propose(Proposal{}), ErrBusy)
		require.Equal(t, maxQueuedProposals, n)
		require.GreaterOrEqual(t, n, 5000, "no tighter than etcd")
		time.Sleep(10 * time.Second) // they time out
		require.NoError(t, m.Propose(Proposal{Data: make([]byte, maxQueuedBytes+1)}),
			"one alone may be larger than the bound")
		require.ErrorIs(t, m.Propose(Proposal{}), ErrBusy)

		reads := 0
		for busy := false; !busy; reads++ {
			m.ReadIndex(func(_ uint64, err error) { busy = busy || errors.Is(err, ErrBusy) })
		}
		require.Equal(t, maxQueuedReads+1, reads)
	})
}

func TestQueueAsLongAsWanted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := start(t, func(cfg *Config) { cfg.Bootstrap, cfg.QueuedProposals = []raft.Peer{{ID: 1}, {ID: 2}}, 3 })
		for range 3 {
			require.NoError(t, m.Propose(Proposal{}))
		}
		require.ErrorIs(t, m.Propose(Proposal{}), ErrBusy)
	})
}

func TestQueueAsLargeAsWanted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := start(t, func(cfg *Config) { cfg.Bootstrap, cfg.QueuedBytes = []raft.Peer{{ID: 1}, {ID: 2}}, 200<<20 })
		large := Proposal{Data: make([]byte, 1<<20)}
		for range 200 {
			require.NoError(t, m.Propose(large))
		}
		require.ErrorIs(t, m.Propose(large), ErrBusy)
	})
}

// TestLargeProposals proposes more than raft takes at once while the disk is slow.
func TestLargeProposals(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log := &fakeLog{gate: make(chan struct{}, 1)}
		m := start(t, func(cfg *Config) { cfg.Log = log })
		for !m.Status().SoleMember {
			log.gate <- struct{}{}
			synctest.Wait()
		}
		one := make([]byte, 3<<20)
		sent, taken := 0, m.Counters().Proposed.Load()
		for m.Propose(Proposal{Data: one}) == nil {
			synctest.Wait()
			sent++
		}
		inRaft := int(m.Counters().Proposed.Load() - taken)
		require.LessOrEqual(t, inRaft*len(one), maxUncommittedBytes)
		require.Greater(t, inRaft*len(one), maxUncommittedBytes-2*maxTurnBytes)
		require.Greater(t, (sent-inRaft+1)*len(one), maxQueuedBytes)
		close(log.gate)
		synctest.Wait()
		require.Equal(t, uint64(2+sent), m.Status().Applied)
	})
}

// TestForwardedProposalsHaveRoomToo steps another member's proposals into a leader that holds all
// it may.
func TestForwardedProposalsHaveRoomToo(t *testing.T) {
	obs, logs := observer.New(zap.WarnLevel)
	cs := &raftpb.ConfState{Voters: []uint64{1}}
	hs := &raftpb.HardState{Term: new(uint64(1)), Vote: new(uint64(0)), Commit: new(uint64(0))}
	c, err := newCore(Config{ID: 1, ElectionTicks: 10, HeartbeatTicks: 1, Logger: zap.New(obs)},
		newRaftStorage(hs, cs, position{}, nil))
	require.NoError(t, err)
	require.NoError(t, c.maybeCampaign())
	for _, m := range c.ready().write {
		require.NoError(t, c.finishAppend(m))
	}
	require.Equal(t, raft.StateLeader, c.rn.BasicStatus().RaftState)
	big := []*raftpb.Entry{{Data: make([]byte, maxUncommittedBytes-1)}}
	v, _ := c.proposeEntries(big)
	require.Equal(t, accepted, v)
	require.Equal(t, uint64(1), c.proposalRoom())
	c.step(&raftpb.Message{
		Type:    raftpb.MsgProp.Enum(),
		From:    new(uint64(2)),
		Entries: []*raftpb.Entry{{Data: make([]byte, 2)}},
	})
	require.Equal(t, uint64(1), c.proposalRoom())
	c.step(&raftpb.Message{
		Type:    raftpb.MsgProp.Enum(),
		From:    new(uint64(2)),
		Entries: []*raftpb.Entry{{Data: make([]byte, 1)}},
	})
	require.Zero(t, c.proposalRoom())
	v, _ = c.proposeEntries([]*raftpb.Entry{{Data: []byte("x")}})
	require.Equal(t, retry, v)
	require.Zero(t, logs.Len())
}

// ProposalsPending returns the number of proposals that wait to enter the log.
func (n *Node) ProposalsPending() int {
	n.inbox.mu.Lock()
	defer n.inbox.mu.Unlock()
	return n.inbox.mu.queued
}
