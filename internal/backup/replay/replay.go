// Package replay restores the data of a cluster at an archived point. It imports a full snapshot
// into a storage engine, applies the archived entries that follow to the replicated state machine,
// compares the result with checksums that members computed while they ran, and writes a snapshot
// file.
package replay

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"syscall"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/base/units"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/state/auth"
)

// Options configures a restore.
type Options struct {
	// Target has the archive. Its calls must end when their context ends, even if the target no
	// longer answers, as those of a storage.BoundedTarget do.
	Target archive.Target

	Plan  *archive.Plan
	Files files.System

	// Dir is a directory for temporary files. It may be missing, and is removed at the end.
	Dir string

	// Compare is a full snapshot between the one with which the replay begins and its end, or nil.
	// When the replay has reached its entry, the replayed data must be equal to it.
	Compare *archive.Full

	// AcceptDifference is called for each archived checksum that the replayed data does not match,
	// and the replay continues. If it is nil, the first difference ends the replay.
	AcceptDifference func(*DifferenceError)

	// Progress is called from time to time, and may be nil. done and total are in bytes.
	Progress func(step string, done, total int64)

	history *replayedHistory // set by ReadVersions only

	// Tests set these. The zero values stand for defaultGrowth and logFileBytes.
	removeEvery growth
	logBytes    int64
}

// Point is a restored state.
type Point struct {
	Timeline string

	// Position is that of the last applied entry.
	archive.Position

	// Compacted is the revision of the last compaction, or 0.
	Compacted int64

	Keys int64 // the number of keys

	Users *auth.View // the users and roles

	// Checksums is how many checksums of running members the replayed data has matched.
	Checksums int

	// Compared reports whether Options.Compare was reached and is equal.
	Compared bool
}

// ErrDiffers says that replayed data differs from that of the member that archived it.
var ErrDiffers = errors.New("the restored data differs from a member's data")

// DifferenceError is an ErrDiffers that says where the data differs.
type DifferenceError struct {
	// Equal is the position of the last comparison that found no difference. It is zero if there
	// was none. Then the full snapshot with which the replay began may be wrong.
	Equal archive.Position

	// Revision is the revision at which the data was compared.
	Revision int64

	// Difference says what differs.
	Difference string
}

// Error implements error.
func (e *DifferenceError) Error() string {
	text := fmt.Sprintf("%v at revision %d: %s", ErrDiffers, e.Revision, e.Difference)
	if e.Equal.Index != 0 {
		text += fmt.Sprintf("; up to revision %d nothing differed", e.Equal.Revision)
	}
	return text
}

func (e *DifferenceError) Unwrap() error { return ErrDiffers }

// ObjectError is the error for an object of the archive that is missing or damaged.
type ObjectError struct {
	Name string

	// Full reports whether the object is a full snapshot. The caller can then try again with a plan
	// that begins with an older one.
	Full bool

	// Before is the last position that can be restored without the object. It is zero for a full
	// snapshot.
	Before archive.Position

	Err error
}

func (e *ObjectError) Error() string { return fmt.Sprintf("%s: %v", e.Name, e.Err) }

func (e *ObjectError) Unwrap() error { return e.Err }

// Restore restores the data of a plan and writes it to a new snapshot file at path, with a checksum
// at its end. After an error there is no such file.
func Restore(ctx context.Context, o Options, path string) (*Point, error) {
	isWritten := false
	point, err := o.run(ctx, func(ctx context.Context, eng engine.Engine) error {
		err := o.writeSnapshot(ctx, eng, path)
		isWritten = err == nil
		return err
	})
	if err != nil && isWritten { // the cleanup has failed
		err = errors.Join(err, o.Files.Remove(path))
	}
	return point, err
}

// Verify restores the data of a plan and discards it.
func Verify(ctx context.Context, o Options) (*Point, error) {
	return o.run(ctx, func(context.Context, engine.Engine) error { return nil })
}

