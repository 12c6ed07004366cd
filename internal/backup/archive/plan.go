package archive

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/when"
)

// Plan says what to read to restore a state: the full snapshot, and then the entries of the
// segments up to Until. Segments may overlap, and the first one may begin before the snapshot. The
// replay skips entries whose effect it already has.
type Plan struct {
	Cluster  *Cluster
	Timeline string
	Full     Full

	// IsOwn says that the names of other objects prove that the full snapshot belongs to this
	// timeline. Snapshots of early versions do not contain their name.
	IsOwn bool

	doubt doubt // of the full snapshot

	// Avoided is the index of a newer full snapshot that is suspect, 0 if there is none.
	Avoided uint64

	Segments []Segment
	Checks   []Check // checksums to compare the data with during the replay
	Until    Until

	// End is the last change that the plan restores, if the wanted state may have later changes
	// that cannot be restored. So it is also set if Choice.AllowMissing has led to an earlier state
	// than the wanted one. Otherwise it is zero.
	End Position
}

// IsSuspect reports whether the full snapshot may have wrong data, see Suspicion. A plan has such a
// snapshot only if no better one leads to the state.
func (p *Plan) IsSuspect() bool { return p.doubt != noDoubt }

// IsLessTrusted reports whether the full snapshot is more likely wrong than that of another plan.
func (p *Plan) IsLessTrusted(other *Plan) bool { return p.doubt > other.doubt }

// Until says where a replay ends: after the entry Index, before the first entry with a higher
// revision than Revision, or before the first entry after Time. At most one of them is set. The
// zero value is the end of the last segment.
type Until struct {
	Index    uint64
	Revision int64
	Time     time.Time

	// After and Before are set together with Time if clocks contradicted each other. The replay
	// then includes the entry After and all before it, and excludes all entries behind Before. Time
	// decides only between the two.
	After, Before uint64
}

// silence is how long after the last archived change a time still means the state after that
// change. Segments are uploaded every few seconds, so after a longer time without any, changes may
// be missing.
const silence = time.Minute

// compare returns -1 if a position is before the end of the replay, 0 if it is at the end, and 1 if
// it is after it.
func (u Until) compare(p Position) int {
	switch {
	case u.isNewest(), u.After != 0 && p.Index <= u.After:
		return -1
	case u.Before != 0 && p.Index > u.Before:
		return 1
	}
	return u.comparePositions(p, Position{Index: u.Index, Revision: u.Revision, Time: u.Time})
}

// IsBefore reports whether the replay ends before a position.
func (u Until) IsBefore(p Position) bool { return u.compare(p) > 0 }

// isAfter reports whether the replay ends after a position.
func (u Until) isAfter(p Position) bool { return u.compare(p) < 0 }

// isNewest reports whether u asks for the newest state.
func (u Until) isNewest() bool { return u == Until{} }

// comparePositions compares two positions by the field that is set in u: the index, the revision or
// the time.
func (u Until) comparePositions(a, b Position) int {
	switch {
	case u.Index != 0:
		return cmp.Compare(a.Index, b.Index)
	case u.Revision != 0:
		return cmp.Compare(a.Revision, b.Revision)
	}
	return a.Time.Compare(b.Time)
}

// span is a part of a timeline in which every state can be restored.
type span struct {
	*Timeline
	Range
	unchangedUntil time.Time // the state at the end of the range is known to have been the newest one until then
	isCut          bool      // objects that followed the range are missing

	// endsAtJump is true if cutAtJumps has shortened the range. To.Index may then be too low.
	endsAtJump bool

	// next is the timeline with whose first segments joinSpans has extended the range, nil if there
	// is none.
	next *Timeline
}

