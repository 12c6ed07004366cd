package consensus

import (
	"fmt"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
)

// entryOverhead is the estimated memory of an entry beside its data: the struct, its index, term
// and type, and the pointer to it.
const entryOverhead = 160

// raftStorage is the raft.Storage of a member: the newest part of the durable log, in memory. The
// loop owns it, so it has no lock. The loop appends entries when they are durable, before it tells
// raft so.
//
//	  prev             entries[0]                          last
//	┌────────────────┬──────────────────────────────────────────┐
//	│ index, term    │ prev.index+1 ...                         │
//	└────────────────┴──────────────────────────────────────────┘
//
// Compaction bounds the memory. The entries kept below a checkpoint are bounded by the number that
// the caller asks for and by maxCatchUpBytes. Those above it are bounded by how often the caller
// makes a checkpoint. If checkpoints stop, Propose refuses when the entries' data exceeds
// Config.MaxUnflushedBytes. Proposals that were queued before are still appended, at most
// maxQueuedBytes and maxUncommittedBytes. So are the entries of another leader, which the bound of
// that leader limits.
type raftStorage struct {
	// hardState and conf are the state at the start, for InitialState. They are not updated.
	hardState *raftpb.HardState
	conf      *raftpb.ConfState

	prev    position // the entry before entries[0]: only its term is known
	entries []*raftpb.Entry
	bytes   uint64 // of entries, as entrySize counts

	// The engine is durable up to flushed. Invariant: prev.index <= flushed <= lastIndex().
	flushed uint64

	// unflushed is the size of the data in the entries above flushed.
	unflushed uint64

	// sendsSnapshots says that this member has a transport.
	sendsSnapshots bool

	// snapshotMeta is the metadata of the snapshot that raft promises to a lagging member: the
	// applied position and its configuration. It is nil unless sendsSnapshots is set. The snapshot
	// that is sent may be newer.
	snapshotMeta *raftpb.SnapshotMetadata

	// retained maps each member that is being sent a snapshot to the index above which entries are
	// kept for it. The entries after the snapshot must still be in memory when it has arrived.
	retained map[uint64]uint64
}

// position names an entry of the log.
type position struct{ index, term uint64 }

// maxCatchUpBytes bounds the memory of the entries kept below a checkpoint for members that lag. It
// is one segment of etcd's log; a member further behind than that is cheaper to serve with a
// snapshot.
const maxCatchUpBytes = 64 << 20

// maxRetainedBytes bounds the entries that are kept for members that are being sent a snapshot.
// Beyond it such a member may need another snapshot, which is better than this member running out
// of memory.
const maxRetainedBytes = 256 << 20

// newRaftStorage returns the storage of a member that starts with these entries in its log. prev is
// the position before the first entry.
func newRaftStorage(hs *raftpb.HardState, cs *raftpb.ConfState, prev position, ents []*raftpb.Entry) *raftStorage {
	t := &raftStorage{hardState: hs, conf: cs, prev: prev, entries: ents[:len(ents):len(ents)]}
	for _, e := range ents {
		t.bytes += entrySize(e)
		t.unflushed += uint64(len(e.GetData()))
	}
	t.flushed = prev.index
	return t
}

// markFlushed records that the engine is durable up to index.
func (t *raftStorage) markFlushed(index uint64) {
	for index = min(index, t.lastIndex()); t.flushed < index; t.flushed++ {
		t.unflushed -= uint64(len(t.entries[t.flushed-t.prev.index].GetData()))
	}
}

func entrySize(e *raftpb.Entry) uint64 { return uint64(len(e.GetData())) + entryOverhead }

// encodedSize returns an upper bound for the size of the encoded entry: type 2, term and index 11
// each, the data's tag and length 6. It stands in for proto.Size, which costs more than the rest of
// Entries.
func encodedSize(e *raftpb.Entry) uint64 { return uint64(len(e.GetData())) + 30 }

func (t *raftStorage) lastIndex() uint64 { return t.prev.index + uint64(len(t.entries)) }

// append adds entries that have become durable. They replace the entries at and above the index of
// the first one. append fails if they would leave a gap or replace an entry that was dropped.
func (t *raftStorage) append(ents []*raftpb.Entry) error {
	if len(ents) == 0 {
		return nil
	}
	from := ents[0].GetIndex()
	if from <= t.prev.index || from > t.lastIndex()+1 {
		return fmt.Errorf("append entry %d to a log of entries %d to %d: out of order", from, t.prev.index+1,
			t.lastIndex())
	}

	keep := from - t.prev.index - 1
	for _, e := range t.entries[keep:] {
		t.bytes -= entrySize(e)
		if e.GetIndex() > t.flushed {
			t.unflushed -= uint64(len(e.GetData()))
		}
	}
	if keep < uint64(len(t.entries)) {
		// raft may still use the replaced entries. Without spare capacity, append copies the slice
		// and leaves them intact.
		t.entries = t.entries[:keep:keep]
	}

	t.entries = append(t.entries, ents...)
	for _, e := range ents {
		t.bytes += entrySize(e)
		if e.GetIndex() > t.flushed {
			t.unflushed += uint64(len(e.GetData()))
		}
	}
	return nil
}

