package archive

import (
	"cmp"
	"context"
	"errors"
	"math"
	"slices"
	"strings"
	"time"
)

// Timeline is one continuous history of a cluster, with the objects that the archive
// has of it. A restored cluster begins a new timeline. Fulls, Segments, Checks, Ends and Clocks are
// in the order of their indexes.
type Timeline struct {
	ID       string
	Fulls    []Full
	Segments []Segment
	Checks   []Check
	Ends     []End
	Clocks   []ClockNote
	Sites    []SiteNote // oldest first

	Suspicions []Suspicion // oldest first

	// Origin is nil if the archive has none, because an early version began the timeline.
	Origin *Origin

	continued PointID   // without an origin, the point from which the timeline branches off, see findContinued
	raft      uint64    // see Origin.Raft; 0 if it is not known
	began     time.Time // zero except in the result of datedBy, where it replaces the time in the name
}

// Began returns when the timeline began. Its name says it, unless datedBy has set another time.
func (l *Timeline) Began() time.Time {
	if !l.began.IsZero() {
		return l.began
	}
	began, _ := parseTimelineID(l.ID)
	return began
}

// start returns when the timeline really began. The time in its ID can be too late: IDs are in the
// order in which timelines began, so after one ID with a time in the future, all later ones are in
// the future too. Then the first segment has the right time.
func (l *Timeline) start() time.Time {
	if l.began.IsZero() && len(l.Segments) > 0 {
		return earlier(l.Began(), l.Segments[0].Time)
	}
	return l.Began()
}

// Catalog lists the objects of an archive.
type Catalog struct {
	Timelines []*Timeline // oldest first
	labels    map[string]string
	listedAt  time.Time
}

// Range is a part of a timeline between two positions. In a result of Timeline.Ranges, every state
// can be restored. In a result of Timeline.Gaps, no state between From and To can.
type Range struct{ From, To Position }

// ReadCatalog lists an archive, and ignores other files. If there are several timelines, it also
// reads segments of those without an origin, to find out their clusters. It needs memory for
// each segment, unlike ReadOutline.
func ReadCatalog(ctx context.Context, t Target) (*Catalog, error) {
	return readOutline(ctx, t, math.MaxInt)
}

// add adds an object to its timeline, and adds the timeline to the catalog if it is new. A label
// belongs to a cluster instead, and goes to c.labels. add ignores files that are no part of an
// archive. Objects must come in the order of their names.
func (c *Catalog) add(o Object) {
	name, isInside := strings.CutPrefix(o.Name, timelinesDir)
	if !isInside {
		return
	}

	// Names come in order, so the object belongs to the last timeline or to a new one.
	id, rest, _ := strings.Cut(name, "/")
	var l *Timeline
	if n := len(c.Timelines); n > 0 && c.Timelines[n-1].ID == id {
		l = c.Timelines[n-1]
	} else if _, isTimeline := parseTimelineID(id); isTimeline {
		l = &Timeline{ID: strings.Clone(id)}
	} else {
		return
	}

	if text, isLabel := strings.CutPrefix(rest, labelDir+"/"); isLabel {
		c.addLabel(l.ID, text) // the ID of a cluster is that of its first timeline
		return
	}

	// A timeline enters the catalog with its first valid object.
	isNew := len(c.Timelines) == 0 || c.Timelines[len(c.Timelines)-1] != l
	isValid := l.add(rest, o.Size)
	if isNew && isValid {
		c.Timelines = append(c.Timelines, l)
	}
}

// addLabel records the label of a cluster. It replaces an earlier one, because labels come in the
// order of their times and the newest counts.
func (c *Catalog) addLabel(cluster, text string) {
	if label, ok := parseLabel(cluster, text); ok {
		if c.labels == nil {
			c.labels = map[string]string{}
		}
		c.labels[cluster] = label.Text
	}
}

// dropEmptyTimelines drops timelines that have no segment, full snapshot or check: a member is just
// beginning them, or retention has removed nearly everything.
func (c *Catalog) dropEmptyTimelines() {
	c.Timelines = slices.DeleteFunc(c.Timelines, func(l *Timeline) bool {
		return len(l.Fulls)+len(l.Segments)+len(l.Checks) == 0
	})
}