// listSpans returns the spans of timelines, in the order of the timelines.
func listSpans(timelines []*Timeline) (spans []span) {
	for _, l := range timelines {
		ranges := l.Ranges()
		last, _ := l.lastKnown()
		for i, r := range ranges {
			// Objects are missing after the range if the timeline continues beyond it.
			isCut := i+1 < len(ranges) || last > r.To.Index
			s := span{Timeline: l, Range: r, unchangedUntil: r.To.Time, isCut: isCut}

			// An End records the last entry of the timeline at some time. If that entry is not
			// beyond the range, the range's last state was still the newest at that time.
			for _, e := range l.Ends {
				if e.Index <= r.To.Index && e.Time.After(s.unchangedUntil) {
					s.unchangedUntil = e.Time
				}
			}
			spans = append(spans, s)
		}
	}
	return spans
}

// finding is the result of the search for a wanted state in one cluster.
type finding struct {
	*Cluster
	timelines      []*Timeline // the timelines in which the state is looked for
	otherTimelines []*Timeline // the other timelines of the cluster, if Choice.Current is set
	spans          []span      // the spans of timelines
	fitting        []span      // the spans that have or probably have the state, at most one per timeline
	before         *span       // the last span that ends before the state, nil if there is none
	lastRan        time.Time   // the last time at which the cluster is known to have run
}

// abandonedAfter decides between clusters that may have a state. A cluster that has written nothing
// for this long before the wanted time is no candidate, if there are several. Running clusters
// write at least every few minutes, even without changes. It does not apply to abandoned timelines
// within a cluster (finding.addAbandoned).
const abandonedAfter = 30 * 24 * time.Hour

// Plan finds what to read to restore the state that w names. choice limits the clusters and
// timelines that are searched.
//
// Several states can have the same revision, because only changes of keys raise it. A revision
// means the last of these states. A time means the last revision at or before this time.
//
// The error is an [AmbiguousError] if several clusters or timelines have the state, or if a time
// may mean several states because clocks contradicted each other. It is a [MissingError] if no
// timeline has the state, unless choice.AllowMissing lets an earlier state stand in.
func (c *Catalog) Plan(w when.When, choice Choice) (*Plan, error) {
	until := Until{Revision: w.Revision, Time: w.Time}
	if w.Point != "" {
		// A point ID names both the timeline and the entry.
		p, err := ParsePointID(w.Point)
		if err != nil {
			return nil, err
		}
		if choice.Timeline != "" && choice.Timeline != p.Timeline {
			return nil, fmt.Errorf("the point %s is not in the timeline %s", w.Point, choice.Timeline)
		}
		until = Until{Index: p.Index}
		choice.Timeline = p.Timeline
		choice.Current = "" // Current would take precedence over Timeline
	}

	hasDisputedTimes := func(l *Timeline) bool { return slices.ContainsFunc(l.Clocks, ClockNote.IsDisputed) }
	if slices.ContainsFunc(c.Timelines, hasDisputedTimes) {
		return c.planByClocks(until, choice, w)
	}
	return c.plan(until, choice, w)
}

// plan finds the one span that has the wanted state, and returns the objects that restore it.
// Unlike planByClocks, it trusts the times in the archive. If the state cannot be restored and
// choice.AllowMissing is set, it plans for the last restorable state before it. w is the user's
// request, which errors quote.
func (c *Catalog) plan(until Until, choice Choice, w when.When) (*Plan, error) {
	findings, err := c.find(until, choice)
	if err != nil {
		return nil, err
	}

	possible := selectPossible(findings, until)
	if len(possible) == 0 {
		return nil, explainMissing(findings, until, w)
	}
	// The user must choose if several clusters, or several timelines of one, may have the state.
	if len(possible) > 1 || len(possible[0].fitting) > 1 {
		return nil, newAmbiguousError(possible, until, w)
	}

	f := possible[0]
	if len(f.spans) == 0 {
		return nil, c.explainNothing("") // the cluster has no full snapshot
	}

	// At most one span has the state. nearest is that span, or else the last one before the state.
	nearest := f.before
	if len(f.fitting) == 1 {
		nearest = &f.fitting[0]
	}
	if nearest != nil && (len(f.fitting) == 1 || choice.AllowMissing) {
		if err := c.refuseAbandoned(&f, *nearest, until, choice); err != nil {
			return nil, err
		}
	}

	if len(f.fitting) == 1 {
		// A search for the newest state selects the last span even if it is cut. The newest state
		// is then in the missing objects that followed the span.
		isNewestLost := until.isNewest() && nearest.isCut
		if !isNewestLost {
			return f.plan(nearest, until)
		}
	}

	// The wanted state cannot be restored. If the user allows it, plan for the last state before.
	if choice.AllowMissing && nearest != nil {
		end := Until{Index: nearest.To.Index}
		if nearest.endsAtJump || until.Revision != 0 && nearest.endsInUnknownRevision() {
			end = until // the last entries may pass the wanted revision
		}
		p, err := f.plan(nearest, end)
		if err == nil {
			p.End = nearest.To
		}
		return p, err
	}
	return nil, explainMissing(possible, until, w)
}

