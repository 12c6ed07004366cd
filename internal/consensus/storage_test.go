package consensus

import (
	"fmt"
	"runtime"
	"testing"
	"testing/synctest"
	"time"
	"weak"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/state/confchange"
)

func newEntries(term, from, to uint64) []*raftpb.Entry {
	var ents []*raftpb.Entry
	for i := from; i <= to; i++ {
		ents = append(ents, &raftpb.Entry{Term: &term, Index: new(i), Data: []byte("0123456789")})
	}
	return ents
}

// Dropped entries count as unflushed until the flush, because the engine still has their data in
// memory.
func TestDropCommon(t *testing.T) {
	s := newRaftStorage(nil, nil, position{}, newEntries(1, 1, 10))
	s.minDrop = s.bytes + 1
	s.dropCommon(10)
	require.Zero(t, s.prev.index, "the log is small")

	s.minDrop = 0
	s.dropCommon(4)
	require.Zero(t, s.prev.index, "most entries would have to be copied")
	s.markFlushed(2)
	s.dropCommon(6)
	s.dropCommon(9)
	require.Equal(t, position{9, 1}, s.prev)
	require.Equal(t, uint64(80), s.unflushed)

	s.markFlushed(7)
	s.compact(7, 0)
	require.Equal(t, position{9, 1}, s.prev)
	require.Equal(t, uint64(40), s.unflushed, "a run counts until its last entry is flushed")
	s.markFlushed(10)
	require.Zero(t, s.unflushed)
}

func TestRaftStorage(t *testing.T) {
	first := newEntries(1, 11, 20)
	tail := newRaftStorage(nil, nil, position{10, 1}, first)
	held, err := tail.Entries(11, 21, 1<<20)
	require.NoError(t, err)
	require.Len(t, held, 10)

	require.NoError(t, tail.append(newEntries(2, 15, 16)))
	require.Equal(t, uint64(16), tail.lastIndex())
	require.Equal(t, uint64(6*(10+entryOverhead)), tail.bytes)
	require.Equal(t, uint64(1), held[5].GetTerm(), "what was read before stays")
	require.Equal(t, uint64(1), first[5].GetTerm())
	require.ErrorContains(t, tail.append(newEntries(2, 18, 18)),
		"append entry 18 to a log of entries 11 to 16: out of order")
	require.Error(t, tail.append(newEntries(2, 10, 10)))
	require.NoError(t, tail.append(nil))

	for i, want := range map[uint64]uint64{10: 1, 14: 1, 15: 2, 16: 2} {
		term, err := tail.Term(i)
		require.NoError(t, err)
		require.Equal(t, want, term)
	}
	_, err = tail.Term(9)
	require.ErrorIs(t, err, raft.ErrCompacted)
	_, err = tail.Term(17)
	require.ErrorIs(t, err, raft.ErrUnavailable)
	_, err = tail.Entries(10, 12, 0)
	require.ErrorIs(t, err, raft.ErrCompacted)
	_, err = tail.Entries(12, 18, 0)
	require.ErrorIs(t, err, raft.ErrUnavailable)
	some, err := tail.Entries(12, 16, 0)
	require.NoError(t, err)
	require.Len(t, some, 1, "at least one")
	some, err = tail.Entries(12, 16, 2*encodedSize(held[0]))
	require.NoError(t, err)
	require.Len(t, some, 2)
	require.GreaterOrEqual(t, encodedSize(held[0]), uint64(proto.Size(held[0])))
	_, err = tail.Snapshot()
	require.ErrorIs(t, err, raft.ErrSnapshotTemporarilyUnavailable)

	tail.compact(14, 2)
	require.Equal(t, position{10, 1}, tail.prev, "nothing is flushed")
	require.Equal(t, uint64(60), tail.unflushed)
	tail.markFlushed(14)
	require.Equal(t, uint64(20), tail.unflushed)
	require.NoError(t, tail.append(newEntries(2, 15, 17)))
	require.Equal(t, uint64(30), tail.unflushed)
	require.NoError(t, tail.append(newEntries(3, 15, 16)))
	tail.markFlushed(99)
	require.Zero(t, tail.unflushed)
	tail.compact(14, 2)
	require.Equal(t, position{12, 1}, tail.prev)
	tail.compact(12, 0)
	require.Equal(t, position{12, 1}, tail.prev)
	tail.compact(14, 100)
	require.Equal(t, position{12, 1}, tail.prev)
	tail.compact(99, 0)
	require.Equal(t, position{16, 3}, tail.prev)
	require.Zero(t, tail.bytes)
}

