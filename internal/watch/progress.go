package watch

import (
	"cmp"
	"context"
	"slices"
	"time"
)

// RequestProgress requests a progress response, which tells the client that it has received all
// events up to the current revision. The response is for all watches of the stream, and has the
// WatchID NoWatch. There is no response if the stream has no watch, or if one of its watches is
// catching up, was ended by a compaction, or starts at a later revision.
//
// Errors: ErrClosed, or the context's error.
func (s *Stream) RequestProgress(ctx context.Context) error {
	if err := s.acquireControl(ctx); err != nil {
		return err
	}

	h := s.hub
	current, _ := h.history.Revisions()
	h.mu.Lock()
	defer h.mu.Unlock()
	if !s.answerProgress(current, h.dispatchedTo()) {
		h.mu.awaiting = append(h.mu.awaiting, progressRequest{s, current})
	}
	return nil
}

// answerProgress queues the response to a progress request, or drops the request if it must get
// none (see RequestProgress). target was the current revision at the time of the request.
// dispatched is the newest revision that the hub has passed to the live watchers. Hub.mu is held.
//
// done is false if the response must wait until the hub has dispatched more revisions. The hub then
// calls answerProgress again.
func (s *Stream) answerProgress(target, dispatched int64) (done bool) {
	s.mu.Lock()
	defer s.mu.Unlock()

	// The request is dropped if the stream is closed, has no watch, or has a watch that is catching
	// up or was ended by a compaction. A dropped request gives back the slot that RequestProgress
	// has acquired for its response.
	if s.mu.closed || len(s.mu.watchers) == 0 || s.mu.unsynced > 0 {
		s.releaseControl()
		return true
	}

	// The response will report dispatched, so wait until that revision is high enough. It must
	// reach target, because the client has asked for all events up to there. It must also reach
	// minProgressRevision, or the client would see the header revision go back.
	if dispatched < max(target, s.mu.minProgressRevision) {
		return false
	}

	// The response is for all watches of the stream. So the request is also dropped if a watch has
	// not begun at the dispatched revision.
	for id, w := range s.mu.futureWatchers {
		if w.startRevision > dispatched {
			s.releaseControl()
			return true
		}
		delete(s.mu.futureWatchers, id) // this watch has begun
	}

	s.pushControl(Response{WatchID: NoWatch, Revision: dispatched})
	return true
}

// addNotify adds a watcher to those that get progress notifications. Stream.mu is held.
func (s *Stream) addNotify(w *watcher) {
	if s.mu.wantProgress == nil {
		s.mu.wantProgress = make(map[int64]*watcher)
	}
	if len(s.mu.wantProgress) == 0 {
		// While no watcher wanted notifications, nextTick was not updated. If it has passed, it
		// moves to the next multiple of the interval.
		if late := time.Since(s.mu.nextTick); late >= 0 {
			s.mu.nextTick = s.mu.nextTick.Add(late - late%s.interval + s.interval)
		}
	}
	s.mu.wantProgress[w.id] = w
}

// listDueWatchers handles a progress tick that is due at the time now. It sets
// Stream.mu.progressDue to the watchers that want notifications and had no events since the
// previous tick, and schedules the next tick. Stream.mu is held.
func (s *Stream) listDueWatchers(now time.Time) {
	// Several ticks may have passed, so nextTick moves beyond now by whole intervals.
	late := now.Sub(s.mu.nextTick)
	s.mu.nextTick = s.mu.nextTick.Add(late - late%s.interval + s.interval)

	s.mu.progressDue = s.mu.progressDue[:0]
	for _, w := range s.mu.wantProgress {
		if !w.hadEvents {
			s.mu.progressDue = append(s.mu.progressDue, w)
		}
		w.hadEvents = false // a new interval begins
	}
	slices.SortFunc(s.mu.progressDue, func(a, b *watcher) int { return cmp.Compare(a.id, b.id) })
}

// queueProgress queues the periodic progress notifications that are due. One is due for each watch
// that has asked for them and had no events in the last interval. It is dropped if it would be
// wrong, for example because the watch is catching up. If the queue fills up, later calls queue the
// rest.
func (s *Stream) queueProgress(now time.Time) {
	s.mu.Lock()
	isTickDue := len(s.mu.wantProgress) > 0 && !now.Before(s.mu.nextTick)
	if isTickDue {
		s.listDueWatchers(now)
	}
	canQueue := len(s.mu.progressDue) > 0 && s.mu.responses < s.hub.opts.QueueResponses
	s.mu.Unlock()
	if !canQueue {
		return
	}

	// Hub.mu precedes Stream.mu in the lock order, so Stream.mu was released above.
	s.hub.mu.Lock()
	defer s.hub.mu.Unlock()
	s.mu.Lock()
	defer s.mu.Unlock()

	rev := s.hub.dispatchedTo()
	for len(s.mu.progressDue) > 0 && s.mu.responses < s.hub.opts.QueueResponses {
		w := s.mu.progressDue[0]
		s.mu.progressDue = s.mu.progressDue[1:]
		if w.hadEvents {
			continue // the watch had events since the tick, so it needs no notification
		}

		// A notification says that the client has all events of the watch up to rev. So the watch
		// must be live and have begun. Also, rev must have reached minProgressRevision, or the
		// client would see the header revision go back. Otherwise the watch misses this tick.
		if w.state == live && rev >= w.startRevision && rev >= s.mu.minProgressRevision {
			s.mu.responses++
			s.pushResponse(queuedResponse{Response: Response{WatchID: w.id, Revision: rev}})
		}
	}
}
