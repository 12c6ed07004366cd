package state

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
)

// DefaultBatchBytes equals the size of the entries that the log delivers at a time. A larger batch
// would need much memory: for itself, its copy in the engine, its events and its responses. Engines
// refuse batches above 2 GiB.
const DefaultBatchBytes = 16 << 20

// A small entry can change more than an engine accepts in one batch, or more than fits into memory.
// Examples are the delete of a range, and the end of a lease with millions of keys. Such an entry
// is committed in parts.
//
// Of the entry's changes, every part but the last contains only new revisions of keys. The position
// of such a part in the log is still that of the previous entry, with the revision of the
// unfinished entry as Applied.PartialRevision. The last part contains all other changes and the
// position of the entry itself.
//
// So if a crash interrupts the entry, the engine has the state before the entry, and some revisions
// from Applied.PartialRevision on. A State ignores these when it loads the engine, and deletes them
// before its next batch. Readers do not see them, because a view ends at its revision.

// entryInBatch tells which part of the turn's batch belongs to the entry that is being applied.
type entryInBatch struct {
	// priorOps is the number of operations at the beginning of the batch that belong to earlier
	// entries.
	priorOps int

	// startBytes is the size of the batch at the beginning of the entry, or after a part of the
	// entry was committed.
	startBytes int
}

// beginTurn begins a turn with about this number of events. If a crash has left a part of an
// unfinished entry in the engine, it deletes the part first.
func (s *State) beginTurn(events int) error {
	if s.partialRevision != 0 {
		if err := s.discardPartialEntry(); err != nil {
			return fmt.Errorf("state: discard a part of entry %d: %w", s.applied.Index+1, err)
		}
		s.partialRevision = 0
	}

	s.store.BeginTurn(&s.batch, events)
	s.entry = entryInBatch{}
	return nil
}

// discardPartialEntry deletes the revisions that a large entry has left in the engine because a
// crash interrupted its commit. There may be many, so it deletes them in several batches. Only the
// last batch clears Applied.PartialRevision, so that the deletion is resumed after another crash.
func (s *State) discardPartialEntry() error {
	// next is the engine key at which the next batch begins, nil if nothing is left to delete.
	next := mvcc.Revision{Main: s.partialRevision}.EngineKey(false)
	for next != nil {
		var err error
		if next, err = s.queueRevisionDeletes(next); err != nil {
			return err
		}

		if next == nil {
			// This is the last batch. s.applied has no PartialRevision, so storing it clears the
			// one in the engine.
			s.batch.Put(appliedKey, s.applied.encode(s.encodedConfState))
		}
		if err := s.eng.Commit(&s.batch); err != nil {
			return err
		}
		s.batch.Reset()
	}
	return nil
}

// queueRevisionDeletes fills s.batch with deletes of revisions, beginning at the engine key from.
// next is the key of the first revision that did not fit into the batch, nil if all did.
func (s *State) queueRevisionDeletes(from []byte) (next []byte, err error) {
	sn, err := s.eng.Snapshot()
	if err != nil {
		return nil, err
	}

	scanErr := sn.Scan(from, engine.RevisionsEnd, false, func(key, _ []byte) bool {
		if s.batch.ByteSize() >= s.cfg.BatchBytes {
			next = bytes.Clone(key)
			return false
		}
		s.batch.Delete(bytes.Clone(key))
		return true
	})
	closeErr := sn.Close()
	if scanErr != nil {
		return nil, scanErr
	}
	return next, closeErr
}

