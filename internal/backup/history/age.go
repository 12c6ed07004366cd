package history

import (
	"slices"
	"time"
)

// maxSummaries bounds the summaries. Each stands for at least nine hours of a full index, so they
// cover more than a year.
const maxSummaries = 1024

// summary replaces spans that the index has dropped, for RevisionAged.
type summary struct {
	revision int64 // of the first span
	observed int64 // the milliseconds that the spans have covered
}

// observedTime returns the milliseconds of a span, and of the pause after it unless samples are
// missing there. The caller holds mu.
func (ti *TimeIndex) observedTime(i int) int64 {
	end := ti.spans[i].to
	if i+1 < len(ti.spans) && ti.spans[i+1].from-end <= MaxGap.Milliseconds() {
		end = ti.spans[i+1].from
	}
	return end - ti.spans[i].from
}

// dropOldest replaces the first n spans by a summary. The caller holds mu.
func (ti *TimeIndex) dropOldest(n int) {
	if n == 0 {
		return
	}
	s := summary{revision: ti.spans[0].revision}
	for i := range n {
		s.observed += ti.observedTime(i)
	}
	ti.spans = slices.Delete(ti.spans, 0, n)

	ti.summaries = append(ti.summaries, s)
	if len(ti.summaries) > maxSummaries {
		ti.summaries = slices.Delete(ti.summaries, 0, 1)
	}
}

// RevisionAged returns the newest revision that is known to have been current at least age ago, or
// 0 if there is none. It counts only the time in which the member has taken samples. A downtime
// looks the same as a clock that was set forward.
func (ti *TimeIndex) RevisionAged(age time.Duration) int64 {
	ti.mu.Lock()
	defer ti.mu.Unlock()

	missing := age.Milliseconds()
	for i, s := range slices.Backward(ti.spans) {
		if missing -= ti.observedTime(i); missing < 0 {
			return s.revision
		}
	}
	for _, s := range slices.Backward(ti.summaries) {
		if missing -= s.observed; missing < 0 {
			return s.revision
		}
	}
	return 0
}