// setSnapshotMeta records the applied position and its configuration, which Snapshot returns.
func (t *raftStorage) setSnapshotMeta(applied uint64, conf *raftpb.ConfState) {
	if !t.sendsSnapshots {
		return
	}
	term, err := t.Term(applied)
	if err != nil {
		return // the entry was dropped from memory, so its term is unknown: keep the previous metadata
	}
	t.snapshotMeta = &raftpb.SnapshotMetadata{Index: &applied, Term: &term, ConfState: conf}
}

// resetAfter drops all entries, because a snapshot replaces them. The next entry follows on the
// snapshot's position.
func (t *raftStorage) resetAfter(snapshot position) {
	t.prev, t.entries, t.bytes = snapshot, nil, 0
	t.flushed, t.unflushed = snapshot.index, 0
}

// retainFor keeps the entries above index for a member until releaseFor.
func (t *raftStorage) retainFor(member, index uint64) {
	if t.retained == nil {
		t.retained = map[uint64]uint64{}
	}
	t.retained[member] = index
}

func (t *raftStorage) releaseFor(member uint64) { delete(t.retained, member) }

// compact frees memory after a flush of the engine. It drops the entries up to index, except the
// last keep ones, which lagging members may need. If these take more than maxCatchUpBytes, it keeps
// fewer. Entries that are not flushed, and up to maxRetainedBytes for members that are being sent a
// snapshot, stay.
func (t *raftStorage) compact(index, keep uint64) {
	index = min(index, t.flushed)
	if t.bytes <= maxRetainedBytes {
		for _, retained := range t.retained {
			index = min(index, retained)
		}
	}
	if index <= t.prev.index {
		return
	}

	to := t.prev.index // the last entry to drop
	if keep < index {
		to = max(to, index-keep)
	}
	var kept uint64
	for i := index; i > to; i-- {
		kept += entrySize(t.entries[i-t.prev.index-1])
		if kept > maxCatchUpBytes {
			to = i
			break
		}
	}

	n := to - t.prev.index
	if n == 0 {
		return
	}
	for _, e := range t.entries[:n] {
		t.bytes -= entrySize(e)
	}
	t.prev = position{index: to, term: t.entries[n-1].GetTerm()}

	// Copy the rest to a new array. The old one can then be freed, and is unchanged as long as raft
	// uses it. The new one has room for as many entries as the old one had, because about as many
	// arrive before the next flush.
	t.entries = append(make([]*raftpb.Entry, 0, len(t.entries)), t.entries[n:]...)
}

// InitialState implements raft.Storage.
func (t *raftStorage) InitialState() (*raftpb.HardState, *raftpb.ConfState, error) {
	return t.hardState, t.conf, nil
}

// Entries implements raft.Storage.
func (t *raftStorage) Entries(lo, hi, maxSize uint64) ([]*raftpb.Entry, error) {
	if lo <= t.prev.index {
		return nil, raft.ErrCompacted
	}
	if hi > t.lastIndex()+1 || lo >= hi {
		return nil, raft.ErrUnavailable
	}

	ents := t.entries[lo-t.prev.index-1 : hi-t.prev.index-1]
	var size uint64
	for i, e := range ents {
		size += encodedSize(e)
		if size > maxSize && i > 0 {
			ents = ents[:i]
			break
		}
	}
	return ents[:len(ents):len(ents)], nil
}

// Term implements raft.Storage.
func (t *raftStorage) Term(i uint64) (uint64, error) {
	switch {
	case i < t.prev.index:
		return 0, raft.ErrCompacted
	case i == t.prev.index:
		return t.prev.term, nil
	case i > t.lastIndex():
		return 0, raft.ErrUnavailable
	}
	return t.entries[i-t.prev.index-1].GetTerm(), nil
}

// LastIndex implements raft.Storage.
func (t *raftStorage) LastIndex() (uint64, error) { return t.lastIndex(), nil }

// FirstIndex implements raft.Storage.
func (t *raftStorage) FirstIndex() (uint64, error) { return t.prev.index + 1, nil }

// Snapshot implements raft.Storage. raft calls it if another member lags behind the entries in
// memory. It returns only metadata: the transport makes the snapshot when it gets the message.
// After an error, raft asks again later. Metadata from before a snapshot that this member has
// received is not used.
func (t *raftStorage) Snapshot() (*raftpb.Snapshot, error) {
	if t.snapshotMeta == nil || t.snapshotMeta.GetIndex() < t.prev.index {
		return nil, raft.ErrSnapshotTemporarilyUnavailable
	}
	return &raftpb.Snapshot{Metadata: t.snapshotMeta}, nil
}