// run restores the data of the plan into a temporary engine, and calls use with it. Then it removes
// the engine and Dir, and returns the restored point. After any error, even one of this cleanup,
// the point is nil.
func (o *Options) run(ctx context.Context, use func(context.Context, engine.Engine) error) (point *Point, err error) {
	release, err := lockScratch(o.Files, o.Dir)
	if err != nil {
		return nil, err
	}
	defer func() {
		if err = errors.Join(err, release()); err != nil {
			point = nil
		}
	}()

	located, exact, err := o.locateEnd(ctx)
	if err != nil {
		return nil, err
	}
	end := located.Position
	if !exact {
		// The archive lacks the revisions of the entries near the end. A first replay finds the
		// entry that exceeds the wanted revision, but cannot undo it. The second replay, below,
		// stops before that entry.
		if end, err = o.findEnd(ctx); err != nil {
			return nil, err
		}
	}

	return o.runOnce(ctx, end, use)
}

// findEnd returns the position of the last entry up to the revision of the plan. It replays until
// an entry exceeds this revision.
func (o *Options) findEnd(ctx context.Context) (archive.Position, error) {
	var passed *passedError
	search := *o
	search.history = nil // only the replay that follows passes versions on
	point, err := search.runOnce(ctx, archive.Position{}, func(context.Context, engine.Engine) error { return nil })
	switch {
	case errors.As(err, &passed):
		return passed.before, nil
	case err != nil:
		return archive.Position{}, err
	}
	return point.Position, nil // no entry exceeds the revision
}

// runOnce loads the plan's full snapshot into a temporary engine, and applies the archived entries
// up to and including the one at end. It then calls use with the engine, removes the engine, and
// returns the point that the replay has reached. The point is also set if only use or the cleanup
// has failed, so the caller must check the error first.
//
// A zero end means that the last entry is not known yet. runOnce then stops before the first entry
// that exceeds the plan's revision. If the archive lacks the revision of that entry, the replay
// notices the excess only after applying the entry. runOnce then does not call use, and returns a
// passedError with the position before the entry.
func (o *Options) runOnce(
	ctx context.Context, end archive.Position, use func(context.Context, engine.Engine) error,
) (point *Point, err error) {
	// The downloaded snapshot and its copy in the engine are each at least as large as the
	// compressed object.
	if err := checkRoom(o.Files, o.Dir, 2*o.Plan.Full.Size); err != nil {
		return nil, err
	}

	path := filepath.Join(o.Dir, revisionsDir)
	eng, err := newScratchEngine(o.Files, path, cmp.Or(o.logBytes, logFileBytes))
	if err != nil {
		return nil, describeSpace(err, o.Dir)
	}
	defer func() { err = describeSpace(errors.Join(err, eng.Close(), o.Files.RemoveAll(path)), o.Dir) }()

	containsName, err := o.importFull(ctx, eng)
	if err != nil {
		return nil, err
	}

	// The full snapshot could have been copied into this timeline from another one. isFullOwn says
	// that this is already ruled out: the snapshot contains the name under which it is archived, or
	// the names of other objects prove it. Otherwise the replayer looks for proof in the segments
	// and checksums.
	full := &o.Plan.Full
	r := &replayer{
		Options:       o,
		eng:           eng,
		end:           end,
		last:          full.Position,
		endChecksum:   full.Checksum,
		checks:        o.Plan.Checks,
		sizeAtRemoval: eng.size(),
		isFullOwn:     containsName || o.Plan.IsOwn,
	}
	if err := r.replayAll(ctx); err != nil {
		return nil, err
	}
	return r.point(), use(ctx, eng)
}

// reportProgress calls Progress, if it is set.
func (o *Options) reportProgress(step string, done, total int64) {
	if o.Progress != nil {
		o.Progress(step, done, total)
	}
}

// errFound is returned by a callback to end the reading of a segment early.
var errFound = errors.New("the end was found")

// End is the last entry of a plan.
type End struct {
	archive.Position

	// IsEstimate is true if the plan ends at a time, and this entry or the next has only an
	// estimated time. The raft log has no times. So a member archives the entries that it recovers
	// after a crash, or applies before it has caught up, with the revision 0.
	IsEstimate bool

	// lacksRevision is true if the archive lacks the revision of this entry, so that Revision is
	// only that of an earlier one.
	lacksRevision bool
}

