package watch

import (
	"slices"
	"time"
)

// DelayEvents makes the stream pause after it has sent events, and join the events of a watch that arrive meanwhile. Few large responses cost member
// and client much less than one for each write. The first event after a quiet time is not delayed.
//
// It must be called before Next, and in place of SetTrySend.
func (s *Stream) DelayEvents(pause time.Duration) { s.delay.pause = pause }

// eventDelay is the state of DelayEvents. The zero value does nothing.
type eventDelay struct {
	pause      time.Duration
	isPauseDue bool // events were sent since the last pause
}

// joinResponses joins successive responses with events of the same watch, in place. It schedules a pause if there are any events.
func (c *eventDelay) joinResponses(all []Response) []Response {
	if c.pause == 0 {
		return all
	}
	joined := all[:0]
	for _, r := range all {
		c.isPauseDue = c.isPauseDue || len(r.Events) > 0
		if last := len(joined) - 1; last >= 0 && joined[last].WatchID == r.WatchID && len(joined[last].Events) > 0 && len(r.Events) > 0 {
			r.Events = append(joined[last].Events, r.Events...)
			joined[last] = r
			continue
		}
		r.Events = slices.Clip(r.Events) // other watches share them, so append must copy
		joined = append(joined, r)
	}
	clear(all[len(joined):])
	return joined
}
