package watch

import (
	"context"
	"slices"
	"time"
)

// DelayEvents makes the stream pause after it has sent events, and join the events of a watch that
// arrive meanwhile. A few large responses cost the member and the client much less than one for
// each write. Other responses also wait for the end of the pause. The first event after an idle
// period is sent at once. The pause ends early when the queue is half full, so that no watch falls
// behind because of it.
//
// It must be called before Next, and in place of SetTrySend.
func (s *Stream) DelayEvents(pause time.Duration) { s.delay.pause = pause }

// eventDelay is the state of DelayEvents. The zero value does nothing. Stream.sendMu guards it.
type eventDelay struct {
	pause time.Duration

	// isPauseDue says that the stream has taken events from its queue since the last pause. It
	// pauses when it has sent them all.
	isPauseDue bool
}

// joinResponses merges neighbouring responses into one if they belong to the same watch and both
// have events. It overwrites the given slice with the result. If any response has events, it sets
// isPauseDue, so that the stream pauses after sending them. Without DelayEvents, it does nothing.
//
// It does not join responses that must read previous values from the history. The limits of the
// queue do not count these values, so the joined response could become very large.
func (d *eventDelay) joinResponses(all []Response) []Response {
	if d.pause == 0 { // DelayEvents was not called
		return all
	}

	joined := all[:0]
	lastIsJoinable := false // of the last response in joined
	for _, r := range all {
		d.isPauseDue = d.isPauseDue || len(r.Events) > 0
		isJoinable := len(r.Events) > 0 && !r.readsHistory()
		last := len(joined) - 1
		if lastIsJoinable && isJoinable && joined[last].WatchID == r.WatchID {
			// r replaces the last response, so the joined response has the newer header.
			r.Events = append(joined[last].Events, r.Events...)
			joined[last] = r
			continue
		}
		r.Events = slices.Clip(r.Events) // other watches share the events, so a later append must copy them
		joined = append(joined, r)
		lastIsJoinable = isJoinable
	}
	clear(all[len(joined):])
	return joined
}

// pause waits for the time of DelayEvents, unless the hub ends the pause early. Stream.mu is held,
// and pause unlocks it.
func (s *Stream) pause(ctx context.Context) {
	s.delay.isPauseDue, s.mu.isPausing = false, true
	s.mu.Unlock()

	// Unlike a sleep in Next, a pause keeps Stream.sendMu, so the hub cannot send meanwhile.
	s.awaitWake(ctx, s.delay.pause)

	s.mu.Lock()
	s.mu.isPausing = false
	s.mu.Unlock()
}

// mustEndPause reports whether the stream pauses although its queue is half full. Stream.mu is
// held.
func (s *Stream) mustEndPause() bool {
	return s.mu.isPausing && (2*s.mu.responses >= s.hub.opts.QueueResponses || 2*s.mu.bytes >= s.hub.opts.QueueBytes)
}