// find looks for a state in the timelines that choice permits, and returns one finding for each
// cluster that has such a timeline. It returns an error if none of them has a full snapshot.
func (c *Catalog) find(until Until, choice Choice) ([]finding, error) {
	chosen, err := c.selectTimelines(choice, until.Time)
	if err != nil {
		return nil, err
	}

	var findings []finding
	hasFull := false
	for _, f := range chosen {
		if len(f.timelines) == 0 {
			continue // the chosen timeline is not in this cluster
		}

		f.spans = listSpans(f.timelines)
		if len(f.spans) > 0 {
			hasFull = true // each span begins with a full snapshot

			// If timeline B continues A, the segments before B's first full snapshot can be
			// replayed only on top of A. So add them to A's last span. A search by time must not do
			// this, because a wrong clock can make the times of A and B overlap.
			if until.Revision != 0 || until.Index != 0 {
				f.joinSpans()
			}
			if err := f.cutAtJumps(until); err != nil {
				return nil, err
			}
			f.selectSpans(until)
		}

		// With choice.Current, all of f.timelines belong to the history of the running cluster,
		// oldest first. So the user need not choose if several of them have the state: the newest
		// wins.
		if n := len(f.fitting); n > 1 && choice.Current != "" {
			f.fitting = f.fitting[n-1:]
		}

		f.addAbandoned(until)
		if err := f.requireUnfolded(until); err != nil {
			return nil, err
		}

		// Record when the cluster last ran, so that selectPossible can ignore a long dead one.
		for _, l := range f.timelines {
			_, seen := l.lastKnown()
			f.lastRan = later(f.lastRan, seen)
		}
		findings = append(findings, f)
	}

	if hasFull {
		return findings, nil
	}
	return nil, c.explainNothing(cmp.Or(choice.Current, choice.Timeline))
}

// explainNothing returns the error for a search that has found no full snapshot to restore from.
// timeline is the ID of the timeline that was searched, or empty if whole clusters were searched.
func (c *Catalog) explainNothing(timeline string) error {
	if len(c.Timelines) == 0 {
		return errors.New("there is no archive here; check the address")
	}

	var names []string
	for _, l := range c.Timelines {
		if len(l.Ranges()) > 0 {
			names = append(names, l.ID)
		}
	}

	if len(names) == 0 {
		return errors.New(
			"the archive has no full snapshot, or none that can be read, so nothing can be restored from it")
	}
	if timeline == "" {
		return errors.New("the archive has no full snapshot of this cluster, or none that can be read")
	}
	return fmt.Errorf("the archive has no restorable timeline %s; it has %s", timeline, strings.Join(names, ", "))
}

