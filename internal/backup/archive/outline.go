package archive

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/when"
)

// An outline is a Catalog whose size does not follow the number of segments. It has all other
// objects, and the first and last segments of each timeline. In between, a Segment may be a fold,
// which stands for all segments that end at its entries.
//
// Decisions take a fold for one long segment. If a result depends on the inside of a fold, the
// methods whose names begin with Read unfold it, which means to list its segments, and decide
// again.

// fold says whether a Segment stands for several, and how much is known about them.
type fold uint8

const (
	noFold fold = iota

	// listedFold stands for segments that were listed, and are regular (see isRegular). It has the
	// first entry of the first one, the sum of their sizes, and all other fields of the last one.
	listedFold

	// unlistedFold stands for the segments up to a full snapshot, and has no revision or time. It
	// may hide a gap. A timeline has such folds only as long as it shows no gap.
	unlistedFold
)

const (
	// headSegments is how many segments of a timeline are listed before any is folded. One request
	// to a bucket returns so many, so a young archive needs only one listing.
	headSegments = 1000

	// foldMargin is how many segments stay unfolded on each side of a full snapshot, a clock note
	// or an irregularity. The overlap of two writers is shorter.
	foldMargin = 8
)

// ErrUnlisted says that a result depends on segments that an outline lacks, or has failed to list.
var ErrUnlisted = errors.New("segments of the archive could not be listed")

// foldError names a fold that a plan needs unfolded.
type foldError struct{ fold Segment }

func (e *foldError) Error() string { return ErrUnlisted.Error() }

func (e *foldError) Unwrap() error { return ErrUnlisted }

// ReadOutline is like ReadCatalog, but returns an outline. Use ReadPlan, ReadExpired and ReadLead
// with it. Its ranges, gaps and sizes are complete only after ReadGaps.
func ReadOutline(ctx context.Context, t Target) (*Catalog, error) {
	return readOutline(ctx, t, headSegments)
}

// readOutline is ReadOutline with another value for headSegments.
func readOutline(ctx context.Context, t Target, head int) (*Catalog, error) {
	c, err := retryUnsorted(func() (*Catalog, error) { return listOutline(ctx, t, head) })
	if err != nil {
		return nil, err
	}

	c.dropEmptyTimelines()
	for _, l := range c.Timelines {
		if err := l.unfoldAround(ctx, t, math.MaxUint64); err != nil {
			return nil, err
		}
		if err := l.confirmGaps(ctx, t); err != nil {
			return nil, err
		}
	}
	if err := c.readClusters(ctx, t); err != nil {
		return nil, err
	}
	if err := c.unfoldBranches(ctx, t); err != nil {
		return nil, err
	}
	c.findContinued()
	return c, nil
}

// retryUnsorted calls list, and calls it again if the target has just learned that it must sort.
func retryUnsorted[T any](list func() (T, error)) (T, error) {
	result, err := list()
	if errors.Is(err, ErrUnsorted) {
		return list()
	}
	return result, err
}

// listOutline lists an archive, but jumps from the head of each timeline's segments to their tail.
// The clock notes and full snapshots that decide this sort before the segments.
func listOutline(ctx context.Context, t Target, head int) (*Catalog, error) {
	c := &Catalog{listedAt: time.Now()}
	var l *Timeline // the timeline whose segments are being listed
	var tail uint64 // its result of findTail
	add := func(o Object) error {
		if !c.addSegment(o) {
			return nil
		}
		if newest := c.Timelines[len(c.Timelines)-1]; newest != l {
			l, tail = newest, newest.findTail()
		}
		n := len(l.Segments)
		if n <= head {
			return nil
		}

		// The head includes Timeline.beginning, and all segments that end at its last entry.
		previous, s := l.Segments[n-2], l.Segments[n-1]
		if previous.Index < s.Index && s.Index <= tail && previous.First > l.Fulls[0].Index {
			l.Segments = l.appendUnlisted(l.Segments[:n-1], tail)
			return errEnough
		}
		l.Segments = l.foldEnd(l.Segments)
		return nil
	}

	for after := ""; ; after = nameBeforeSegments(l.ID, tail+1) {
		switch err := t.List(ctx, timelinesDir, after, add); {
		case err == nil:
			return c, nil
		case !errors.Is(err, errEnough):
			return nil, err
		}
	}
}