func TestRaftStorageBoundsItsBytes(t *testing.T) {
	one := make([]byte, maxCatchUpBytes/4)
	ents := newEntries(1, 1, 10)
	for _, e := range ents {
		e.Data = one
	}
	tail := newRaftStorage(nil, nil, position{}, ents)
	tail.markFlushed(8)
	tail.compact(8, 8)
	require.Equal(t, uint64(5), tail.prev.index,
		"three of a quarter each, with what an entry costs beside, are below the bound")

	tail.maxRetained = maxCatchUpBytes
	tail.compact(8, 8)
	require.Equal(t, uint64(7), tail.prev.index, "a member with little memory keeps fewer")
}

// TestEntriesKeepNoOthersAlive: a message for a slow member holds only its own entries in memory.
func TestEntriesKeepNoOthersAlive(t *testing.T) {
	s := newRaftStorage(nil, nil, position{}, newEntries(1, 1, 10))
	other := weak.Make(s.entries[5])
	sent, err := s.Entries(1, 2, 1<<20)
	require.NoError(t, err)
	s.dropUpTo(10)
	runtime.GC()
	require.Nil(t, other.Value())
	runtime.KeepAlive(sent)
}

// TestSnapshotForAMemberThatWasAway has the log move on while a member is away. It comes back
// through a snapshot, goes on from there, and finds itself again in its log after a restart.
func TestSnapshotForAMemberThatWasAway(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w, nodes := startThree(t)
		lead := leader(t, nodes, 0)
		away := nodes[lead%3+1]
		for _, m := range nodes {
			m.applier.mu.Lock()
			m.applier.fetch = func(index uint64) []*raftpb.Entry { return nodes[lead].applier.upTo(index) }
			m.applier.mu.Unlock()
		}
		require.NoError(t, nodes[lead].Propose(Proposal{Data: []byte("before")}))
		synctest.Wait()
		w.cut(away.Status().ID, true)
		for i := range 100 {
			require.NoError(t, nodes[lead].Propose(Proposal{Data: fmt.Append(nil, i)}))
		}
		synctest.Wait()
		st := nodes[lead].Status()
		nodes[lead].Checkpoint(st.Applied, st.Term, &raftpb.ConfState{Voters: []uint64{1, 2, 3}}, 5)
		synctest.Wait()
		w.cut(away.Status().ID, false)
		require.NoError(t, nodes[lead].Propose(Proposal{Data: []byte("after")}))
		for range 50 {
			time.Sleep(100 * time.Millisecond)
			synctest.Wait()
		}
		away.applier.wait(t, "after")
		require.Equal(t, 1, away.applier.mu.installed)
		require.Equal(t, nodes[lead].Status().Applied, away.Status().Applied)
		require.Equal(t, []uint64{1, 2, 3}, away.Status().Voters)
		require.Equal(t, nodes[lead].applier.upTo(1<<60), away.applier.upTo(1<<60))
		require.Len(t, away.log.mu.installed, 1)
		for _, m := range nodes {
			require.NoError(t, m.stop())
		}

		at := away.log.mu.installed[0]
		again, err := Open(Config{
			ID:  away.cfg.ID,
			Log: &fakeLog{},
			Restored: Restored{HardState: away.log.mu.hs, Entries: away.log.mu.ents,
				PrevEntry: PrevEntry{Index: at.index, Term: at.term}, Applied: at.index, ConfState: &raftpb.ConfState{
					Voters: []uint64{1, 2, 3},
				}},
			TickInterval:   time.Second,
			ElectionTicks:  10,
			HeartbeatTicks: 1,
			Logger:         away.cfg.Logger,
		})
		require.NoError(t, err)
		require.Equal(t, away.Status().Commit, again.Status().Commit)
	})
}

