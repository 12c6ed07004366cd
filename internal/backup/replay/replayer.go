package replay

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/base/display"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
)

const (
	// turnEntries is the number of entries that are applied and committed together. Larger turns
	// are not faster.
	turnEntries = 4096

	// turnBytes ends a turn of large entries.
	turnBytes = 4 << 20

	// residentBytes limits the values that the state keeps in memory.
	residentBytes = 64 << 20

	// removalStep is the number of revisions that one batch removes.
	removalStep = 10_000
)

// growth is a number of revisions and the size of their values. The replay removes compacted
// revisions whenever the engine has grown by one of the two, see replayer.isRemovalDue.
type growth struct {
	revisions int
	bytes     int64
}

// defaultGrowth is the minimum growth between two removals. This number of revisions takes about
// 100 MB of memory.
func defaultGrowth() growth { return growth{revisions: 1 << 20, bytes: 512 << 20} }

// passedError says that the replay has applied an entry with a higher revision than the plan's,
// because the archive does not have the revision of this entry.
type passedError struct{ before archive.Position } // the position before the entry

func (e *passedError) Error() string {
	return fmt.Sprintf("the revision was passed after entry %d", e.before.Index)
}

// replayer applies the entries of a plan to the replicated state machine, in turns: several entries
// are applied and committed together. Only one goroutine uses it.
type replayer struct {
	*Options
	eng *scratchEngine
	end archive.Position // the last entry to apply; zero if it is not known, see Options.runOnce

	// last is the position of the last replayed entry, which is applied or still waits in r.turn.
	// Before the first entry, it is the position of the full snapshot.
	last archive.Position

	// endChecksum is the checksum of the last entry of the previous segment, or at first of the
	// full snapshot. It is 0 if it is unknown. It belongs to the entry at r.last only until the
	// current segment adds an entry.
	endChecksum uint32

	checks    []archive.Check // the archived checksums that the replay has not reached yet
	isFullOwn bool            // it is certain that the full snapshot belongs to the timeline

	state *state.State // nil until configure has opened it
	cfg   state.Config

	turn          []state.Entry // entries that are not applied yet
	pendingBytes  int           // the size of their data
	sizeAtRemoval growth        // the size of the engine after the last removal of compacted revisions

	// lastEqual is the position of the last comparison that found no difference, zero if there was
	// none.
	lastEqual archive.Position

	matchedChecks int  // see Point.Checksums
	compared      bool // see Point.Compared
}

// replayAll applies the entries of all segments up to the end of the plan. It then removes
// compacted revisions and makes the final checks (see finish).
func (r *replayer) replayAll(ctx context.Context) error {
	all := r.remainingSegments()
	var done, total int64
	for _, s := range all {
		total += s.Size
	}

	segments := newSegmentReader(ctx, r.Target, all)
	defer segments.close()
	for s := segments.next(); s != nil; s = segments.next() {
		if s.err != nil {
			return wrapObject(s.Name(), r.last, s.err)
		}
		finished, err := r.replaySegment(ctx, s)
		if err != nil {
			return err
		}
		done += s.Size
		r.reportProgress("replaying", done, total)
		if finished {
			break
		}
	}
	return r.finish(ctx)
}

// remainingSegments returns the segments that have entries after the full snapshot and before the
// end.
func (r *replayer) remainingSegments() (all []archive.Segment) {
	for _, s := range r.Plan.Segments {
		if s.Index > r.last.Index && (r.end.Index == 0 || s.First <= r.end.Index) {
			all = append(all, s)
		}
	}
	return all
}