// commitPart keeps a large entry from overfilling the turn's batch. It acts once the entry has
// added cfg.BatchBytes to the batch since its beginning or its last part. It then commits a part:
// the entry's revisions that are in the batch, and all changes of earlier entries in the turn. The
// entry's other changes stay in the batch.
//
// txn is the entry's transaction. Until it has changed a key, the entry has no revisions to commit,
// and commitPart does nothing.
func (s *State) commitPart(txn *mvcc.Txn) error {
	entryBytes := s.batch.ByteSize() - s.entry.startBytes
	if entryBytes < s.cfg.BatchBytes || !txn.Changed() {
		return nil
	}

	// The events of so large an entry would take too much memory.
	txn.DropEvents()

	// The part records the previous entry as the last applied one, so it must contain all changes
	// up to that entry. Of the current entry it takes only the revisions. After a crash,
	// PartialRevision tells the member to discard them.
	s.applied.PartialRevision = txn.Revision()
	var part engine.Batch
	s.batch.MoveTo(&part, func(i int, key []byte) bool {
		isOfEarlierEntry := i < s.entry.priorOps
		isRevision := bytes.Compare(key, engine.RevisionsEnd) < 0
		return isOfEarlierEntry || isRevision
	})
	part.Put(appliedKey, s.applied.encode(s.encodedConfState))

	s.tableSizes.countOps(part.Ops())
	if err := s.eng.Commit(&part); err != nil {
		return fmt.Errorf("commit a part: %w", err)
	}

	s.store.EvictWritten() // the engine has the values now

	// The batch has no operations of earlier entries any more. The next part is measured from the
	// size that is left.
	s.entry.priorOps, s.entry.startBytes = 0, s.batch.ByteSize()
	return nil
}

// endEntry records that the current entry is applied. It reports whether parts of the entry were
// committed. The turn must then end, because these parts become valid only with its batch.
func (s *State) endEntry() (inParts bool) {
	inParts = s.applied.PartialRevision != 0
	s.applied.PartialRevision = 0
	s.entry.priorOps, s.entry.startBytes = s.batch.Len(), s.batch.ByteSize()
	return inParts
}

// responseBytes returns the size of the key-values in a response. A turn ends when its responses
// take too much memory.
func responseBytes(response any) (n int) {
	addSizes := func(kvs [][]byte) {
		for _, kv := range kvs {
			n += len(kv)
		}
	}

	switch r := response.(type) {
	case *PutResponse:
		n += len(r.Prev)
	case *DeleteResponse:
		addSizes(r.Prev)
	case mvcc.RangeResult:
		addSizes(r.KVs)
	case *TxnResponse:
		for i := range r.Ops {
			op := &r.Ops[i]
			switch {
			case op.Range != nil:
				addSizes(op.Range.KVs)
			case op.Put != nil:
				n += len(op.Put.Prev)
			case op.Delete != nil:
				addSizes(op.Delete.Prev)
			case op.Txn != nil:
				n += responseBytes(op.Txn)
			}
		}
	}
	return n
}

// appliedKey is the engine's key for the position in the raft log. Every batch updates it to the
// position that the state has after the batch:
//
//	+----------------+---------------+----------------------------+
//	| index, 8 B BE  | term, 8 B BE  | raftpb.ConfState, protobuf |
//	+----------------+---------------+----------------------------+
//
// If the batch also contains a part of the next entry, the revision of that entry comes before the
// ConfState:
//
//	+----------------+---------------+------+-------------------+----------------------------+
//	| index, 8 B BE  | term, 8 B BE  | 0x00 | revision, 8 B BE  | raftpb.ConfState, protobuf |
//	+----------------+---------------+------+-------------------+----------------------------+
//
// No protobuf message begins with a zero byte. So a version that does not know partial entries
// refuses to open the engine, and does not mistake a part for the whole entry.
var appliedKey = engine.TableKey(engine.TableMeta, []byte("applied"))

// Applied is a position in the raft log, with the raft configuration at this position.
type Applied struct {
	Index, Term uint64
	ConfState   *raftpb.ConfState

	// PartialRevision is 0, unless the engine has a part of the next entry. Then it is the revision
	// of that entry, which readers of the engine must ignore, see AppliedRevisionsEnd.
	PartialRevision int64
}

