package consensus

import (
	"fmt"
	"slices"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/dolmen-io/dolmen/internal/state/confchange"
)

// Batch is a run of committed entries for the applier. Their indexes ascend without a gap, also
// from one batch to the next. A conf change entry is always the last of its batch. The entries are
// shared and must not be changed.
//
// A batch with a Snapshot has no entries. The applier must replace the state by this snapshot,
// which another member has sent. The snapshot is already durable and recorded in the log. The
// entries of the next batch follow on it.
type Batch struct {
	Entries  []*raftpb.Entry
	Snapshot *raftpb.SnapshotMetadata

	// ConfState is the configuration before the first entry. If the last entry is a conf change,
	// confchange.NextConfState computes the configuration after it. The applier must not modify
	// ConfState.
	ConfState *raftpb.ConfState
}

func (b Batch) lastIndex() uint64 {
	if b.Snapshot != nil {
		return b.Snapshot.GetIndex()
	}
	return LastIndex(b.Entries)
}

// LastIndex returns the index of the last of some entries, 0 without any.
func LastIndex(entries []*raftpb.Entry) uint64 {
	if len(entries) == 0 {
		return 0
	}
	return entries[len(entries)-1].GetIndex()
}

func (b Batch) endsWithConfChange() bool {
	return b.Snapshot == nil && isConfChange(b.Entries[len(b.Entries)-1])
}

func (b Batch) isEmpty() bool { return len(b.Entries) == 0 && b.Snapshot == nil }

// applyQueue holds the committed entries that are not applied yet, and cuts them into batches for
// the applier. raft hands out at most maxApplyingBytes, and further entries only when it is told
// that some are applied. One run of unwritten entries can precede those (early.go). The loop owns
// the queue.
type applyQueue struct {
	runs [][]*raftpb.Entry // the entries that are in no batch yet; no run is empty

	// queued is the index of the last entry or snapshot that was added.
	queued uint64

	// snapshot waits until the first beforeSnapshot runs are in batches. The other runs follow on
	// the snapshot.
	snapshot       *raftpb.SnapshotMetadata
	beforeSnapshot int

	// responses are the MsgStorageApplyResp that raft gets when their entries are applied, in order.
	responses []*raftpb.Message

	// inFlight has the last index of each batch that the applier has not acknowledged, in order.
	inFlight []uint64

	// awaitingConf is set while the newest batch in flight changes the configuration. No further
	// batch can be made until it is acknowledged.
	awaitingConf bool

	// awaitedSyncs counts the msgSyncCommit that the log writer has not completed. No batch can be
	// made meanwhile.
	awaitedSyncs int

	// conf is the configuration after the last acknowledged batch, and applied the index of the
	// last entry of that batch.
	conf        *raftpb.ConfState
	applied     uint64
	appliedTerm uint64 // of the entry at applied; zero until the first batch

	// committedTerm is the term of the entry at queued, or zero until one is added. When
	// committedTerm equals the leader's term, the leader has committed an entry of that term. Only
	// then does its commit index cover everything that was ever committed.
	committedTerm uint64
}

// addCommitted queues the entries of a MsgStorageApply, and keeps its responses.
func (q *applyQueue) addCommitted(m *raftpb.Message) {
	q.addEntries(m.GetEntries())
	q.responses = append(q.responses, m.GetResponses()...)
}

// addEntries queues consecutive committed entries, except those that were added before.
func (q *applyQueue) addEntries(ents []*raftpb.Entry) {
	last := LastIndex(ents)
	if last <= q.queued {
		return
	}
	fresh := min(last-q.queued, uint64(len(ents)))
	q.runs = append(q.runs, ents[uint64(len(ents))-fresh:])
	q.queued, q.committedTerm = last, ents[len(ents)-1].GetTerm()
}

// takeResponse removes and returns the oldest response whose entries are applied, or are part of an
// applied snapshot. It returns nil if there is none.
func (q *applyQueue) takeResponse() *raftpb.Message {
	if len(q.responses) == 0 || LastIndex(q.responses[0].GetEntries()) > q.applied {
		return nil
	}
	m := q.responses[0]
	q.responses[0] = nil // so that the message can be freed
	q.responses = q.responses[1:]
	return m
}

// addSnapshot queues a snapshot that another member has sent, behind the entries that wait. If an
// earlier snapshot still waits, the new one replaces it and the entries that follow on it, because
// it includes them. raft still gets the responses of these entries, when the new snapshot is
// applied: it limits the entries whose responses are missing.
func (q *applyQueue) addSnapshot(meta *raftpb.SnapshotMetadata) {
	if q.snapshot != nil {
		clear(q.runs[q.beforeSnapshot:])
		q.runs = q.runs[:q.beforeSnapshot]
	}
	q.snapshot, q.beforeSnapshot = meta, len(q.runs)
	q.queued, q.committedTerm = meta.GetIndex(), meta.GetTerm()
}