// selectPossible returns the clusters that the user can mean. A cluster qualifies if one of its
// spans has the wanted state, or if the cluster may have had that state although the archive lacks
// it. If several qualify, those that had stopped long before the wanted time are left out, even if
// none remains.
func selectPossible(all []finding, until Until) []finding {
	var possible []finding
	for _, f := range all {
		// Rule out a cluster that began after the wanted time, or has not reached the wanted
		// revision. A single cluster stays even if it lacks the revision, because
		// Choice.AllowMissing may then restore its last state instead.
		beganTooLate := !until.Time.IsZero() && f.findBeginning().After(until.Time)
		lacksRevision := until.Revision != 0 && len(all) > 1 && until.isAfter(f.highest())
		mayHaveHadState := !beganTooLate && !lacksRevision
		if len(f.fitting) > 0 || mayHaveHadState {
			possible = append(possible, f)
		}
	}

	// Among several clusters, drop those that had stopped long before the wanted time. A search by
	// revision or index has no such time.
	wantedTime := findWantedTime(all, until)
	if len(possible) > 1 && !wantedTime.IsZero() {
		hadStoppedLongBefore := func(f finding) bool { return wantedTime.Sub(f.lastRan) > abandonedAfter }
		possible = slices.DeleteFunc(possible, hadStoppedLongBefore)
	}
	return possible
}

// findBeginning returns when the cluster began. The cluster's ID is that of its first timeline, and
// contains this time. If the archive still has that timeline, its start is more exact.
func (c *Cluster) findBeginning() time.Time {
	if first := c.Timelines[0]; first.ID == c.ID {
		return first.start()
	}
	began, _ := parseTimelineID(c.ID)
	return began
}

// findWantedTime returns the time of the wanted state, zero if the state is given by a revision or
// an index. For the newest state, it is the last time at which any of the clusters has run.
func findWantedTime(all []finding, until Until) time.Time {
	if !until.isNewest() {
		return until.Time
	}
	var at time.Time
	for _, f := range all {
		at = later(at, f.lastRan)
	}
	return at
}

// highest returns a position with the highest revision in the names of objects.
func (f *finding) highest() (p Position) {
	for _, l := range f.timelines {
		last, _ := l.Last()
		p.Revision = max(p.Revision, last.Revision)
	}
	return p
}

// selectSpans sets f.fitting to the spans that have the wanted state, and f.before to the last span
// that ends before it. If no span has the wanted time, f.fitting gets the spans that probably have
// it: they end shortly before that time and are not cut. A search for the newest state sets only
// f.fitting.
func (f *finding) selectSpans(until Until) {
	if until.isNewest() {
		f.selectLatest()
		return
	}

	// Both maps have at most one span of each timeline. The spans in certain have the state. Those
	// in probable end shortly before the wanted time, and no object after them is known to be
	// missing.
	certain, probable := map[*Timeline]span{}, map[*Timeline]span{}
	isByTime := !until.Time.IsZero()
	for i, s := range f.spans {
		if until.IsBefore(s.From) {
			continue // the span begins after the state
		}

		// The last state of a span is also the state at any later time up to unchangedUntil.
		reachesState := !until.isAfter(s.To)
		wasStillCurrent := isByTime && !until.Time.After(s.unchangedUntil)
		if reachesState || wasStillCurrent {
			// If two spans of a timeline have the wanted revision, the later one overwrites the
			// earlier, because a revision means the last state that has it.
			certain[s.Timeline] = s
			continue
		}

		// The span ends before the state.
		if f.before == nil || until.comparePositions(s.To, f.before.To) >= 0 {
			f.before = &f.spans[i]
		}
		endsShortlyBefore := isByTime && until.Time.Sub(s.unchangedUntil) <= silence
		if endsShortlyBefore && !s.isCut {
			probable[s.Timeline] = s
		}
	}

	selected := certain
	if len(certain) == 0 {
		// Fall back on the probable spans. If timeline B among them began with the data of A, for
		// example by a restore, drop A, unless A was still written after B had begun.
		selected = withoutReplaced(probable)
	}

	// Copy the selected spans to f.fitting, in the order of f.spans. Leave out timeline A if its
	// raft log goes on in timeline B, and B is selected too or had begun by the wanted time.
	for _, s := range f.spans {
		if selected[s.Timeline] == s && !f.isReplaced(s.Timeline, until, selected) {
			f.fitting = append(f.fitting, s)
		}
	}
}

