package consensus

import (
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
)

// TestSuccession lets leaders come and go, as member 1 with an election timeout of 10 ticks sees
// them.
func TestSuccession(t *testing.T) {
	type turn struct {
		now, from             uint64 // from has sent a message
		lost                  uint64 // a message to it was not delivered
		leader, term, applied uint64
		silent                bool
		settled               uint64
	}
	for name, turns := range map[string][]turn{
		"the leader falls silent": {
			{now: 1, leader: 2, term: 5, applied: 4},
			{now: 2, from: 2, leader: 2, term: 5, applied: 5, settled: 5},
			{now: 6, leader: 2, term: 5, applied: 5, settled: 5},
			{now: 7, leader: 2, term: 5, applied: 5, silent: true, settled: 5},
			{now: 13, leader: 0, term: 6, applied: 5, settled: 5},
			{now: 14, leader: 3, term: 6, applied: 5, settled: 5},
			{now: 15, leader: 3, term: 6, applied: 6, settled: 6},
		},
		"the leader comes back": {
			{now: 1, leader: 2, term: 5, applied: 5, settled: 5},
			{now: 9, from: 3, leader: 2, term: 5, applied: 5, silent: true, settled: 5},
			{now: 10, from: 2, leader: 2, term: 5, applied: 5, settled: 5},
		},
		"the leader is dead": {
			{now: 9, from: 2, leader: 2, term: 5, applied: 5, settled: 5},
			{now: 9, lost: 3, leader: 2, term: 5, applied: 5, settled: 5},
			{now: 9, lost: 2, leader: 2, term: 5, applied: 5, silent: true, settled: 5},
			{now: 10, leader: 3, term: 6, applied: 6, settled: 6},
		},
		"a message to the leader is lost": {
			{now: 2, leader: 2, term: 5, applied: 5, settled: 5},
			{now: 9, lost: 2, leader: 2, term: 5, applied: 5, silent: true, settled: 5},
			{now: 9, from: 2, leader: 2, term: 5, applied: 5, settled: 5},
		},
		"the leader hands over": {
			{now: 1, leader: 2, term: 5, applied: 5, settled: 5},
			{now: 2, from: 2, leader: 0, term: 6, applied: 5, settled: 5},
			{now: 3, leader: 3, term: 6, applied: 5, settled: 5},
			{now: 20, from: 3, leader: 3, term: 6, applied: 6, settled: 5},
			{now: 29, from: 3, leader: 3, term: 6, applied: 6, settled: 5},
			{now: 30, from: 3, leader: 3, term: 6, applied: 6, settled: 6},
		},
		"this member leads and is deposed": {
			{now: 1, leader: 1, term: 5, applied: 5, settled: 5},
			{now: 30, leader: 1, term: 5, applied: 5, settled: 5},
			{now: 31, leader: 3, term: 6, applied: 5, settled: 5},
			{now: 32, leader: 3, term: 6, applied: 6, settled: 6},
		},
	} {
		t.Run(name, func(t *testing.T) {
			s := newSuccession(1, 10, 1)
			for _, turn := range turns {
				s.hear(turn.now, turn.from)
				if turn.lost != 0 {
					s.loseContact(turn.lost)
				}
				s.update(turn.now, turn.leader, turn.term, turn.applied)
				require.Equal(t, turn.silent, s.isSilent(turn.now), "%+v", turn)
				require.Equal(t, turn.settled, s.settled, "%+v", turn)
			}
		})
	}
}

// TestReadsAreAskedAgain: a read whose leader is cut off is answered by the next one.
func TestReadsAreAskedAgain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w, nodes := startThree(t)
		first := leader(t, nodes, 0)
		w.cut(first, true)
		_, err := nodes[first%3+1].read(t)
		require.NoError(t, err)
	})
}

// TestALeaderOfTwoResignsBeforeItLeaves: the other one leads and has committed the removal, without
// an election timeout.
func TestALeaderOfTwoResignsBeforeItLeaves(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, nodes := startThree(t)
		first := leader(t, nodes, 0)
		second, third := first%3+1, (first+1)%3+1
		for _, gone := range []uint64{third, first} {
			require.NoError(t, nodes[first].Propose(Proposal{
				Type: raftpb.EntryConfChange,
				Data: newConfChange(t, raftpb.ConfChangeRemoveNode, gone),
			}))
			synctest.Wait() // no time passes
		}
		last := nodes[second].Status()
		require.Equal(t, raft.StateLeader, last.RaftState)
		require.Equal(t, []uint64{second}, last.Voters)
	})
}