// replaySegment replays the entries of a segment that follow r.last. Some of them may still wait
// in r.turn when it returns. Without an error, finished says that the segment goes beyond the end
// of the replay, so no later segment is needed. The error is an ObjectError if the segment does not
// continue the replayed entries.
func (r *replayer) replaySegment(ctx context.Context, s *segment) (finished bool, err error) {
	if err := r.configure(ctx, s); err != nil {
		return false, err
	}

	// If s is the first segment, the data is still that of the full snapshot. Compare it with the
	// checksums at that position. addEntry makes the comparisons at all later positions.
	if err := r.compareHere(ctx); err != nil {
		return false, err
	}

	// Check that s continues the replayed entries and not another history. Unless s is the first
	// segment of its timeline, its header has the name of the previous one, and that name contains
	// the index and the checksum of its last entry. If the replay stands at that index, the
	// checksums must agree. If s overlaps the replayed entries, the loop below checks it.
	previous, isSegment := archive.ParseSegment(s.header.Previous)
	if isSegment && previous.Index == r.last.Index && r.contradictsLast(previous.Checksum) {
		return false, r.refuseHistory(s)
	}

	// s belongs to the timeline. If it passes the checks above and below, it counts as proof that
	// the full snapshot, with which the replay began, belongs there too. The flag can be set early,
	// because a failed check ends the replay before finish reads it.
	r.isFullOwn = true

	for i := range s.entries {
		e := &s.entries[i]
		switch {
		case r.isAfterEnd(e):
			return true, r.applyTurn(ctx)
		case e.Index < r.last.Index:
			continue // an earlier segment or the full snapshot has the entry
		case e.Index == r.last.Index:
			// Segments can overlap. The repeated entry must have the term and the checksum of the
			// last replayed one, as far as those are known.
			isOtherTerm := r.last.Term != 0 && e.Term != r.last.Term
			if isOtherTerm || r.contradictsLast(archive.EntryChecksum(e)) {
				return false, r.refuseHistory(s)
			}
			continue
		case e.Index != r.last.Index+1:
			return false, wrapObject(s.Name(), r.last,
				fmt.Errorf("%w: entry %d follows entry %d", archive.ErrDamaged, e.Index, r.last.Index))
		}
		if err := r.addEntry(ctx, s, e, s.requests[i]); err != nil {
			return false, err
		}
	}

	r.endChecksum = s.Checksum // the next segment is checked against it
	return false, ctx.Err()
}

// isAfterEnd reports whether an entry is after the end of the replay. The index decides if the last
// entry is known, and otherwise the revision.
func (r *replayer) isAfterEnd(e *archive.Entry) bool {
	if r.end.Index != 0 {
		return e.Index > r.end.Index
	}
	return e.Revision > r.Plan.Until.Revision
}

// contradictsLast reports whether sum, which should be the checksum of the last replayed entry, is
// known to be the checksum of another entry. It must be called before the current segment adds an
// entry, because only then does r.endChecksum belong to the last replayed entry.
func (r *replayer) contradictsLast(sum uint32) bool {
	return r.endChecksum != 0 && sum != r.endChecksum
}

// refuseHistory returns the error for a segment that does not continue the replayed entries. This
// happens if two copies of a member wrote to one timeline.
func (r *replayer) refuseHistory(s *segment) error {
	return wrapObject(s.Name(), r.last,
		fmt.Errorf("%w: it continues another history, in which entry %d differs", archive.ErrDamaged, r.last.Index))
}

// addEntry adds an entry to the turn, the batch of entries that are applied together. request is
// the decoded request of the entry, or nil if it was not decoded. addEntry applies the turn at once
// in these cases:
//   - The turn is full.
//   - A member has archived a checksum at this entry, or Options.Compare is a full snapshot at it.
//     addEntry then compares the replayed data with these.
//   - The entry may exceed the wanted revision. If it does, addEntry returns a passedError.
func (r *replayer) addEntry(ctx context.Context, s *segment, e *archive.Entry, request *pb.InternalRaftRequest) error {
	before := r.last

	// If the last entry of the replay is not known, the revisions decide where to stop. But the
	// archive may lack this entry's revision. Then only applying the entry shows whether it exceeds
	// the wanted revision, so it gets a turn of its own.
	isEndUnknown, isRevisionUnknown := r.end.Index == 0, e.Revision == 0
	mayExceedRevision := isEndUnknown && isRevisionUnknown
	if mayExceedRevision {
		if err := r.applyTurn(ctx); err != nil {
			return err
		}
	}

	entry, err := state.NewEntry(e.Index, e.Term, e.Type, e.Data)
	if err != nil {
		return wrapObject(s.Name(), before, fmt.Errorf("%w: %w", archive.ErrDamaged, err))
	}
	if entry.ConfChange == nil {
		entry.Request = request
	}

	r.turn, r.pendingBytes = append(r.turn, entry), r.pendingBytes+len(e.Data)
	r.last = before.Extend(e.Position())
	if r.history != nil {
		r.history.addEntry(e, request)
	}

	reachesChecksum := len(r.checks) > 0 && r.checks[0].Index <= e.Index
	reachesSnapshot := r.Compare != nil && r.Compare.Index == e.Index
	isCompared := reachesChecksum || reachesSnapshot
	isTurnFull := len(r.turn) == turnEntries || r.pendingBytes >= turnBytes
	if isTurnFull || isCompared || mayExceedRevision {
		if err := r.applyTurn(ctx); err != nil {
			return err
		}
	}

	if mayExceedRevision {
		// The entry was applied above, so the state has the revision after it.
		revision, _ := r.state.Revisions()
		if revision > r.Plan.Until.Revision {
			return &passedError{before}
		}
		r.last.Revision = revision // the archive may not know it
	}
	if isCompared {
		return r.compareHere(ctx)
	}
	return nil
}

