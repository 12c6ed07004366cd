package archive

import (
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/when"
)

// AmbiguousError says that several histories have the wanted state, or that a time may mean several
// states of one history.
type AmbiguousError struct {
	Candidates []Candidate // oldest first, and clusters one after the other
	text       string
}

func (e *AmbiguousError) Error() string { return e.text }

// Candidate is one of the states that the user may mean.
type Candidate struct {
	// Choice selects the state if several histories have one.
	Choice Choice

	// Clock and Plan are set if clocks contradicted each other. Clock says by which clock the time
	// means this state, as in "the clock that was most ahead". Plan leads to the state. The user
	// selects it by its point ID, because no Choice can.
	Clock string
	Plan  *Plan

	Cluster  *Cluster
	Timeline string

	// Last is the last change up to the state. It comes from the names of objects, so it may be
	// some seconds too early. It is zero if the archive does not go back that far.
	Last Position
}

// MissingError says that the wanted state cannot be restored.
type MissingError struct {
	// Reachable is the last earlier state that can be restored, zero if there is none.
	// Choice.AllowMissing makes a plan for it.
	Reachable Position

	// Next is the first later state that can be restored, zero if there is none.
	Next Position
	text string
}

func (e *MissingError) Error() string { return e.text }

// newAmbiguousError returns the error for a request that fits several clusters or timelines. Its
// text lists them, each with the flag that selects it. found has the clusters that the user may
// mean. w is the request as the user gave it, and until is the same request as the end of a replay.
func newAmbiguousError(found []finding, until Until, w when.When) *AmbiguousError {
	e := &AmbiguousError{}
	var b strings.Builder
	if len(found) > 1 {
		fmt.Fprintf(&b, "%s may refer to several clusters; choose one:", w)
	} else {
		fmt.Fprintf(&b, "%s is in several timelines; choose one (the last is the newest):", w)
	}

	for _, f := range found {
		spans := f.spansToOffer()
		for _, s := range spans {
			// Among several clusters, --cluster is enough to select a cluster with only one span.
			// In all other cases the user must name the timeline.
			choice, flag := Choice{Timeline: s.ID}, "--line="+s.ID
			if len(found) > 1 && len(spans) == 1 {
				choice, flag = Choice{Cluster: f.ID}, "--cluster="+f.ID
			}
			if f.Label != "" {
				flag += fmt.Sprintf("  (%s)", f.Label)
			}
			fmt.Fprintf(&b, "\n  %s  from %s to %s", flag, describeTime(s.From.Time, w), describeTime(s.To.Time, w))
			e.Candidates = append(e.Candidates,
				Candidate{Choice: choice, Cluster: f.Cluster, Timeline: s.ID, Last: s.lastBefore(until)})
		}
	}

	e.text = b.String()
	return e
}

// newTestClusterError returns the error for a state in the span s, if its cluster may only be a copy
// of the one that wrote an earlier timeline.
func newTestClusterError(c *Cluster, earlier *Timeline, s span, reason string) *AmbiguousError {
	last, _ := earlier.Last()
	last.Revision = earlier.HighestRevision()
	return &AmbiguousError{
		Candidates: []Candidate{
			{Choice: Choice{Timeline: earlier.ID}, Cluster: c, Timeline: earlier.ID, Last: last},
			{Choice: Choice{Timeline: s.ID}, Cluster: c, Timeline: s.ID, Last: s.To},
		},
		text: fmt.Sprintf("%s, and the newer timeline may be that of a test cluster; choose one:"+
			"\n  --line=%s  (the earlier timeline)\n  --line=%s  (the newer one)", reason, earlier.ID, s.ID),
	}
}

// spansToOffer returns the spans of this cluster among which the user can choose: those that have
// the wanted state. If there are none, it returns the last span before that state, or else the
// first span. Without any span it returns a placeholder, so that the user still sees the cluster.
func (f *finding) spansToOffer() []span {
	switch {
	case len(f.fitting) > 0:
		return f.fitting
	case f.before != nil:
		return []span{*f.before}
	case len(f.spans) > 0:
		return f.spans[:1]
	}

	// The cluster has no spans, because it has no full snapshot yet or has lost all of them. The
	// placeholder is the last archived position of its newest timeline. Catalog.find returns only
	// findings with at least one timeline, so f.timelines is not empty.
	newest := f.timelines[len(f.timelines)-1]
	last, _ := newest.Last()
	return []span{{Timeline: newest, Range: Range{From: last, To: last}}}
}