// TestInstallOrder hands a snapshot out behind what was committed before it and before what follows
// on it.
func TestInstallOrder(t *testing.T) {
	apply := func(from, to uint64) *raftpb.Message {
		return &raftpb.Message{Type: raftpb.MsgStorageApply.Enum(), Entries: newEntries(1, from, to)}
	}
	q := applyQueue{conf: &raftpb.ConfState{Voters: []uint64{1}}}
	q.addCommitted(apply(1, 3))
	q.addSnapshot(&raftpb.SnapshotMetadata{
		Index:     proto.Uint64(9),
		Term:      proto.Uint64(2),
		ConfState: &raftpb.ConfState{Voters: []uint64{1, 2}},
	})
	q.addCommitted(apply(10, 12))
	b, ok := q.nextBatch()
	require.True(t, ok)
	require.Equal(t, uint64(3), b.lastIndex())
	snap, ok := q.nextBatch()
	require.True(t, ok)
	require.Equal(t, uint64(9), snap.Snapshot.GetIndex())
	_, ok = q.nextBatch()
	require.False(t, ok, "the configuration is not known before")
	require.Error(t, q.ackBatch(snap, nil), "out of order")
	require.NoError(t, q.ackBatch(b, nil))
	require.NoError(t, q.ackBatch(snap, nil))
	require.Equal(t, uint64(9), q.applied)
	b, ok = q.nextBatch()
	require.True(t, ok)
	require.Equal(t, []uint64{1, 2}, b.ConfState.GetVoters())
	require.Equal(t, uint64(12), b.lastIndex())
	_, ok = q.nextBatch()
	require.False(t, ok)
}

// TestSecondSnapshot queues a snapshot while another one waits for the applier. The log that
// followed the first is in the second: it is not applied, but raft hears that it was, or it would
// hand out no more entries.
func TestSecondSnapshot(t *testing.T) {
	apply := func(from, to uint64) *raftpb.Message {
		return &raftpb.Message{Type: raftpb.MsgStorageApply.Enum(), Entries: newEntries(1, from, to),
			Responses: []*raftpb.Message{{Type: raftpb.MsgStorageApplyResp.Enum(), Entries: newEntries(1, from, to)}}}
	}
	snapshot := func(index uint64) *raftpb.SnapshotMetadata {
		return &raftpb.SnapshotMetadata{
			Index:     &index,
			Term:      proto.Uint64(2),
			ConfState: &raftpb.ConfState{Voters: []uint64{1, 2}},
		}
	}
	q := applyQueue{conf: &raftpb.ConfState{Voters: []uint64{1}}}
	q.addCommitted(apply(1, 3))
	q.addSnapshot(snapshot(9))
	q.addCommitted(apply(10, 12))
	q.addCommitted(apply(13, 13))
	q.addSnapshot(snapshot(20))
	q.addCommitted(apply(21, 22))
	q.addSnapshot(snapshot(30))
	q.addCommitted(apply(31, 33))
	var applied, heard []uint64
	for {
		b, ok := q.nextBatch()
		if !ok {
			break
		}
		applied = append(applied, b.lastIndex())
		require.NoError(t, q.ackBatch(b, nil))
		for m := q.takeResponse(); m != nil; m = q.takeResponse() {
			heard = append(heard, lastIndexOf(m.GetEntries()))
		}
	}
	require.Equal(t, []uint64{3, 30, 33}, applied)
	require.Equal(t, []uint64{3, 12, 13, 22, 33}, heard)
}

func lastIndexOf(ents []*raftpb.Entry) uint64 { return ents[len(ents)-1].GetIndex() }

// TestRetainEntries keeps what follows on a snapshot that is on its way, within bounds.
func TestRetainEntries(t *testing.T) {
	tail := newRaftStorage(nil, nil, position{0, 0}, newEntries(1, 1, 100))
	tail.markFlushed(100)
	tail.retainFor(2, 40)
	tail.compact(90, 0)
	require.Equal(t, uint64(40), tail.prev.index)
	tail.releaseFor(2)
	tail.compact(90, 0)
	require.Equal(t, uint64(90), tail.prev.index)

	tail.retainFor(2, 90)
	big := newEntries(1, 101, 104)
	for _, e := range big {
		e.Data = make([]byte, 1000)
	}
	require.NoError(t, tail.append(big))
	tail.markFlushed(104)
	tail.compact(104, 0)
	require.Equal(t, uint64(90), tail.prev.index, "a member with more memory waits longer")
	tail.maxRetained = 3000
	tail.compact(102, 0)
	require.Equal(t, uint64(102), tail.prev.index, "memory is worth more than a second snapshot")
	tail.compact(104, 0)
	require.Equal(t, uint64(104), tail.prev.index, "the member has no use for the later entries")

	_, err := tail.Snapshot()
	require.ErrorIs(t, err, raft.ErrSnapshotTemporarilyUnavailable)
	tail.sendsSnapshots = true
	tail.setSnapshotMeta(position{50, 1}, &raftpb.ConfState{Voters: []uint64{1}})
	_, err = tail.Snapshot()
	require.Error(t, err, "the entries after it are gone")
	tail.setSnapshotMeta(position{104, 1}, &raftpb.ConfState{Voters: []uint64{1}})
	snap, err := tail.Snapshot()
	require.NoError(t, err)
	require.Equal(t, uint64(104), snap.GetMetadata().GetIndex())
	tail.resetAfter(position{200, 3})
	_, err = tail.Snapshot()
	require.ErrorIs(t, err, raft.ErrSnapshotTemporarilyUnavailable, "what this member has received is not applied yet")
}