// applyTurn applies and commits the entries that addEntry has collected. It also removes compacted
// revisions if the engine has grown much since their last removal. It fails if the disk is nearly
// full.
func (r *replayer) applyTurn(ctx context.Context) error {
	if err := r.state.ApplyLog(r.turn, state.LogSteps{}); err != nil {
		return err
	}
	clear(r.turn) // the reused slice must not keep the data of the entries in memory
	r.turn, r.pendingBytes = r.turn[:0], 0

	if r.isRemovalDue() {
		if err := r.removeCompacted(ctx); err != nil {
			return err
		}
	}
	return errors.Join(ctx.Err(), checkSpace(r.Files, r.Dir))
}

// isRemovalDue reports whether compacted revisions should be removed now. Without removals, a
// replay would need disk space for everything that was ever written. But a removal looks at every
// key, so the engine must have grown since the last one: to twice the revisions, or by half of its
// bytes.
func (r *replayer) isRemovalDue() bool {
	now, least := r.eng.size(), cmp.Or(r.removeEvery, defaultGrowth())
	isLarger := now.revisions-r.sizeAtRemoval.revisions >= max(least.revisions, r.sizeAtRemoval.revisions) ||
		now.bytes-r.sizeAtRemoval.bytes >= max(least.bytes, r.sizeAtRemoval.bytes/2)
	return isLarger && r.state.RemovalDue()
}

// configure opens the state machine with the settings of the member that applied the entries of a
// segment, because the effect of entries depends on them. It does nothing if the settings are the
// same as before.
func (r *replayer) configure(ctx context.Context, s *segment) error {
	if r.state != nil && r.cfg.MinTTL == s.header.MinTTL && r.cfg.MaxLearners == s.header.MaxLearners {
		return nil
	}

	// The collected entries still belong to the old settings.
	if r.state != nil {
		if err := r.applyTurn(ctx); err != nil {
			return err
		}
	}
	return r.openState(s.header.MinTTL, s.header.MaxLearners)
}

// openState opens the state machine on the engine with the given settings, and closes the previous
// one, if any. At the first call, the engine has only the full snapshot. openState then also checks
// that the data has the revision that the snapshot's name says.
func (r *replayer) openState(minTTL int64, maxLearners int) (err error) {
	isFirst := r.state == nil
	if !isFirst {
		r.state.Close()
	}

	r.cfg = state.Config{
		MinTTL: minTTL, MaxLearners: maxLearners, Unobserved: true,
		LoadOptions: mvcc.LoadOptions{MaxValueBytes: residentBytes},
	}
	if r.state, err = state.Open(r.eng, r.cfg); err != nil {
		return err
	}
	if !isFirst {
		return nil
	}

	full := &r.Plan.Full
	if revision, _ := r.state.Revisions(); revision != full.Revision {
		return wrapObject(full.Name(), archive.Position{},
			fmt.Errorf("%w: it has revision %d, its name says %d", archive.ErrDamaged, revision, full.Revision))
	}
	return nil
}