// The layout of the value of appliedKey.
const (
	positionBytes = 8 + 8 // index and term
	partialBytes  = 1 + 8 // partialMark and the revision
	partialMark   = 0
)

// encode returns the value of appliedKey for this position. conf is the encoded ConfState.
func (a Applied) encode(conf []byte) []byte {
	b := make([]byte, 0, positionBytes+partialBytes+len(conf))
	b = binary.BigEndian.AppendUint64(b, a.Index)
	b = binary.BigEndian.AppendUint64(b, a.Term)
	if a.PartialRevision != 0 {
		b = binary.BigEndian.AppendUint64(append(b, partialMark), uint64(a.PartialRevision))
	}
	return append(b, conf...)
}

// decodeApplied decodes the stored position of the last applied entry. appliedKey describes the
// format. Errors wrap engine.ErrCorrupt.
func decodeApplied(b []byte) (Applied, error) {
	if len(b) < positionBytes {
		return Applied{}, fmt.Errorf("state: the applied index is %d bytes long, want at least 16: %w", len(b),
			engine.ErrCorrupt)
	}

	a := Applied{
		Index:     binary.BigEndian.Uint64(b),
		Term:      binary.BigEndian.Uint64(b[8:]),
		ConfState: &raftpb.ConfState{},
	}

	// A PartialRevision may precede the ConfState, see appliedKey.
	rest := b[positionBytes:]
	if len(rest) >= partialBytes && rest[0] == partialMark {
		a.PartialRevision = int64(binary.BigEndian.Uint64(rest[1:]))
		rest = rest[partialBytes:]
	}
	if err := proto.Unmarshal(rest, a.ConfState); err != nil {
		return Applied{}, fmt.Errorf("state: the configuration at index %d: %w: %w", a.Index, err, engine.ErrCorrupt)
	}
	return a, nil
}

// DurableApplied returns the position that the engine would have after a crash now. The raft log
// must keep all later entries.
func DurableApplied(eng engine.Engine) (Applied, error) {
	return readApplied(eng.GetDurable(appliedKey))
}

// SnapshotApplied returns the position of a snapshot of an engine.
func SnapshotApplied(sn engine.Snapshot) (Applied, error) { return readApplied(sn.Get(appliedKey)) }

// AppliedRevisionsEnd returns the engine key at which the revisions of applied entries end,
// exclusive. From this key on, a snapshot of an engine can have revisions of an unfinished entry.
func AppliedRevisionsEnd(sn engine.Snapshot) ([]byte, error) {
	at, err := SnapshotApplied(sn)
	if err != nil || at.PartialRevision == 0 {
		return engine.RevisionsEnd, err
	}
	return mvcc.Revision{Main: at.PartialRevision}.EngineKey(false), nil
}

// WriteToBatch adds this position to a batch. It is for code that fills an engine with imported
// data. A State itself adds the position to each of its batches.
func (a Applied) WriteToBatch(b *engine.Batch) error {
	conf, err := proto.Marshal(a.ConfState)
	if err != nil {
		return fmt.Errorf("state: encode the configuration at index %d: %w", a.Index, err)
	}
	b.Put(appliedKey, a.encode(conf))
	return nil
}

// readApplied decodes the value of appliedKey, as the engine's Get returned it. The position of an
// engine without this key is zero.
func readApplied(b []byte, err error) (Applied, error) {
	if errors.Is(err, engine.ErrNotFound) {
		return Applied{ConfState: &raftpb.ConfState{}}, nil
	}
	if err != nil {
		return Applied{}, fmt.Errorf("state: read the applied index: %w", err)
	}
	return decodeApplied(b)
}

// RemovalResult is the result of RemoveCompacted.
type RemovalResult struct {
	mvcc.RemovalResult

	// Blocked says that nothing was removed, because a reader may still use the revisions. The
	// caller should try again later.
	Blocked bool
}

// RemovalDue reports whether RemoveCompacted has work to do.
func (s *State) RemovalDue() bool {
	_, due := s.store.RemovalDue()
	return due
}