// add adds an object to the timeline. name is the object's name without the directory of the
// timeline. add returns false for files that are no part of an archive.
func (l *Timeline) add(name string, size int64) (ok bool) {
	dir, text, _ := strings.Cut(name, "/")
	switch dir {
	case fullDir:
		if ok = appendParsed(&l.Fulls, parseFull, l.ID, text); ok {
			l.Fulls[len(l.Fulls)-1].Size = size
		}
	case segmentDir:
		if ok = appendParsed(&l.Segments, parseSegment, l.ID, text); ok {
			l.Segments[len(l.Segments)-1].Size = size
		}
	case checkDir:
		return appendParsed(&l.Checks, parseCheck, l.ID, text)
	case endDir:
		return appendParsed(&l.Ends, parseEnd, l.ID, text)
	case clockDir:
		return appendParsed(&l.Clocks, parseClockNote, l.ID, text)
	case siteDir:
		return appendParsed(&l.Sites, parseSiteNote, l.ID, text)
	case suspectDir:
		return appendParsed(&l.Suspicions, parseSuspicion, l.ID, text)
	case originDir:
		var o Origin

		// Two members may have written an origin. The first one counts.
		if o, ok = parseOrigin(l.ID, text); ok && l.Origin == nil {
			l.Origin, l.raft = &o, o.Raft
		}
	}
	return ok
}

// appendParsed parses text, the name of an object without its timeline and directory, and appends
// the result to a list. It returns false if the name is invalid.
func appendParsed[T any](to *[]T, parse func(timeline, text string) (T, bool), timeline, text string) bool {
	object, ok := parse(timeline, text)
	if ok {
		*to = append(*to, object)
	}
	return ok
}

// Last returns the position of the last archived entry and its checksum. The checksum is 0 if it is
// unknown, see Full.Checksum.
func (l *Timeline) Last() (Position, uint32) {
	var last Position
	var sum uint32
	if n := len(l.Fulls); n > 0 {
		last, sum = l.Fulls[n-1].Position, l.Fulls[n-1].Checksum
	}
	if n := len(l.Segments); n > 0 && l.Segments[n-1].Index >= last.Index {
		last, sum = l.Segments[n-1].Position, l.Segments[n-1].Checksum
	}
	return last, sum
}

// HighestRevision returns the highest revision in the names of the timeline's objects.
func (l *Timeline) HighestRevision() (highest int64) {
	for _, f := range l.Fulls {
		highest = max(highest, f.Revision)
	}
	for _, s := range l.Segments { // the revision of the last one may be unknown
		highest = max(highest, s.Revision)
	}
	return highest
}

// lastKnown returns the index of the last entry that the timeline is known to have, and the last
// time at which it was written. Ends tell both, even if the last segments are missing.
func (l *Timeline) lastKnown() (index uint64, seen time.Time) {
	last, _ := l.Last()
	index, seen = last.Index, last.Time
	for _, e := range l.Ends {
		index, seen = max(index, e.Index), later(seen, e.Time)
	}
	return index, seen
}

// timeBefore returns the time at which the last segment up to an index ends, zero if there is none.
func (l *Timeline) timeBefore(index uint64) time.Time {
	i, found := slices.BinarySearchFunc(l.Segments, index, func(s Segment, index uint64) int {
		return cmp.Compare(s.Index, index)
	})
	switch {
	case found:
		return l.Segments[i].Time
	case i > 0:
		return l.Segments[i-1].Time
	}
	return time.Time{}
}

// positionOf returns the position of a full snapshot. If its name has an earlier time than the
// entries before it, the result has the time of these entries. Such a name comes from a wrong
// clock, or from another timeline.
func (l *Timeline) positionOf(f Full) Position {
	at := f.Position
	at.Time = later(at.Time, l.timeBefore(f.Index))
	return at
}