// snapshotBatch takes the snapshot out of the queue and returns its batch.
func (q *applyQueue) snapshotBatch() Batch {
	b := Batch{Snapshot: q.snapshot, ConfState: q.conf}
	q.snapshot, q.awaitingConf = nil, true // a snapshot replaces the configuration too
	q.inFlight = append(q.inFlight, b.lastIndex())
	return b
}

// isSnapshotNext reports whether a snapshot waits, and all entries before it are in batches.
func (q *applyQueue) isSnapshotNext() bool { return q.snapshot != nil && q.beforeSnapshot == 0 }

// maxBatchEntries bounds a batch, because the applier counts as stalled while it completes none.
// Even a tiny entry can make it read from disk.
const maxBatchEntries = 1024

// nextBatch returns the next batch for the applier, or false if there is none now. A batch is
// either a snapshot or the waiting entries. The entries end with the first conf change, or before a
// waiting snapshot. After a conf change or a snapshot, there is no batch until the applier has
// acknowledged it, because the next batch needs the resulting ConfState.
func (q *applyQueue) nextBatch() (Batch, bool) {
	if q.awaitingConf || q.awaitedSyncs > 0 {
		return Batch{}, false
	}
	if q.isSnapshotNext() {
		return q.snapshotBatch(), true
	}
	if len(q.runs) == 0 {
		return Batch{}, false
	}

	b := Batch{ConfState: q.conf}

	// Collect entries until the batch is full or ends with a conf change, or the snapshot is next.
	for len(q.runs) > 0 && len(b.Entries) < maxBatchEntries && !q.awaitingConf && !q.isSnapshotNext() {
		ents := q.runs[0]
		ents = ents[:min(len(ents), maxBatchEntries-len(b.Entries))]
		if i := slices.IndexFunc(ents, isConfChange); i >= 0 {
			ents = ents[:i+1]
			q.awaitingConf = true // this is the last round of the loop
		}

		if b.Entries == nil {
			// Share raft's slice to save a copy. Its capacity is cut to its length, so that the
			// append in a later round copies the entries and does not write into raft's array.
			b.Entries = ents[:len(ents):len(ents)]
		} else {
			b.Entries = append(b.Entries, ents...)
		}

		q.runs[0] = q.runs[0][len(ents):]
		if len(q.runs[0]) == 0 {
			q.removeFirstRun()
		}
	}

	q.inFlight = append(q.inFlight, b.lastIndex())
	return b, true
}

// removeFirstRun removes runs[0], all of whose entries are in batches.
func (q *applyQueue) removeFirstRun() {
	q.runs[0] = nil // so that the entries can be freed
	q.runs = q.runs[1:]
	if q.beforeSnapshot > 0 { // a snapshot waits, now behind one run less
		q.beforeSnapshot--
	}
}

// ackBatch records that the applier has applied a batch. changes holds the applier's decision on
// the conf change at the end of the batch, and is empty if there is none. ackBatch fails if the
// batch is not the next one in order or if the decision is missing: the applier's state is then
// unknown. It also fails if raft would refuse the conf change.
func (q *applyQueue) ackBatch(b Batch, changes []confchange.Change) error {
	if b.isEmpty() || len(q.inFlight) == 0 || q.inFlight[0] != b.lastIndex() {
		return fmt.Errorf(
			"%w: a batch of %d entries came back from the applier that was not the next one expected (applied: %d)",
			ErrImpossible, len(b.Entries), q.applied)
	}
	confChanges := 0 // in the batch; only its last entry can be one
	if b.endsWithConfChange() {
		confChanges = 1
	}
	if len(changes) != confChanges {
		return fmt.Errorf("%w: the applier decided on %d conf changes in the batch up to index %d, which has %d",
			ErrImpossible, len(changes), b.lastIndex(), confChanges)
	}

	for _, cc := range changes {
		next, err := confchange.NextConfState(q.conf, cc)
		if err != nil {
			return fmt.Errorf("conf change at index %d: %w", b.lastIndex(), err)
		}
		q.conf, q.awaitingConf = next, false
	}

	q.inFlight = q.inFlight[1:]
	q.applied = b.lastIndex()
	if b.Snapshot != nil {
		// A snapshot brings its own configuration, for which the next batch has waited.
		q.appliedTerm = b.Snapshot.GetTerm()
		q.conf, q.awaitingConf = confchange.CloneConfState(b.Snapshot.GetConfState()), false
		return nil
	}
	q.appliedTerm = b.Entries[len(b.Entries)-1].GetTerm()
	return nil
}
