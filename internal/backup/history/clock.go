package history

import (
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"
)

// A TimeIndex stores its samples on an axis that never jumps. The axis equals the wall clock, in
// Unix milliseconds, until that clock is set. A clockStep then records the new offset between them.
//
// After a step it is unknown which of the two clocks was right. So a time has several readings: one
// by the present clock, and one by each earlier clock that has shown this time. The time is in
// doubt unless all readings give the same revision.

// maxSteps bounds the steps that an index keeps. It forgets the samples before older ones.
const maxSteps = 64

// clockStep records that the wall clock was set.
type clockStep struct {
	at     int64 // on the axis
	offset int64 // the wall clock minus the axis, from at on

	// isEstimate is true if the clock was set back while the member was down. The length of the
	// downtime is then unknown, and the step may have been larger.
	isEstimate bool
}

// DoubtError says that a time has no certain revision, because the member's clock was set. It wraps
// ErrUnknown.
type DoubtError struct {
	// Candidates are the revisions by the different clocks, in ascending order.
	Candidates []int64

	step string // describes the last step
}

func (e *DoubtError) Error() string {
	texts := make([]string, len(e.Candidates))
	for i, revision := range e.Candidates {
		texts[i] = strconv.FormatInt(revision, 10)
	}
	return fmt.Sprintf("%v: its clock was %s, so the time may mean revision %s; give a revision instead",
		ErrUnknown, e.step, strings.Join(texts, " or "))
}

func (e *DoubtError) Unwrap() error { return ErrUnknown }

// offsetBefore returns the offset of the clock that steps[i] has replaced, or that of the present
// clock for i == len(steps). The caller holds mu, as for all methods in this file.
func (ti *TimeIndex) offsetBefore(i int) int64 {
	if i == 0 {
		return 0
	}
	return ti.steps[i-1].offset
}

// offset returns the present wall clock minus the axis.
func (ti *TimeIndex) offset() int64 { return ti.offsetBefore(len(ti.steps)) }

// wallTime converts a point of the axis by the present clock.
func (ti *TimeIndex) wallTime(at int64) time.Time { return time.UnixMilli(at + ti.offset()) }

// findStep returns the step that the clock has made since the last sample, if it has made one.
// drift is the value for notedDrift after that step.
func (ti *TimeIndex) findStep(now time.Time) (step clockStep, drift time.Duration, found bool) {
	step.offset, drift = ti.offset(), ti.notedDrift
	if ti.drift != nil {
		if d := ti.drift(now); (d - drift).Abs() >= maxStep {
			step.offset += (d - drift).Milliseconds()
			drift, found = d, true
		}
	}
	step.at = now.UnixMilli() - step.offset

	// Continue after a gap, which lookups and RevisionAged treat as unknown.
	if n := len(ti.spans); n > 0 && step.at <= ti.spans[n-1].to-maxStep.Milliseconds() {
		at := ti.spans[n-1].to + MaxGap.Milliseconds() + 1
		return clockStep{at: at, offset: now.UnixMilli() - at, isEstimate: true}, drift, true
	}
	return step, drift, found
}

// hasUnrecordedStep reports whether the clock was set since the last sample.
func (ti *TimeIndex) hasUnrecordedStep(now time.Time) bool {
	_, _, found := ti.findStep(now)
	return found
}

// recordStep records a step of the clock since the last sample, and reports whether there was one.
func (ti *TimeIndex) recordStep(now time.Time) bool {
	step, drift, found := ti.findStep(now)
	if !found {
		return false
	}
	ti.steps, ti.notedDrift = append(ti.steps, step), drift
	ti.lastSpanEnded = ti.lastSpanEnded || step.isEstimate

	if len(ti.steps) > maxSteps {
		// The second step becomes the first. No sample may be older than that one.
		ti.steps = slices.Delete(ti.steps, 0, 1)
		kept := slices.IndexFunc(ti.spans, func(s timeSpan) bool { return s.from >= ti.steps[0].at })
		if kept < 0 {
			kept = len(ti.spans)
		}
		ti.dropOldest(kept)
	}
	return true
}

// hasEstimateAfter reports whether the distance from a point of the axis to the present is inexact.
func (ti *TimeIndex) hasEstimateAfter(at int64) bool {
	return slices.ContainsFunc(ti.steps, func(s clockStep) bool { return s.isEstimate && s.at > at })
}

// earlierReadings returns the points of the axis at which earlier clocks showed the time that the
// present clock assigns to at. It omits points that are close to at, or before the first sample.
func (ti *TimeIndex) earlierReadings(at int64) (readings []int64) {
	if ti.length() == 0 {
		return nil
	}
	begin := ti.span(0).from
	for i, end := range ti.steps {
		own := at + ti.offset() - ti.offsetBefore(i)
		if begin <= own && own < end.at && !isClose(own, at) {
			readings = append(readings, own)
		}
		begin = max(begin, end.at)
	}
	return readings
}

// isTimeInDoubt reports whether the clock that ran at a point of the axis disagrees with the
// present one about the time of that point.
func (ti *TimeIndex) isTimeInDoubt(at int64) bool {
	next := slices.IndexFunc(ti.steps, func(s clockStep) bool { return s.at > at })
	return next >= 0 && (ti.hasEstimateAfter(at) || !isClose(ti.offsetBefore(next), ti.offset()))
}

func isClose(a, b int64) bool { return max(a-b, b-a) < maxStep.Milliseconds() }

// newDoubtError returns the error for a time with these readings. The index must have a step.
func (ti *TimeIndex) newDoubtError(revisions []int64, zone *time.Location) error {
	last := len(ti.steps) - 1
	by := time.Duration(ti.offset()-ti.offsetBefore(last)) * time.Millisecond
	how := "forward by"
	switch {
	case ti.steps[last].isEstimate:
		how, by = "back by at least", by+MaxGap // the gap on the axis is no part of the step
	case by < 0:
		how = "back by"
	}

	slices.Sort(revisions)
	return &DoubtError{
		Candidates: slices.Compact(revisions),
		step: fmt.Sprintf("set %s %v at %s", how, by.Abs().Round(time.Second),
			formatTime(ti.wallTime(ti.steps[last].at).In(zone))),
	}
}

// stepMark is added to the second number of a step's record, which makes it negative.
const stepMark = math.MinInt64 / 2

// encode appends the record of a step to out.
func (s clockStep) encode(out []byte) []byte {
	value := s.offset << 1
	if s.isEstimate {
		value |= 1
	}
	return encodeRecord(out, s.at, stepMark+value)
}

// decodeStep is the reverse of encode, for the two numbers of a record.
func decodeStep(at, marked int64) clockStep {
	value := marked - stepMark
	return clockStep{at: at, offset: value >> 1, isEstimate: value&1 != 0}
}