// finish applies the last turn, removes all compacted revisions, and sets the final revision in
// r.last. It returns an error if the archive ended too early. If the full snapshot may belong to
// another timeline, finish reports a difference, which is an error unless AcceptDifference is set.
func (r *replayer) finish(ctx context.Context) error {
	// Without segments, replaySegment has neither opened the state nor compared the data of the
	// full snapshot, so do both here. The settings affect only entries, so zeros will do.
	if r.state == nil {
		const minTTL, maxLearners = 0, 0
		if err := r.openState(minTTL, maxLearners); err != nil {
			return err
		}
		if err := r.compareHere(ctx); err != nil {
			return err
		}
	}

	if err := r.applyTurn(ctx); err != nil {
		return err
	}

	// The replay must have reached r.end. An unknown end has index 0, and so counts as reached.
	if r.last.Index < r.end.Index {
		return fmt.Errorf(
			"the archive ends at entry %d, before entry %d; list its contents with: dolmen backup list %s",
			r.last.Index, r.end.Index, display.ShellLine(fmt.Sprint(r.Target)))
	}

	if err := r.removeCompacted(ctx); err != nil {
		return err
	}

	r.last.Revision, _ = r.state.Revisions() // the archive may lack the revision of the last entry

	// Check that the full snapshot belongs to this timeline and was not copied here from another
	// one. r.isFullOwn is set if the names of objects show this, or if a segment has continued the
	// snapshot. A match with a checksum of this timeline proves it too.
	isProvenOwn := r.isFullOwn || r.matchedChecks > 0
	if !isProvenOwn {
		return r.handleDifference(r.newDifference(r.last.Revision,
			"the full snapshot may be of another timeline, because no other object continues it or has its checksum"))
	}
	return nil
}

// removeCompacted removes the revisions that compactions have made unreadable, and frees their
// space. During ReadVersions, it first passes all new versions to the callback, because the removal
// may delete some of them.
func (r *replayer) removeCompacted(ctx context.Context) error {
	if r.history != nil {
		if err := r.history.passVersions(ctx, r.eng); err != nil {
			return err
		}
	}

	for r.state.RemovalDue() {
		const finish = true // record the compaction as complete when its last revision is removed
		if _, err := r.state.RemoveCompacted(removalStep, finish); err != nil {
			return err
		}
		if err := ctx.Err(); err != nil {
			return err
		}
	}

	if err := r.eng.reclaimSpace(ctx); err != nil {
		return err
	}
	r.sizeAtRemoval = r.eng.size() // isRemovalDue measures the growth from here
	return nil
}

// point describes the restored state.
func (r *replayer) point() *Point {
	v := r.state.AcquireView()
	defer v.Release()
	return &Point{
		Timeline:  r.Plan.Timeline,
		Position:  r.last,
		Compacted: max(v.KV.CompactedRevision(), 0),
		Keys:      v.KV.KeyCount(),
		Users:     v.Auth,
		Checksums: r.matchedChecks,
		Compared:  r.compared,
	}
}

// compareHere compares the replayed data with the checksums that members have archived at the index
// of r.last. It also compares it with the full snapshot r.Compare, if that has this index.
//
// The data must include the entry at r.last. So if a comparison is due, the caller must first apply
// the entries that wait in r.turn.
func (r *replayer) compareHere(ctx context.Context) error {
	// Consume the archived checksums up to the last entry. Those of earlier entries are skipped,
	// because the replayed data has moved on. compareChecksum counts each match.
	matchedBefore := r.matchedChecks
	for ; len(r.checks) > 0 && r.checks[0].Index <= r.last.Index; r.checks = r.checks[1:] {
		if c := r.checks[0]; c.Index == r.last.Index {
			if err := r.compareChecksum(c); err != nil {
				return err
			}
		}
	}

	// compareHere can be called several times at one index, but the snapshot is compared only once.
	isSnapshotDue := r.Compare != nil && r.Compare.Index == r.last.Index && !r.compared
	if isSnapshotDue {
		if err := r.compareFull(ctx); err != nil {
			return err
		}
		r.compared = true
	}

	// If the snapshot or a checksum has matched, record the position for a later DifferenceError.
	if isSnapshotDue || r.matchedChecks > matchedBefore {
		r.lastEqual = r.last
		r.lastEqual.Revision, _ = r.state.Revisions()
	}
	return nil
}

