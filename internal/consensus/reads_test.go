package consensus

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
)

// outbox is a Transport that delivers nothing.
type outbox []*raftpb.Message

// Send implements Transport.
func (o *outbox) Send(msgs []*raftpb.Message) { *o = append(*o, msgs...) }

// TestReadIndexOfARestartedSoleVoter has a learner ask the only voter of a cluster for a read index
// after a restart. The log may not say that its last entries are committed, although they were
// acknowledged. The voter must not answer before it has committed an entry of its new term, from
// which that follows.
func TestReadIndexOfARestartedSoleVoter(t *testing.T) {
	const self, learner, acknowledged, known = 1, 2, 5, 2
	sent := &outbox{}
	entries := newEntries(1, 1, acknowledged)
	log := &fakeLog{}
	log.mu.ents = entries
	n, h := openStepped(t, Config{
		Log: log, Transport: sent,
		Restored: Restored{
			HardState: &raftpb.HardState{Term: new(uint64(1)), Vote: new(uint64(self)), Commit: new(uint64(known))},
			Entries:   entries,
			Applied:   known,
			ConfState: &raftpb.ConfState{
				Voters:   []uint64{self},
				Learners: []uint64{learner},
			},
		},
	})
	answers := func() (indexes []uint64) {
		ask := &raftpb.Message{Type: raftpb.MsgReadIndex.Enum(), From: new(uint64(learner)), To: new(uint64(self)),
			Entries: []*raftpb.Entry{{Data: []byte("round")}}}
		require.NoError(t, n.Step(t.Context(), ask))
		_, err := h.RunTurn()
		require.NoError(t, err)
		for _, m := range *sent {
			if m.GetType() == raftpb.MsgReadIndexResp {
				indexes = append(indexes, m.GetIndex())
			}
		}
		*sent = nil
		return indexes
	}
	for n.Status().Lead != self {
		require.Empty(t, answers())
		require.NoError(t, h.WriteLog())
	}
	require.Empty(t, answers(), "it leads, and has committed nothing yet")
	require.NoError(t, h.WriteLog()) // the first entry of the term
	for range 2 {
		_, err := h.RunTurn()
		require.NoError(t, err)
	}
	require.Equal(t, []uint64{acknowledged + 1}, answers())
}

func TestReadRounds(t *testing.T) {
	var ended []error
	done := func(_ uint64, err error) { ended = append(ended, err) }
	three := []func(uint64, error){done, done, done}
	r := readRounds{nextID: 7, retry: 5, deadline: 20}
	_, ok := r.startRound(0, time.Time{}, 0)
	require.False(t, ok, "nobody waits")
	for i := range uint64(unpacedRounds) {
		r.addReads(i, three)
		id, ok := r.startRound(i, time.Time{}, 0)
		require.True(t, ok)
		require.Equal(t, 7+i, id)
	}
	r.addReads(4, three)
	_, ok = r.startRound(4, time.Time{}, 0)
	require.False(t, ok, "rounds are bounded")
	require.Empty(t, r.overdueRounds(4))
	require.Equal(t, []uint64{11, 12}, r.overdueRounds(6))
	require.Len(t, r.completeRound(8).reads, 3)
	require.Nil(t, r.completeRound(12).reads, "an answer counts once")
	require.Len(t, r.removeExpired(20), 3)
	require.Nil(t, r.completeRound(7).reads, "its readers have gone")
	require.Len(t, r.removeExpired(24), 9)
	require.Empty(t, r.waiting)
	require.Empty(t, r.abandonRounds())
	_, ok = roundOf(raft.ReadState{RequestCtx: []byte("not ours")[:3]})
	require.False(t, ok)
	require.Empty(t, ended, "the caller ends them")
}

// TestRepeatedReadIndexHasANewID: no two requests have the same ID, and the answer to any request
// of a round completes it.
func TestRepeatedReadIndexHasANewID(t *testing.T) {
	const self, lead, requests = 1, 2, 3
	for answered := range requests {
		sent := &outbox{}
		entries := newEntries(1, 1, 2)
		log := &fakeLog{}
		log.mu.ents = entries
		n, h := openStepped(t, Config{Log: log, Transport: sent, Restored: Restored{
			HardState: &raftpb.HardState{Term: new(uint64(1)), Commit: new(uint64(2))},
			Entries:   entries,
			Applied:   2,
			ConfState: &raftpb.ConfState{Voters: []uint64{self, lead}},
		}})
		receive := func(m *raftpb.Message) {
			m.From, m.To, m.Term = new(uint64(lead)), new(uint64(self)), new(uint64(1))
			require.NoError(t, n.Step(t.Context(), m))
			_, err := h.RunTurn()
			require.NoError(t, err)
		}

		var got uint64
		n.ReadIndex(func(index uint64, err error) {
			require.NoError(t, err)
			got = index
		})
		var ids [][]byte
		for len(ids) < requests {
			receive(&raftpb.Message{Type: raftpb.MsgHeartbeat.Enum()})
			require.NoError(t, h.Tick())
			for _, m := range *sent {
				if m.GetType() == raftpb.MsgReadIndex {
					require.NotContains(t, ids, m.GetEntries()[0].GetData())
					ids = append(ids, m.GetEntries()[0].GetData())
				}
			}
			*sent = nil
		}

		receive(&raftpb.Message{
			Type: raftpb.MsgReadIndexResp.Enum(), Index: new(uint64(2)),
			Entries: []*raftpb.Entry{{Data: ids[answered]}},
		})
		require.EqualValues(t, 2, got)
	}
}

// TestReadsRepeatLostRounds loses the answers to a round for a while.
func TestReadsRepeatLostRounds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w, nodes := startThree(t)
		lead := leader(t, nodes, 0)
		follower := lead%3 + 1
		w.cut(follower, true)
		time.AfterFunc(300*time.Millisecond, func() { w.cut(follower, false) })
		_, err := nodes[follower].read(t)
		require.NoError(t, err)
		require.Positive(t, nodes[follower].Counters().SlowReadRounds.Load())
	})
}

// TestReadsOnALongLine: no read waits for the end of an earlier round, even if no further input
// wakes the loop. The rounds in flight are still bounded.
func TestReadsOnALongLine(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w, nodes := startThreeAs(t, func(cfg *Config) { cfg.Now, cfg.TickInterval = time.Now, 10*time.Second })
		lead := leader(t, nodes, 0)
		n := nodes[lead%3+1]
		_, err := n.read(t) // it knows the leader
		require.NoError(t, err)
		n.Counters().ReadRounds.Store(0)
		w.cut(lead, true)
		read := func() (rounds uint64) {
			n.ReadIndex(func(uint64, error) {})
			synctest.Wait()
			return n.Counters().ReadRounds.Load()
		}

		for i := range uint64(unpacedRounds) {
			require.Equal(t, i+1, read())
		}
		for rounds := uint64(unpacedRounds); rounds <= maxReadRounds; rounds++ {
			require.Equal(t, rounds, read())
			time.Sleep(roundPause)
			synctest.Wait()
			require.Equal(t, min(rounds+1, maxReadRounds), n.Counters().ReadRounds.Load())
		}
	})
}