// Locate returns the position of the last entry of a plan. If the archive does not tell which entry
// this is, or its revision, Locate replays the plan. After an error, the caller must ignore end.
func Locate(ctx context.Context, o Options) (end End, err error) {
	// locateEnd trusts the position in the name of the full snapshot. So check first that the
	// snapshot was not written under another name. Snapshots of early versions do not contain
	// their name, and pass this check.
	if err := o.checkFull(ctx); err != nil {
		return end, err
	}

	end, exact, err := o.locateEnd(ctx)
	if err != nil || exact && !end.lacksRevision {
		return end, err
	}

	release, err := lockScratch(o.Files, o.Dir)
	if err != nil {
		return end, err
	}
	if exact {
		end.Revision, err = o.findRevision(ctx, end.Position)
	} else {
		end.Position, err = o.findEnd(ctx)
	}
	return end, errors.Join(err, release())
}

// findRevision returns the revision after an entry, by a replay up to it.
func (o *Options) findRevision(ctx context.Context, at archive.Position) (int64, error) {
	point, err := o.runOnce(ctx, at, func(context.Context, engine.Engine) error { return nil })
	if err != nil {
		return 0, err
	}
	return point.Revision, nil
}

// LocateCandidates checks whether an ambiguous restore time leads to one state after all. A time is
// ambiguous if the members' clocks contradicted each other. e then has one candidate for the clock
// that was most ahead, and one for the clock that was most behind.
//
// Candidate.Last is at first an estimate from the names of objects. LocateCandidates reads the
// archive, and replaces the estimate with the exact position. If both candidates end at the same
// entry, it returns a plan for that state. It returns nil if they do not, or if e is not about
// clocks. Of the options, it uses only o.Target.
func LocateCandidates(ctx context.Context, o Options, e *archive.AmbiguousError) (same *archive.Plan, err error) {
	for i := range e.Candidates {
		c := &e.Candidates[i]
		if c.Plan == nil {
			return nil, nil // the error is not about clocks: several histories have the state
		}
		o.Plan = c.Plan

		// The ignored result, exact, is always true here. It can be false only for a plan that ends
		// at a revision, and a candidate's plan ends at a time or at an index.
		end, _, err := o.locateEnd(ctx)
		if err != nil {
			return nil, err
		}
		c.Last = end.Position
	}

	// One of the two candidates is missing if its clock puts the time before the beginning of the
	// archive. The clocks then disagree about the state.
	if len(e.Candidates) < 2 {
		return nil, nil
	}

	// An index identifies an entry only within one timeline, so the timelines must be equal too.
	ahead, behind := e.Candidates[0], e.Candidates[len(e.Candidates)-1]
	if ahead.Timeline == behind.Timeline && ahead.Last.Index == behind.Last.Index {
		return behind.Plan, nil
	}
	return nil, nil
}

// locateEnd finds the position of the last entry of the plan without a replay. It skips a segment
// if its name shows that the plan includes all its entries, and reads it otherwise. After an error,
// the caller must ignore end.
//
// Entries that were recovered from a raft log have no revision in the archive. If the plan ends at
// a revision, locateEnd stops at the first such entry that it reads. exact is then false, and end
// is only a lower bound.
func (o *Options) locateEnd(ctx context.Context) (end End, exact bool, err error) {
	end, exact = End{Position: o.Plan.Full.Position}, true
	until := o.Plan.Until
	isByRevision := until.Revision != 0
	isEstimate := func(at archive.Position) bool { return !until.Time.IsZero() && at.Revision == 0 }
	advance := func(to archive.Position) { end = End{end.Extend(to), isEstimate(to), to.Revision == 0} }
	for _, s := range o.Plan.Segments {
		// A segment's name has the position of its last entry. If the plan includes this position,
		// it includes the whole segment. The name cannot show that if the plan ends at a revision
		// and the name has revision 0, which means unknown.
		lacksNeededRevision := isByRevision && s.Revision == 0
		isWhollyIncluded := !lacksNeededRevision && !until.IsBefore(s.Position)
		if isWhollyIncluded {
			advance(s.Position)
			continue
		}

		// Advance end through the segment. errFound stops the reading when end is final.
		err := eachEntry(ctx, o.Target, s, func(_ *archive.SegmentHeader, e *archive.Entry) error {
			at := e.Position()
			switch {
			case e.Index <= end.Index:
				return nil // the full snapshot or an earlier segment has the entry
			case isByRevision && e.Revision == 0:
				// The entry's revision is unknown, so it may or may not exceed the wanted one.
				exact = false
				return errFound
			case until.IsBefore(at):
				end.IsEstimate = end.IsEstimate || isEstimate(at)
				return errFound
			}
			advance(at)
			return nil
		})
		if errors.Is(err, errFound) {
			return end, exact, nil
		}
		if err != nil {
			return end, false, wrapObject(s.Name(), end.Position, err)
		}
	}
	return end, exact, nil
}

