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

	responses []*raftpb.Message // messages that raft gets when the batch is applied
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
// the applier. The entries take at most maxApplyingBytes: raft hands out further ones only when it
// is told that some are applied. The loop owns the queue.
type applyQueue struct {
	msgs     []*raftpb.Message // MsgStorageApply messages with entries that are in no batch yet
	consumed int               // the number of entries of msgs[0] that are in a batch already

	// snapshot waits until the entries of the first beforeSnapshot messages of msgs are in batches.
	// The other messages follow on the snapshot.
	snapshot       *raftpb.SnapshotMetadata
	beforeSnapshot int

	// replacedResponses are the responses of messages that addSnapshot has dropped.
	replacedResponses []*raftpb.Message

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

	// committedTerm is the term of the newest committed entry that raft has handed out. When
	// committedTerm equals the leader's term, the leader has committed an entry of that term. Only
	// then does its commit index cover everything that was ever committed.
	committedTerm uint64
}

func (q *applyQueue) addCommitted(m *raftpb.Message) {
	if len(m.GetEntries()) > 0 {
		q.msgs = append(q.msgs, m)
		q.committedTerm = m.GetEntries()[len(m.GetEntries())-1].GetTerm()
	}
}

// addSnapshot queues a snapshot that another member has sent, behind the entries that wait. If an
// earlier snapshot still waits, the new one replaces it and the entries that follow on it, because
// it includes them. raft still gets the responses of these entries, when the new snapshot is
// applied: it limits the entries whose responses are missing.
func (q *applyQueue) addSnapshot(meta *raftpb.SnapshotMetadata) {
	if q.snapshot != nil {
		for _, m := range q.msgs[q.beforeSnapshot:] {
			q.replacedResponses = append(q.replacedResponses, m.GetResponses()...)
		}
		clear(q.msgs[q.beforeSnapshot:])
		q.msgs = q.msgs[:q.beforeSnapshot]
	}
	q.snapshot, q.beforeSnapshot, q.committedTerm = meta, len(q.msgs), meta.GetTerm()
}

// snapshotBatch takes the snapshot out of the queue and returns its batch.
func (q *applyQueue) snapshotBatch() Batch {
	b := Batch{Snapshot: q.snapshot, ConfState: q.conf, responses: q.replacedResponses}
	q.snapshot, q.replacedResponses, q.awaitingConf = nil, nil, true // a snapshot replaces the configuration too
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
	if len(q.msgs) == 0 {
		return Batch{}, false
	}

	b := Batch{ConfState: q.conf}

	// Collect entries until the batch is full or ends with a conf change, or the snapshot is next.
	for len(q.msgs) > 0 && len(b.Entries) < maxBatchEntries && !q.awaitingConf && !q.isSnapshotNext() {
		m := q.msgs[0]
		ents := m.GetEntries()[q.consumed:]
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

		// The responses of a message belong to the batch with its last entry. A message with
		// further entries stays in the queue for the next batch.
		q.consumed += len(ents)
		if q.consumed == len(m.GetEntries()) {
			b.responses = append(b.responses, m.GetResponses()...)
			q.removeFirstMessage()
		}
	}

	q.inFlight = append(q.inFlight, b.lastIndex())
	return b, true
}

// removeFirstMessage removes msgs[0], all of whose entries are in batches.
func (q *applyQueue) removeFirstMessage() {
	q.msgs[0] = nil // so that the message can be freed
	q.msgs, q.consumed = q.msgs[1:], 0
	if q.beforeSnapshot > 0 { // a snapshot waits, now behind one message less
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