// Ranges returns the parts of the timeline in which every state can be restored, oldest first. Each
// begins with a full snapshot and ends where the next segment is missing.
func (l *Timeline) Ranges() []Range {
	var all []Range
	segments := newFollower(l.Segments, 0)
	for _, f := range l.Fulls {
		if n := len(all); n > 0 && f.Index <= all[n-1].To.Index {
			continue // the full snapshot is within the last range
		}

		at := l.positionOf(f)
		r := Range{From: at, To: at}
		for {
			s, found := segments.next(r.To)
			if !found {
				break
			}
			r.To = r.To.Extend(s.Position)
		}
		all = append(all, r)
	}
	return all
}

// Gaps returns the parts of the timeline that cannot be restored: those between its Ranges, and
// any part after the last range. From is the last restorable state before a gap, and To the first
// one after it. To is zero if the gap reaches the end of the timeline. A timeline with entries but
// without a full snapshot is a single gap, in which From is zero too.
func (l *Timeline) Gaps() []Range {
	var gaps []Range
	var previousEnd Position
	for i, r := range l.Ranges() {
		if i > 0 { // the part before the first range does not count as a gap
			gaps = append(gaps, Range{From: previousEnd, To: r.From})
		}
		previousEnd = r.To
	}

	// Another gap follows the last range if the timeline is known to have had later entries.
	if last, _ := l.lastKnown(); last > previousEnd.Index {
		gaps = append(gaps, Range{From: previousEnd})
	}
	return gaps
}

// follower finds the segments that continue a replay from a position, without a gap. Segments can
// overlap, because two members may write at the same time.
type follower struct{ rest []Segment } // in the order of their first entries

// newFollower returns a follower for positions from an index on. segments must be in the order of
// their last entries.
func newFollower(segments []Segment, from uint64) *follower {
	begin, _ := slices.BinarySearchFunc(segments, from, func(s Segment, index uint64) int {
		return cmp.Compare(s.Index, index)
	})
	rest := slices.Clone(segments[begin:])
	slices.SortStableFunc(rest, func(a, b Segment) int { return cmp.Compare(a.First, b.First) })
	return &follower{rest}
}

// next returns, of the segments that continue a position without a gap, the one that ends last.
// From call to call, positions must not decrease.
func (f *follower) next(from Position) (farthest Segment, found bool) {
	for len(f.rest) > 0 && f.rest[0].First <= from.Index+1 {
		// Terms never decrease in a raft log. A segment with a lower term is from another log: that
		// of a copied cluster.
		if s := f.rest[0]; s.Index > max(from.Index, farthest.Index) && s.Term >= from.Term {
			farthest, found = s, true
		}
		f.rest = f.rest[1:]
	}
	return farthest, found
}

// errEnough is returned by the callback of a listing to end it early.
var errEnough = errors.New("the listing has what is needed")

// ReadEnds returns a partial catalog, from which the caller learns how an archive has grown without
// listing all of it. lastSeen has the names of the newest segments that the caller has seen, in
// ascending order. There must be at least one, and at most one of each timeline. The timeline of
// lastSeen[0] is called the first timeline here. The result has:
//   - of each timeline in lastSeen, the given segment and the later ones
//   - all other timelines that began after the first timeline
//   - of the first timeline, the full snapshots from full on, or all of them if full is nil or
//     belongs to another timeline
//   - if audit is set, all segments of the first timeline since its newest full snapshot, so that
//     the caller can see whether a segment is missing
//
// Long runs of segments that the caller has not seen are folded, as in an outline after ReadGaps.
func ReadEnds(ctx context.Context, t Target, full *Full, lastSeen []string, audit bool) (*Catalog, error) {
	c := &Catalog{}
	firstDir := timelineDir(lastSeen[0])

	// List the full snapshots of the first timeline before its segments. If audit is set, the
	// newest full snapshot decides where the listing of the segments begins.
	fullsAfter := "" // list all of them, unless full belongs to the first timeline
	if full != nil && timelineDir(full.Name()) == firstDir {
		fullsAfter = nameBefore(full.Name())
	}
	if err := t.List(ctx, firstDir+fullDir+"/", fullsAfter, func(o Object) error {
		c.add(o)
		return nil
	}); err != nil {
		return nil, err
	}

	// List the archive from lastSeen[0] to its end. On reaching the timeline of lastSeen[i+1], stop
	// and begin a new listing at that segment, to skip the objects before it.
	for i, segment := range lastSeen {
		after := nameBefore(segment)
		if i == 0 && audit {
			// Begin at the newest full snapshot instead, if that is earlier.
			after = min(after, c.nameSinceFull(firstDir))
		}
		isLastListing := i == len(lastSeen)-1
		unseen := 0
		err := t.List(ctx, timelinesDir, after, func(o Object) error {
			if !isLastListing && o.Name >= timelineDir(lastSeen[i+1]) {
				return errEnough
			}
			if c.addSegment(o) && o.Name > segment {
				unseen++
				if l := c.Timelines[len(c.Timelines)-1]; unseen > headSegments {
					l.Segments = l.foldEnd(l.Segments)
				}
			}
			return nil
		})
		if err := ignoreEnd(err); err != nil {
			return nil, err
		}
	}

	c.dropEmptyTimelines()
	return c, nil
}