// explainMissing returns the error for a state that is in no restorable span. It names the nearest
// states that can be restored instead. found has at least one cluster. w is the user's request.
func explainMissing(found []finding, until Until, w when.When) *MissingError {
	e := &MissingError{}
	if until.isNewest() {
		// For the newest state, the caller passes exactly one cluster, and its last span as the
		// fitting one. Objects after that span are missing, so its end is the last restorable
		// state.
		e.Reachable = found[0].fitting[0].To
		e.text = fmt.Sprintf(
			"the newest state in the archive cannot be restored, because objects are missing; the last one before it is --at=%q",
			describePosition(e.Reachable, w))
		return e
	}

	// Reachable is the latest end of a span before the state, and Next the earliest beginning after
	// the state. Their index is 0 as long as no such span is found.
	for _, f := range found {
		for _, s := range f.spans {
			endsBefore := until.isAfter(s.To)
			if endsBefore && (e.Reachable.Index == 0 || until.comparePositions(s.To, e.Reachable) > 0) {
				e.Reachable = s.To
			}
			beginsAfter := until.IsBefore(s.From)
			if beginsAfter && (e.Next.Index == 0 || until.comparePositions(s.From, e.Next) < 0) {
				e.Next = s.From
			}
		}
	}

	hasEarlierState, hasLaterState := e.Reachable.Index != 0, e.Next.Index != 0
	switch {
	case !hasEarlierState:
		e.text = fmt.Sprintf("%s is before the first state in the archive; that is --at=%q", w,
			describePosition(e.Next, w))
	case !hasLaterState:
		e.text = fmt.Sprintf(
			"%s is after the last state in the archive, and changes in between may be missing; that state is --at=%q",
			w, describePosition(e.Reachable, w))
	default:
		e.text = fmt.Sprintf("%s is in a gap of the archive; the states around it are --at=%q and --at=%q",
			w, describePosition(e.Reachable, w), describePosition(e.Next, w))
	}
	return e
}

// describePosition returns a position as a time if the user asked for a time, otherwise as a
// revision.
func describePosition(p Position, w when.When) string {
	if w.Time.IsZero() {
		return when.When{Revision: p.Revision}.String()
	}
	return describeTime(p.Time, w)
}

// describeTime returns a time in the zone of w.
func describeTime(t time.Time, w when.When) string {
	return when.When{Time: t.In(w.Time.Location())}.String()
}

// planByClocks plans a restore from an archive in which the members' clocks contradicted each
// other. A time may then mean several states. So planByClocks plans twice: by the clock that was
// most ahead, and by the one that was most behind. If the archive has the state by one clock but
// not by the other, the other clock's plan leads to the nearest earlier state, if there is one.
//
// It returns a MissingError if the archive lacks the state by both clocks. Otherwise it returns the
// plan if both plans have the same timeline and the same Until, and an AmbiguousError if not.
func (c *Catalog) planByClocks(until Until, choice Choice, w when.When) (*Plan, error) {
	if until.Time.IsZero() {
		return c.plan(until, choice, w) // a revision or an index does not depend on clocks
	}

	ahead, err := c.planNearestBy(mostAhead, until, choice, w)
	if err != nil {
		return nil, err
	}
	behind, err := c.planNearestBy(mostBehind, until, choice, w)
	if err != nil {
		return nil, err
	}
	if ahead.missing != nil && behind.missing != nil {
		return nil, ahead.missing
	}

	// The time is not ambiguous if both clocks have a plan and the plans agree.
	bothHavePlans := ahead.plan != nil && behind.plan != nil
	if bothHavePlans && ahead.plan.Timeline == behind.plan.Timeline && ahead.plan.Until == behind.plan.Until {
		return behind.plan, nil
	}

	// The plans differ, or the time is before the archive by one of the two clocks.
	candidates := appendCandidate(nil, ahead.plan, "the clock that was most ahead")
	candidates = appendCandidate(candidates, behind.plan, "the clock that was most behind")
	return nil, &AmbiguousError{Candidates: candidates, text: c.explainClocks(candidates, w)}
}

// clockPlan is the result of planning for a time by one of the clocks that contradicted each other.
type clockPlan struct {
	// missing is a MissingError if the wanted state cannot be restored, and otherwise nil.
	missing error

	// plan leads to the wanted state, or to the nearest earlier one if the wanted state is missing.
	// It is nil if the archive has no earlier state either.
	plan *Plan
}

// planNearestBy is like planBy, but a missing state is no error. It then plans for the nearest
// earlier state, which the user can choose as an alternative to the state by the other clock.
func (c *Catalog) planNearestBy(clock chosenClock, until Until, choice Choice, w when.When) (clockPlan, error) {
	p, err := c.planBy(clock, until, choice, w)
	if !errors.As(err, new(*MissingError)) {
		return clockPlan{plan: p}, err
	}

	choice.AllowMissing = true
	nearest, nearestErr := c.planBy(clock, until, choice, w)
	if errors.As(nearestErr, new(*MissingError)) {
		return clockPlan{missing: err}, nil // by this clock, the archive began later
	}
	return clockPlan{missing: err, plan: nearest}, nearestErr
}