// addSegment is like add, and reports whether the object has become the catalog's last segment.
func (c *Catalog) addSegment(o Object) bool {
	timelines, segments := len(c.Timelines), 0
	if timelines > 0 {
		segments = len(c.Timelines[timelines-1].Segments)
	}
	c.add(o)
	if len(c.Timelines) > timelines {
		segments = 0
	}
	return len(c.Timelines) > 0 && len(c.Timelines[len(c.Timelines)-1].Segments) > segments
}

// nameBeforeSegments returns a name after which a listing has the segments of a timeline that end
// at an index or later.
func nameBeforeSegments(timeline string, index uint64) string {
	number := joinNumbers(index)
	return timelineDir(timeline) + segmentDir + "/" + groupSegments(number) + number
}

// findTail returns the index up to which segments may stay unlisted: that of the last full snapshot
// but one, because nearly every reader needs the later ones. It returns 0 if wrong clocks or
// foreign snapshots keep the names of the snapshots from telling where a state is.
func (l *Timeline) findTail() uint64 {
	if len(l.Fulls) < 2 || slices.ContainsFunc(l.Clocks, ClockNote.IsDisputed) {
		return 0
	}
	for i, f := range l.Fulls[1:] {
		if !f.follows(l.Fulls[i].Position) || f.Index == math.MaxUint64 {
			return 0
		}
	}
	return l.Fulls[len(l.Fulls)-2].Index
}

// follows reports whether term, revision and time are at least those of an earlier position.
func (p Position) follows(before Position) bool {
	return p.Term >= before.Term && p.Revision >= before.Revision && !p.Time.Before(before.Time)
}

// appendUnlisted appends a fold for each full snapshot after the last segment, up to the index
// tail.
func (l *Timeline) appendUnlisted(segments []Segment, tail uint64) []Segment {
	for _, f := range l.Fulls {
		if last := segments[len(segments)-1].Index; last < f.Index && f.Index <= tail {
			at := Position{Index: f.Index, Term: f.Term}
			segments = append(segments, Segment{Timeline: l.ID, First: last + 1, Position: at, fold: unlistedFold})
		}
	}
	return segments
}

// foldEnd is called after each segment that a listing has appended. It folds the one before the
// last foldMargin segments, if nothing of note happens around it.
func (l *Timeline) foldEnd(segments []Segment) []Segment {
	i := len(segments) - 1 - foldMargin
	if i < foldMargin || !l.isRegular(segments[i-foldMargin:]) {
		return segments
	}

	segments[i].fold = listedFold
	if before := segments[i-1]; before.fold == listedFold {
		segments[i].First, segments[i].Size = before.First, before.Size+segments[i].Size
		return slices.Delete(segments, i-1, i)
	}
	return segments
}

// isRegular reports whether each segment follows the one before it without gap, overlap or step
// back, and no full snapshot or clock note lies among their entries.
func (l *Timeline) isRegular(segments []Segment) bool {
	for i, s := range segments[1:] {
		before := &segments[i]
		isAlike := before.fold != unlistedFold && (before.Revision == 0) == (s.Revision == 0)
		if !isAlike || s.First != before.Index+1 || !s.follows(before.Position) {
			return false
		}
	}

	first, last := segments[0].First, segments[len(segments)-1].Index
	full, _ := slices.BinarySearchFunc(l.Fulls, first, func(f Full, index uint64) int {
		return cmp.Compare(f.Index, index)
	})
	hasFull := full < len(l.Fulls) && l.Fulls[full].Index <= last
	return !hasFull && l.findClockNote(first) == l.findClockNote(last)
}

// searchSegments returns the position in l.Segments of the first one that ends at an index or
// later.
func (l *Timeline) searchSegments(index uint64) int {
	i, _ := slices.BinarySearchFunc(l.Segments, index, func(s Segment, index uint64) int {
		return cmp.Compare(s.Index, index)
	})
	return i
}