// withoutReplaced returns a copy of spans without the timelines that another timeline in spans has
// replaced, as it does after a restore.
func withoutReplaced(spans map[*Timeline]span) map[*Timeline]span {
	kept := maps.Clone(spans)
	for next := range spans {
		maps.DeleteFunc(kept, func(l *Timeline, _ span) bool { return next.branchesOff(l) && !l.wentOnBeside(next) })
	}
	return kept
}

// addAbandoned makes a search by time ambiguous if only an abandoned timeline covers that time. A
// timeline is abandoned if it has not led to the running cluster. These timelines are in
// f.otherTimelines, which is empty without Choice.Current.
//
// For example, a wrong restore from timeline A begins B, and a second restore from A begins C,
// which runs now. For a time at which B ran, the user may mean the state that clients saw in B, or
// the last state of A. So f.fitting gets both spans.
func (f *finding) addAbandoned(until Until) {
	// own is the span in the running cluster's history that fits, or else the last one before the
	// state (A in the example). Without such a span, the state stays missing: an abandoned timeline
	// is offered only as an alternative to own.
	own := f.before
	if len(f.fitting) > 0 {
		own = &f.fitting[0]
	}
	if until.Time.IsZero() || own == nil {
		return
	}

	// Other timelines do not matter if own reaches the wanted time, or if its last state is known
	// to have lasted until then. Even a fitting span may end shortly before that time.
	reachesTime := !until.isAfter(own.To)
	lastedUntilTime := !until.Time.After(own.unchangedUntil)
	if reachesTime || lastedUntilTime {
		return
	}

	// If an abandoned timeline (B) has the state, the user has to choose between it and own.
	other := finding{Cluster: f.Cluster, timelines: f.otherTimelines, spans: listSpans(f.otherTimelines)}
	other.selectSpans(until)
	if len(other.fitting) > 0 {
		f.fitting = append([]span{*own}, other.fitting...)
	}
}

// isReplaced reports whether the raft log of l goes on in another timeline that takes precedence:
// one that has a span in fitting, or had begun by the wanted time. l is not replaced if it has
// entries of its own after the branch. fitting has the spans with the wanted state.
func (f *finding) isReplaced(l *Timeline, until Until, fitting map[*Timeline]span) bool {
	return slices.ContainsFunc(f.timelines, func(next *Timeline) bool {
		_, fits := fitting[next]
		return next.continues(l) && !l.wentOnBeside(next) &&
			(fits || !until.Time.IsZero() && !next.start().After(until.Time))
	})
}

// selectLatest sets f.fitting to the last span of the newest timeline, and to those of other
// timelines that were still written after it had begun.
func (f *finding) selectLatest() {
	last := f.spans[len(f.spans)-1]
	// A newer timeline has no span if it lacks a full snapshot.
	hasNewerTimeline := last.Timeline != f.timelines[len(f.timelines)-1]
	last.isCut = last.isCut || hasNewerTimeline

	for i, s := range f.spans[:len(f.spans)-1] {
		if f.spans[i+1].Timeline != s.Timeline && s.wentOnBeside(last.Timeline) && s.findNext(f.timelines) == nil {
			f.fitting = append(f.fitting, s)
		}
	}
	f.fitting = append(f.fitting, last)
}