// These files can be in the directory for temporary files. An interrupted restore leaves them
// there, and the next one removes them.
const (
	lockFile     = "LOCK"
	fullFile     = "full.db"
	revisionsDir = "revisions"
)

// lockScratch creates dir for the temporary files of a restore, and locks it against other
// restores. release unlocks dir and removes it with those files.
func lockScratch(fsys files.System, dir string) (release func() error, err error) {
	if err := fsys.MkdirAll(dir, files.DirMode); err != nil {
		return nil, describeSpace(fmt.Errorf("create the directory for temporary files: %w", err), dir)
	}

	lock, err := fsys.Lock(filepath.Join(dir, lockFile), os.O_WRONLY|os.O_CREATE, files.FileMode)
	if errors.Is(err, files.ErrLocked) {
		return nil, fmt.Errorf("another restore uses %s; wait for it or stop it", dir)
	}
	if err != nil {
		return nil, describeSpace(fmt.Errorf("lock the directory for temporary files: %w", err), dir)
	}

	clean := func() error {
		return errors.Join(fsys.RemoveAll(filepath.Join(dir, fullFile)),
			fsys.RemoveAll(filepath.Join(dir, revisionsDir)))
	}
	release = func() error {
		return errors.Join(clean(), fsys.Remove(filepath.Join(dir, lockFile)), lock.Close(), fsys.Remove(dir))
	}

	// Remove the files that an interrupted restore has left.
	if err := clean(); err != nil {
		return nil, errors.Join(err, release())
	}
	return release, nil
}

// errNoSpace says that the disk is too small for a restore.
var errNoSpace = errors.New("the disk is full")

// describeSpace adds to the error of a full disk which directory is on it, and what to do. Other
// errors stay unchanged.
func describeSpace(err error, dir string) error {
	if errors.Is(err, errNoSpace) || !errors.Is(err, syscall.ENOSPC) && !errors.Is(err, syscall.EDQUOT) {
		return err
	}
	return fmt.Errorf("%w: nothing was restored; make room in %s, or restore to another disk: %w", errNoSpace, dir,
		engine.WithoutAdvice(err))
}

const (
	// reservedBytes must stay free during a replay. A member on the same volume refuses writes when
	// less than 192 MiB are free, and a replay writes one file of its log (logFileBytes) and some
	// MiB between two checks.
	reservedBytes = 384 << 20

	// reservedShare limits the reserve to a quarter of a small volume. Members refuse writes there
	// when less than three sixteenths are free.
	reservedShare = 4

	// spaceCheckBytes is how much of a file is written between two checks.
	spaceCheckBytes = 8 << 20
)

// spaceWriter writes a file, and fails with errNoSpace when the volume of dir is nearly full.
type spaceWriter struct {
	io.Writer
	fsys      files.System
	dir       string
	unchecked int // bytes that may still be written before the next check
}

// Write implements io.Writer. It checks the free space once for each spaceCheckBytes.
func (w *spaceWriter) Write(b []byte) (int, error) {
	if w.unchecked -= len(b); w.unchecked < 0 {
		if err := checkSpace(w.fsys, w.dir); err != nil {
			return 0, err
		}
		w.unchecked = spaceCheckBytes
	}
	return w.Writer.Write(b)
}

// checkSpace returns an error if the volume of a directory is nearly full.
func checkSpace(fsys files.System, dir string) error { return checkRoom(fsys, dir, 0) }

// checkRoom returns errNoSpace if writing this many bytes to the volume of dir would leave too
// little free space for a member on the same volume (see reservedBytes).
func checkRoom(fsys files.System, dir string, bytes int64) error {
	size, free, err := fsys.Space(dir)
	if errors.Is(err, errors.ErrUnsupported) {
		return nil // the free space is unknown, so let the restore try
	}
	if err != nil {
		return err
	}

	// The message names what is missing, because two rounded sizes could look equal.
	if need := bytes + min(reservedBytes, size/reservedShare); free < need {
		return fmt.Errorf(
			"%w: %s has %s free, and the next step needs %s more; nothing was restored; make room there, or restore to another disk",
			errNoSpace, dir, units.FormatBytes(free), units.FormatBytes(need-free))
	}
	return nil
}