// listFolds replaces l.Segments[from:to], which are folds, by a listing. If refolds is set, the
// result has listed folds where possible.
func (l *Timeline) listFolds(ctx context.Context, t Target, from, to int, refolds bool) error {
	dir := timelineDir(l.ID) + segmentDir + "/"
	after, last := nameBeforeSegments(l.ID, l.Segments[from].First), l.Segments[to-1].Index
	listed, err := retryUnsorted(func() ([]Segment, error) {
		var segments []Segment
		err := t.List(ctx, dir, after, func(o Object) error {
			s, ok := parseSegment(l.ID, o.Name[len(dir):])
			if !ok {
				return nil
			}
			if s.Index > last {
				return errEnough
			}
			s.Size = o.Size
			if segments = append(segments, s); refolds {
				segments = l.foldEnd(segments)
			}
			return nil
		})
		if err := ignoreEnd(err); err != nil {
			return nil, fmt.Errorf("%w: %w", ErrUnlisted, err)
		}
		return segments, nil
	})
	if err != nil {
		return err
	}

	// The last entries of the folds may be in a segment that ends in the next fold.
	l.Segments = slices.Concat(l.Segments[:from], listed, l.Segments[to:])
	if i := from + len(listed); i < len(l.Segments) && l.Segments[i].fold == unlistedFold {
		l.Segments[i].First = l.Segments[i-1].Index + 1
	}
	return nil
}

// unfold replaces a fold by its segments. The fold is the one that ends at an index.
func (l *Timeline) unfold(ctx context.Context, t Target, index uint64) error {
	i := l.searchSegments(index)
	if err := l.listFolds(ctx, t, i, i+1, false); err != nil {
		return err
	}
	return l.confirmGaps(ctx, t)
}

// confirmGaps lists the whole timeline if it shows a gap. An unlisted segment may bridge the gap,
// and other gaps decide which states are offered instead.
func (l *Timeline) confirmGaps(ctx context.Context, t Target) error {
	if !slices.ContainsFunc(l.Segments, Segment.isUnlisted) || len(l.Gaps()) == 0 {
		return nil
	}
	return ReadGaps(ctx, t, []*Timeline{l})
}

func (s Segment) isUnlisted() bool { return s.fold == unlistedFold }

// ReadGaps lists the segments that an outline has skipped in some timelines, so that their ranges,
// gaps and sizes are complete. It needs memory only for the segments that it cannot fold.
func ReadGaps(ctx context.Context, t Target, timelines []*Timeline) error {
	for _, l := range timelines {
		for {
			from := slices.IndexFunc(l.Segments, Segment.isUnlisted)
			if from < 0 {
				break
			}
			to := from + 1
			for to < len(l.Segments) && l.Segments[to].isUnlisted() {
				to++
			}
			if err := l.listFolds(ctx, t, from, to, true); err != nil {
				return err
			}
		}
	}
	return nil
}

// findFoldAround returns the nearest fold that may hide a segment with an entry, or the last
// segment before it. A listed fold hides no overlap, so it counts only if it is adjacent.
func (l *Timeline) findFoldAround(index uint64) (_ Segment, found bool) {
	at := l.searchSegments(index)
	for distance := range foldMargin {
		for _, i := range [...]int{at + distance, at - 1 - distance} {
			if i < 0 || i >= len(l.Segments) {
				continue
			}
			if s := l.Segments[i]; s.isUnlisted() || (s.fold == listedFold && distance == 0) {
				return s, true
			}
		}
	}
	return Segment{}, false
}

// unfoldAround lists the segments around an entry.
func (l *Timeline) unfoldAround(ctx context.Context, t Target, index uint64) error {
	for s, found := l.findFoldAround(index); found; s, found = l.findFoldAround(index) {
		if err := l.unfold(ctx, t, s.Index); err != nil {
			return err
		}
	}
	return nil
}

// unfoldBranches lists the segments around the entries at which timelines branch off. Where no
// origin names the branch, it lists those that findContinued compares.
func (c *Catalog) unfoldBranches(ctx context.Context, t Target) error {
	for i, l := range c.Timelines {
		for _, before := range c.Timelines[:i] {
			var err error
			switch {
			case l.branchesOff(before):
				err = before.unfoldAround(ctx, t, l.Before().Index)
			case l.mayContinueAny():
				err = before.unfoldAround(ctx, t, l.Segments[0].Index)
			}
			if err != nil {
				return err
			}
		}
	}
	return nil
}

// requireUnfolded returns a foldError if p, a plan for the span, depends on the inside of a fold.
// It names only one fold, because a plan runs on through unlisted ones, which have no times.
func (s *span) requireUnfolded(p *Plan) error {
	if hiding, found := s.findFoldAround(p.Full.Index); found {
		return &foldError{hiding}
	}
	last := p.Full.Index
	for _, segment := range p.Segments {
		if segment.fold != noFold {
			return &foldError{segment}
		}
		last = segment.Index
	}
	if hiding, found := s.findFoldAround(last); found && hiding.isUnlisted() {
		return &foldError{hiding}
	}
	return nil
}