// appendCandidate appends a candidate for the plan of a clock, unless the plan is nil.
func appendCandidate(candidates []Candidate, p *Plan, clock string) []Candidate {
	if p == nil {
		return candidates
	}
	return append(candidates,
		Candidate{Clock: clock, Plan: p, Cluster: p.Cluster, Timeline: p.Timeline, Last: p.lastBefore()})
}

// planBy plans for a time by one of the clocks that contradicted each other. The first plan, with
// the times of this clock, finds the state. The second plan leads to the same state with the
// archived times, because the replay compares the time of each entry with the end.
func (c *Catalog) planBy(clock chosenClock, until Until, choice Choice, w when.When) (*Plan, error) {
	dated, err := c.datedBy(clock).plan(until, choice, w)
	if err != nil {
		return nil, err
	}
	archived := dated.archivedUntil(findTimeline(c.Timelines, dated.Timeline), clock)
	p, err := c.plan(archived, Choice{Timeline: dated.Timeline}, w)
	if err == nil {
		p.End = dated.End
	}
	return p, err
}

// archivedUntil converts p.Until for use in a replay. p was planned with the times that clock
// showed (see Catalog.datedBy), but a replay sees only the times stored in the archive. The result
// ends at the same entry as p.Until, and names it by a stored time or by an index. l is the
// timeline of the plan, with its stored times.
func (p *Plan) archivedUntil(l *Timeline, clock chosenClock) Until {
	if p.Until.Time.IsZero() {
		return p.Until // an index or a revision does not depend on clocks
	}

	// Find the first segment that ends after the wanted time. The replay ends inside that segment.
	// If there is none, the replay includes all segments, and so ends at their last index.
	lastIncluded := p.Full.Index // the last entry that the replay is known to include
	for _, s := range p.Segments {
		if p.Until.IsBefore(s.Position) {
			return l.limitEnd(p.Until.Time, clock, lastIncluded, s.Index)
		}
		lastIncluded = s.Index
	}
	return Until{Index: lastIncluded}
}

// limitEnd returns the end of a replay in archived times for the time at of a clock. By this clock,
// the end lies between the entries with the indexes after and before. The clock's offset may have
// changed between them, so limitEnd first finds the two clock notes that enclose the end.
func (l *Timeline) limitEnd(at time.Time, clock chosenClock, after, before uint64) Until {
	for _, n := range l.Clocks {
		if n.Index <= after || n.Index >= before {
			continue
		}
		if n.Time.Add(clock(n)).After(at) {
			before = n.Index
			break
		}
		after = n.Index
	}
	return Until{Time: at.Add(-l.aheadAt(before, clock)), After: after, Before: before}
}

// lastBefore returns the last position before the end of the plan, as far as the names of objects
// tell it.
func (p *Plan) lastBefore() Position {
	at := p.Full.Position
	for _, s := range p.Segments {
		if p.Until.IsBefore(s.Position) {
			break
		}
		at = at.Extend(s.Position)
	}
	return at
}

// explainClocks returns the text of the error for a time that may mean several states, because
// clocks contradicted each other. It lists the candidates.
func (c *Catalog) explainClocks(candidates []Candidate, w when.When) string {
	// Find the largest difference between the clocks at the end of any candidate.
	var difference time.Duration
	for _, candidate := range candidates {
		until, l := candidate.Plan.Until, findTimeline(c.Timelines, candidate.Timeline)

		// endIndex is the last entry that the plan can include. That is Before if the plan ends at
		// a time, and Index if it ends at an entry. The other field is 0.
		endIndex := max(until.Before, until.Index)
		if i := l.findClockNote(endIndex); i >= 0 {
			difference = max(difference, l.Clocks[i].Latest.Sub(l.Clocks[i].Earliest))
		}
	}

	var b strings.Builder
	what, choose := "may mean several states", "choose one"

	// A single candidate means that the time is before the archive's first state by one clock. The
	// candidate is the state by the other clock.
	if len(candidates) == 1 {
		what, choose = "may be before the first state in the archive", "by the other clock it is this one"
	}

	fmt.Fprintf(&b, "%s %s, because clocks differed by %v at that time, and no majority agreed; %s:", w, what,
		difference.Round(time.Second), choose)
	for _, candidate := range candidates {
		fmt.Fprintf(&b, "\n  --at=%q  if %s was right", when.When{Revision: candidate.Last.Revision}, candidate.Clock)
	}
	return b.String()
}