// nameSinceFull returns a name after which a listing has all segments that end at the newest full
// snapshot or later. c has only the full snapshots of the timeline in the directory dir.
func (c *Catalog) nameSinceFull(dir string) string {
	if len(c.Timelines) == 0 {
		return dir + segmentDir + "/" // there is no full snapshot
	}
	fulls := c.Timelines[0].Fulls
	return nameBeforeSegments(c.Timelines[0].ID, fulls[len(fulls)-1].Index)
}

// ReadCluster returns the ID of the cluster to which the timeline with the given ID belongs. It
// takes the ID from the name of the timeline's [Origin] object. If there is no valid origin, it
// returns that ID. It returns "" if the archive does not have the timeline.
func ReadCluster(ctx context.Context, t Target, timeline string) (id string, err error) {
	// Look for an origin first. Without one, any other object proves that the timeline exists.
	originPrefix := timelineDir(timeline) + originDir + "/"
	name, err := readFirstName(ctx, t, originPrefix)
	if err == nil && name == "" {
		name, err = readFirstName(ctx, t, timelineDir(timeline))
	}
	if err != nil || name == "" {
		return "", err
	}

	// name may belong to any kind of object. parseOrigin accepts only an origin.
	if origin, ok := parseOrigin(timeline, strings.TrimPrefix(name, originPrefix)); ok {
		return origin.Cluster, nil
	}
	return timeline, nil
}

// readFirstName returns the name of the first object with a prefix, "" if there is none.
func readFirstName(ctx context.Context, t Target, prefix string) (string, error) {
	var name string
	err := t.List(ctx, prefix, "", func(o Object) error {
		name = o.Name
		return errEnough
	})
	if err := ignoreEnd(err); err != nil {
		return "", err
	}
	return name, nil
}

// HasTimeline reports whether a target has a timeline of any cluster.
func HasTimeline(ctx context.Context, t Target) (found bool, err error) {
	err = t.List(ctx, timelinesDir, "", func(o Object) error {
		id, _, _ := strings.Cut(strings.TrimPrefix(o.Name, timelinesDir), "/")
		if _, found = parseTimelineID(id); found {
			return errEnough
		}
		return nil // a stray file
	})
	return found, ignoreEnd(err)
}

// ignoreEnd returns the error of a listing, nil if it was ended early on purpose.
func ignoreEnd(err error) error {
	if errors.Is(err, errEnough) {
		return nil
	}
	return err
}

// timelineDir returns the directory of a timeline, with which the names of all its objects begin.
// name is its ID or the name of one of its objects.
func timelineDir(name string) string {
	id, _, _ := strings.Cut(strings.TrimPrefix(name, timelinesDir), "/")
	return timelinesDir + id + "/"
}

// nameBefore returns a value for the argument after of Target.List. The listing then begins with
// the object name itself, or shortly before it.
func nameBefore(name string) string { return name[:len(name)-1] }