// TestCheckpointFromBeforeASnapshot flushes an engine while a snapshot is on its way to the log.
func TestCheckpointFromBeforeASnapshot(t *testing.T) {
	log := &fakeLog{}
	w := newLogWriter(log, nil, 1, newInbox(maxQueuedProposals, 0), &Counters{}, nil)
	w.addMessages([]*raftpb.Message{{Type: raftpb.MsgStorageAppend.Enum(), Snapshot: &raftpb.Snapshot{
		Metadata: &raftpb.SnapshotMetadata{Index: proto.Uint64(50), Term: proto.Uint64(2)}}}})
	w.queueCheckpoint(checkpoint{position: position{40, 1}})
	w.stop()
	require.NoError(t, w.run())
	require.Equal(t, []position{{50, 2}}, log.mu.installed)
	require.Zero(t, log.mu.mark, "the log begins behind it")
}

// TestConfChangeFromBeforeASnapshot applies a conf change when raft has already taken a snapshot
// that ends behind it, and that holds what became of it.
func TestConfChangeFromBeforeASnapshot(t *testing.T) {
	for name, installed := range map[string]bool{"while it is written": false, "when it is in the log": true} {
		t.Run(name, func(t *testing.T) {
			cc := &raftpb.ConfChange{Type: raftpb.ConfChangeAddNode.Enum(), NodeId: proto.Uint64(3)}
			data, err := proto.Marshal(cc)
			require.NoError(t, err)
			ents := newEntries(1, 1, 2)
			ents[1].Type, ents[1].Data = raftpb.EntryConfChange.Enum(), data
			before := &raftpb.ConfState{Voters: []uint64{1, 2}}
			hs := &raftpb.HardState{Term: proto.Uint64(1), Vote: proto.Uint64(0), Commit: proto.Uint64(2)}
			c, err := newCore(Config{ID: 1, ElectionTicks: 10, HeartbeatTicks: 1, Logger: zap.NewNop()},
				newRaftStorage(hs, before, position{}, ents))
			require.NoError(t, err)
			c.ready()
			change, ok := c.applyQueue.nextBatch()
			require.True(t, ok)
			require.Equal(t, uint64(2), change.lastIndex())

			// Member 3 has been removed again, and 4 came in its place.
			after := &raftpb.ConfState{Voters: []uint64{1, 2, 4}}
			c.step(&raftpb.Message{
				Type: raftpb.MsgSnap.Enum(),
				From: proto.Uint64(2),
				To:   proto.Uint64(1),
				Term: proto.Uint64(1),
				Snapshot: &raftpb.Snapshot{
					Metadata: &raftpb.SnapshotMetadata{Index: proto.Uint64(9), Term: proto.Uint64(1), ConfState: after},
				},
			})
			write := c.ready().write
			if installed {
				for _, m := range write {
					require.NoError(t, c.finishAppend(m))
				}
				c.ready()
			}
			require.NoError(t, c.finishApply(change, []confchange.Change{{ConfChange: cc}}))
			require.Equal(t, uint64(2), c.applyQueue.applied)
			require.Equal(t, []uint64{1, 2, 3}, c.applyQueue.conf.GetVoters(),
				"the applier goes on from what it has applied")
			if !installed {
				for _, m := range write {
					require.NoError(t, c.finishAppend(m))
				}
				c.ready()
			}
			snap, ok := c.applyQueue.nextBatch()
			require.True(t, ok)
			require.NoError(t, c.finishApply(snap, nil))
			require.Equal(t, after.GetVoters(), c.applyQueue.conf.GetVoters())
			require.Equal(t, after.GetVoters(), c.conf.GetVoters())
			require.Equal(t, "(1 2 4)", c.rn.Status().Config.Voters.String(), "raft counts with the newest")
		})
	}
}