// plan returns the objects to read for a state in a span: a full snapshot that is not after the
// state, and the segments from there. It fails only in an outline, with a foldError.
func (f *finding) plan(s *span, until Until) (*Plan, error) {
	p := &Plan{Cluster: f.Cluster, Timeline: s.ID, Until: until}

	// p.End tells the caller that the archive may lack the last changes of the wanted state.
	if s.mayLackChanges(until) {
		p.End = s.To
	}

	p.Full, p.Avoided = s.selectFull(until)
	p.doubt = s.findDoubt(p.Full.Member, p.Full.Index)
	p.IsOwn = s.isOwnFull(p.Full)

	var lastIndex uint64
	p.Segments, lastIndex = s.followSegments(p.Full.Position, until)
	if err := s.requireUnfolded(p); err != nil {
		return nil, err
	}

	// Take the checksums of the entries from the snapshot to the end of the segments.
	for _, check := range s.Checks {
		isLessTrusted := s.findDoubt(check.Member, check.Index) > p.doubt
		if p.Full.Index <= check.Index && check.Index <= lastIndex && !isLessTrusted {
			p.Checks = append(p.Checks, check)
		}
	}
	return p, nil
}

// endsInUnknownRevision reports whether s.To.Revision may be only a lower bound.
func (s *span) endsInUnknownRevision() bool {
	return slices.ContainsFunc(slices.Concat(s.Segments, s.next.beginning()), func(segment Segment) bool {
		return segment.Index == s.To.Index && segment.Revision == 0
	})
}

// mayLackChanges reports whether entries after the span may belong to the wanted state. They can
// have an earlier time than the wanted one, or the same revision. Only an index names the last
// entry exactly.
func (s *span) mayLackChanges(until Until) bool {
	isAfterKnownEnd := until.Time.After(s.unchangedUntil)
	isByIndex := until.Index != 0
	isAtCut := s.isCut && !isByIndex && until.compare(s.To) == 0
	return isAfterKnownEnd || isAtCut
}

// selectFull returns the last full snapshot of the span that is not after the wanted state. If an
// earlier one is less doubtful, it returns that one, and the index of the last.
func (s *span) selectFull(until Until) (selected Full, avoided uint64) {
	selected, last := s.selectTrusted(func(full Full) bool {
		isInSpan := s.From.Index <= full.Index && full.Index <= s.To.Index
		return isInSpan && !until.IsBefore(s.positionOf(full))
	})
	if last == selected.Index {
		return selected, 0
	}
	return selected, last
}

// isOwnFull reports whether a full snapshot is known to belong to the timeline, and was not copied
// here from another one. The timeline's first snapshot is trusted in any case. A later one is
// trusted if a segment ends with the same entry.
func (l *Timeline) isOwnFull(full Full) bool {
	hasNoChecksum := full.Checksum == 0 // the same index is then enough
	return full == l.Fulls[0] || slices.ContainsFunc(l.Segments, func(segment Segment) bool {
		return segment.Index == full.Index && (hasNoChecksum || segment.Checksum == full.Checksum)
	})
}

// followSegments returns the segments that a replay needs to get from a position to the wanted
// state, and the last index that they reach. The last segment may pass the state, and the replay
// then stops inside it.
func (s *span) followSegments(from Position, until Until) (needed []Segment, lastIndex uint64) {
	// If joinSpans has extended the span, its last segments are the first ones of the timeline
	// s.next. Otherwise s.next is nil, and adds no segments.
	segments := newFollower(slices.Concat(s.Segments, s.next.beginning()), from.Index)

	// An index names one entry, so the loop stops as soon as a segment reaches it. Several entries
	// can share a revision or a time, and the last of them is wanted. So in those searches the loop
	// continues until a segment passes the state, or until no segment follows.
	isByIndex := until.Index != 0
	at := from
	for !isByIndex || at.Index < until.Index {
		next, found := segments.next(at)
		if !found {
			break
		}
		needed = append(needed, next)
		at = at.Extend(next.Position)
		if until.IsBefore(at) {
			break
		}
	}
	return needed, at.Index
}

// lastBefore returns the last position before a state that the names of objects tell, or zero if
// the span begins after the state.
func (s *span) lastBefore(until Until) Position {
	at := s.From
	if until.IsBefore(at) {
		return Position{}
	}
	for _, segment := range s.Segments {
		if segment.Index > at.Index && segment.Index <= s.To.Index && until.compare(segment.Position) <= 0 {
			at = at.Extend(segment.Position)
		}
	}
	return at
}