// compareChecksum compares the replayed keys with the checksum that a running member has computed
// after the same entry. A match is counted in r.matchedChecks. A difference is an error unless
// AcceptDifference is set. The checksum is skipped if the compacted revisions differ.
func (r *replayer) compareChecksum(c archive.Check) error {
	v := r.state.AcquireView()
	defer v.Release()
	if revision := v.KV.CurrentRevision(); revision != c.Revision {
		return r.handleDifference(r.newDifference(c.Revision,
			"the keys are at revision %d, member %x had revision %d after the same change",
			revision, c.Member, c.Revision))
	}

	sum, err := v.KV.HashByRev(c.Revision)
	if err != nil {
		return err
	}

	// A checksum covers only the revisions after the last compaction. So two checksums are not
	// comparable if the member had compacted up to another revision. Both -1 and 0 mean that there
	// was no compaction.
	if max(sum.Compacted, 0) != max(c.Compacted, 0) {
		return nil
	}
	if sum.Sum != c.Hash {
		return r.handleDifference(r.newDifference(c.Revision, "the keys have checksum %08x, member %x had %08x",
			sum.Sum, c.Member, c.Hash))
	}
	r.matchedChecks++
	return nil
}

// newDifference returns the error for a difference at a revision.
func (r *replayer) newDifference(revision int64, format string, args ...any) *DifferenceError {
	return &DifferenceError{Equal: r.lastEqual, Revision: revision, Difference: fmt.Sprintf(format, args...)}
}

// handleDifference passes a difference to AcceptDifference and returns nil. If that is not set, it
// returns the error that ends the replay.
func (r *replayer) handleDifference(d *DifferenceError) error {
	if r.AcceptDifference != nil {
		r.AcceptDifference(d)
		return nil
	}
	if d.Equal.Index == 0 {
		// The full snapshot may be wrong, so the caller can try an older one.
		return &ObjectError{Name: r.Plan.Full.Name(), Full: true, Err: d}
	}
	return d
}

// compareFull compares all replayed data with the full snapshot in Options.Compare, which a running
// member wrote after the same entry. A difference always ends the replay, even with
// AcceptDifference.
func (r *replayer) compareFull(ctx context.Context) (err error) {
	file, _, err := r.openFull(ctx, r.Compare)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, r.closeFull(file)) }()

	const newestRevision = 0 // for HashKV and HashByRev
	archived, err := file.HashKV(newestRevision)
	if err != nil {
		return wrapObject(r.Compare.Name(), archive.Position{}, err)
	}
	contents, err := file.Scan(ctx, nil, nil) // computes the checksum of the other tables
	if err != nil {
		return wrapObject(r.Compare.Name(), archive.Position{}, err)
	}

	// Compare the keys first, and then all other tables.
	v := r.state.AcquireView()
	defer v.Release()
	replayed, err := v.KV.HashByRev(newestRevision)
	if err != nil {
		return err
	}
	if replayed != archived {
		return r.newDifference(archived.Revision,
			"the keys have checksum %08x at revision %d, in %s they have %08x at revision %d",
			replayed.Sum, replayed.Revision, r.Compare.Name(), archived.Sum, archived.Revision)
	}

	tables, err := r.hashTables(ctx)
	if err != nil {
		return err
	}
	if tables != contents.TablesHash {
		return r.newDifference(archived.Revision,
			"leases, users, roles, members and alarms have checksum %08x, in %s they have %08x",
			tables, r.Compare.Name(), contents.TablesHash)
	}
	return nil
}

// hashTables returns the checksum of all replayed data except for the keys.
func (r *replayer) hashTables(ctx context.Context) (uint32, error) {
	sn, err := r.eng.Snapshot()
	if err != nil {
		return 0, err
	}
	sum, err := etcdfile.HashTables(ctx, sn)
	return sum, errors.Join(err, sn.Close())
}