// BeginRemoval returns the compaction that RemoveCompacted carries out next. The caller can compute
// its checksum on the newest view, see mvcc.View.NewCompactionHash.
func (s *State) BeginRemoval() (c mvcc.Compaction, due bool) { return s.store.BeginRemoval() }

// RemoveCompacted deletes some of the revisions that a compaction has made unreadable, and commits
// the deletes as a batch of their own. limit bounds the work: each examined key and each deleted
// revision counts as 1. The applier repeats the call between turns until nothing is left.
//
// If finish is set and nothing is left, RemoveCompacted records the compaction as complete. The
// applier sets finish only after it has computed the checksum that members compare for this
// compaction, so that the checksum is available once a view shows the compaction as complete.
//
// An error is a failure of the engine, and the member must stop. The result then has no meaning,
// because it may describe deletes that were not committed.
func (s *State) RemoveCompacted(limit int, finish bool) (RemovalResult, error) {
	compactedAt, due := s.store.RemovalDue()
	if !due {
		return RemovalResult{}, nil
	}

	// The removal must wait while a reader of an older view may still request revisions below
	// compactedAt.
	if s.views.oldestReadable() < compactedAt {
		return RemovalResult{Blocked: true}, nil
	}

	if err := s.beginTurn(0); err != nil { // a removal has no events
		return RemovalResult{}, err
	}
	res := s.store.RemoveCompacted(limit, finish)
	_, err := s.commitTurn()
	return RemovalResult{RemovalResult: res}, err
}

// maxCompactionHashes is the number of compactions whose checksum is kept. It is the same as in
// etcd.
const maxCompactionHashes = 10

// AddCompactionHash keeps the checksum of a compaction for View.HashKV. Views that are published
// afterwards have it. A second call for the same compaction has no effect. Only the applier may
// call it.
func (s *State) AddCompactionHash(h mvcc.Hash) {
	if h.Revision <= 0 { // HashKV takes this revision for the current one
		return
	}
	if n := len(s.compactionHashes); n > 0 && s.compactionHashes[n-1].Revision >= h.Revision {
		return
	}
	hashes := append(slices.Clone(s.compactionHashes), h) // compactions come in order
	s.compactionHashes = hashes[max(0, len(hashes)-maxCompactionHashes):]
}

// HashKV returns the checksum of the history up to a revision; 0 means the current revision. If the
// checksum of a compaction at this revision is kept, HashKV returns it, even if a later compaction
// has removed the history. Errors are mvcc.ErrCompacted, mvcc.ErrFuture, and those of ctx and of
// the engine.
func (v *View) HashKV(ctx context.Context, revision int64) (mvcc.Hash, error) {
	if h, isKept := v.CompactionHash(revision); isKept {
		return h, nil
	}
	return v.KV.HashUntil(ctx, revision)
}

// CompactionHash returns the checksum of the compaction at a revision, if it is kept.
func (v *View) CompactionHash(revision int64) (_ mvcc.Hash, isKept bool) {
	for _, h := range v.CompactionHashes {
		if h.Revision == revision {
			return h, true
		}
	}
	return mvcc.Hash{}, false
}

// FinishedCompaction returns the revision of the last complete compaction, -1 for none. Only the
// applier may call it.
func (s *State) FinishedCompaction() int64 { return s.store.FinishedCompaction() }

// commitTurn commits all changes of the turn to the engine, together with the new position in the
// log, and publishes the state.
func (s *State) commitTurn() (*View, error) {
	s.batch.Put(appliedKey, s.applied.encode(s.encodedConfState))
	s.tableSizes.countOps(s.batch.Ops())
	err := s.eng.Commit(&s.batch)
	s.batch.Reset()
	if err != nil {
		return nil, fmt.Errorf("state: commit at index %d: %w", s.applied.Index, err)
	}

	// Publish only after the commit: readers load evicted values and events from the engine.
	return s.publishView(), nil
}