// requireUnfolded returns a foldError if a fold keeps any span from showing whether it has a state.
func (f *finding) requireUnfolded(until Until) error {
	for _, s := range slices.Concat(f.spans, f.fitting) {
		if until.IsBefore(s.From) || until.isAfter(s.To) {
			continue
		}
		if _, err := f.plan(&s, until); err != nil {
			return err
		}
	}
	return nil
}

// ReadPlan is Plan for an outline. If it fails to list the needed segments, the error is
// ErrUnlisted.
// The plan does without the full snapshots in skipped.
func (c *Catalog) ReadPlan(ctx context.Context, t Target, w when.When, choice Choice, skipped ...Full) (*Plan, error) {
	hasUnlisted := func(l *Timeline) bool { return slices.ContainsFunc(l.Segments, Segment.isUnlisted) }
	for {
		p, err := c.without(skipped).Plan(w, choice)
		describesRanges := errors.As(err, new(*MissingError)) || errors.As(err, new(*AmbiguousError))
		var needed *foldError
		switch {
		case errors.As(err, &needed):
			err = findTimeline(c.Timelines, needed.fold.Timeline).unfold(ctx, t, needed.fold.Index)
		case describesRanges && slices.ContainsFunc(c.Timelines, hasUnlisted):
			err = ReadGaps(ctx, t, c.Timelines)
		default:
			return p, err
		}
		if err != nil {
			return nil, err
		}
	}
}

// without returns a catalog that lacks some full snapshots. It shares the other objects with c.
func (c *Catalog) without(skipped []Full) *Catalog {
	if len(skipped) == 0 {
		return c
	}
	reduced := *c
	reduced.Timelines = nil
	for _, l := range c.Timelines {
		copied := *l
		copied.Fulls = slices.DeleteFunc(slices.Clone(l.Fulls), func(f Full) bool {
			return slices.ContainsFunc(skipped, func(s Full) bool { return s.Index == f.Index && s.Name() == f.Name() })
		})
		reduced.Timelines = append(reduced.Timelines, &copied)
	}
	return &reduced
}

// ReadExpired is Expired for a cluster of an outline. It unfolds all that expires, so the full
// snapshot that stays is dated by the segment before it, as in a whole catalog.
func (c *Cluster) ReadExpired(
	ctx context.Context, t Target, keep time.Duration, until time.Time, current string,
) ([]string, error) {
	for {
		folds := map[string]Segment{}
		for _, l := range c.Timelines {
			for _, s := range l.Segments {
				if s.fold != noFold {
					folds[s.Name()] = s
				}
			}
		}

		names, isFinal := c.Expired(keep, until, current), true
		for _, name := range names {
			s, isFold := folds[name]
			if !isFold {
				continue
			}
			isFinal = false
			if err := findTimeline(c.Timelines, s.Timeline).unfoldAround(ctx, t, s.Index); err != nil {
				return nil, err
			}
		}
		if isFinal {
			return names, nil
		}
	}
}

// ReadLead is Compare for an outline.
func (c *Catalog) ReadLead(ctx context.Context, t Target, log MemberLog) (Lead, error) {
	if own := c.findOwn(log); own != nil {
		for _, index := range []uint64{log.Committed, log.Index} {
			if err := own.unfoldAround(ctx, t, index); err != nil {
				return Lead{}, err
			}
		}
	}
	return c.Compare(log)
}

// ReadNext returns the first segment that ends neither before an index nor before a time, and lists
// it if necessary. found is false if there is none.
func (l *Timeline) ReadNext(
	ctx context.Context, t Target, index uint64, since time.Time,
) (_ Segment, found bool, _ error) {
	for {
		rest := l.Segments[l.searchSegments(index):]
		i := slices.IndexFunc(rest, func(s Segment) bool { return !s.Time.Before(since) })
		if i < 0 {
			return Segment{}, false, nil
		}
		for i > 0 && rest[i-1].isUnlisted() { // their times are unknown
			i--
		}
		if rest[i].fold == noFold {
			return rest[i], true, nil
		}
		if err := l.unfold(ctx, t, rest[i].Index); err != nil {
			return Segment{}, false, err
		}
	}
}
