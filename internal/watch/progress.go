package watch

import (
	"cmp"
	"context"
	"slices"
	"time"
)

// progressOutcome is the result of Stream.reportProgress.
type progressOutcome uint8

const (
	progressQueued  progressOutcome = iota
	progressRefused                 // the response would be wrong
	progressWaits                   // the hub must first dispatch more revisions
)

// reportProgress queues a progress response for the watcher w, or for all watchers of the stream if
// w is nil. The response has the dispatched revision, which must have reached target. Hub.mu and
// Stream.mu are held.
//
// A client resumes after the revision of a progress response, so a response that is ahead of an
// event loses that event silently. Therefore no other function queues one. The events up to the
// dispatched revision are already in the queue for every live watcher, but not for the others.
func (s *Stream) reportProgress(w *watcher, target int64) progressOutcome {
	rev := s.hub.dispatchedTo()
	isLive := len(s.mu.watchers) > 0 && s.mu.unsynced == 0
	if w != nil {
		isLive = w.state == live
	}

	switch {
	case s.mu.closed || s.isOutdated() || !isLive:
		return progressRefused
	case rev < max(target, s.mu.minProgressRevision): // a header's revision must not go back
		return progressWaits
	case !s.hasBegun(w, rev): // the client would resume before the start of a watch
		return progressRefused
	}

	if w == nil {
		for _, d := range s.mu.directories {
			d.w.progress.reported = rev
		}
		s.pushControl(Response{WatchID: NoWatch, Revision: rev})
		return progressQueued
	}
	w.progress.reported = rev
	s.mu.responses++
	s.pushResponse(queuedResponse{Response: Response{WatchID: w.id, Revision: rev}})
	return progressQueued
}

// hasBegun reports whether a watcher starts at rev or earlier, or all watchers if w is nil.
// Stream.mu is held.
func (s *Stream) hasBegun(w *watcher, rev int64) bool {
	if w != nil {
		return w.startRevision <= rev
	}
	for id, future := range s.mu.futureWatchers {
		if future.startRevision > rev {
			return false
		}
		delete(s.mu.futureWatchers, id)
	}
	return true
}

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
	s.followAfterRequest()
	if !s.answerProgress(current) {
		h.mu.awaiting = append(h.mu.awaiting, progressRequest{s, current})
	}
	return nil
}

// answerProgress queues the response to a progress request, or drops the request if it must get
// none (see RequestProgress). target was the current revision at the time of the request. Hub.mu is
// held.
//
// done is false if the response must wait until the hub has dispatched more revisions. The hub then
// calls answerProgress again.
func (s *Stream) answerProgress(target int64) (done bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	outcome := s.reportProgress(nil, target)
	if outcome == progressRefused {
		s.releaseControl() // RequestProgress has acquired a slot for the response
	}
	return outcome != progressWaits
}

// watcherProgress says which progress notifications a watcher needs. Stream.mu guards it.
type watcherProgress struct {
	// reported is the revision of the watcher's last event or notification. It begins just below
	// the first revision of the watch.
	reported int64

	// The watcher needs an early notification while lastWanted is above reported. The notification
	// waits only for firstWanted, the oldest unmet need, so that new needs cannot put it off.
	firstWanted, lastWanted int64

	hadEvents bool // an event was queued or returned since the last tick
	isTickDue bool // it needs a periodic notification
	isListed  bool // it is in Stream.mu.progressDue or in Hub.mu.parked
}

// noteEvents records that the watcher was given events, the last of which has the revision rev.
func (p *watcherProgress) noteEvents(rev int64) {
	p.reported, p.hadEvents, p.isTickDue = rev, true, false
}

// target returns the least revision for the next early notification, or 0 if none is needed.
func (p *watcherProgress) target() int64 {
	switch {
	case p.firstWanted > p.reported:
		return p.firstWanted
	case p.lastWanted > p.reported:
		return p.lastWanted
	}
	return 0
}

// addNotify adds a watcher to those that get progress notifications. current is the revision at its
// creation. Hub.mu and Stream.mu are held.
func (s *Stream) addNotify(w *watcher, current int64) {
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

	w.progress.reported = cmp.Or(w.startRevision, current+1) - 1
	s.mu.wantProgress[w.id] = w
	s.hub.mu.notified[s] = struct{}{}
	s.addDirectory(w)
}

// removeNotify undoes addNotify. Hub.mu and Stream.mu are held.
func (s *Stream) removeNotify(w *watcher) {
	s.removeDirectory(w)
	delete(s.mu.wantProgress, w.id)
	if len(s.mu.wantProgress) == 0 {
		delete(s.hub.mu.notified, s)
	}
}

// notifyEarly arranges one notification for a watcher, at rev or later, unless an event of such a
// revision comes first. It reports whether that is a new need. Stream.mu is held.
func (s *Stream) notifyEarly(w *watcher, rev int64) bool {
	p := &w.progress
	if rev <= max(p.reported, p.lastWanted) {
		return false
	}
	p.firstWanted, p.lastWanted = cmp.Or(p.target(), rev), rev
	s.listIfDue(w)
	return true
}

// listIfDue hands a live watcher that needs a notification to Next. Stream.mu is held.
func (s *Stream) listIfDue(w *watcher) {
	p := &w.progress
	isDue := p.isTickDue || p.target() > 0
	if isDue && !p.isListed && w.state == live && !s.mu.closed {
		p.isListed, s.mu.progressDue = true, append(s.mu.progressDue, w)
		s.notifyNext()
	}
}

// hasProgressDue reports whether queueProgress has work apart from a tick. Stream.mu is held.
func (s *Stream) hasProgressDue() bool { return len(s.mu.progressDue) > 0 || s.mu.wantedByAll > 0 }

// listDueWatchers lists the watchers that need a notification because of a compaction, or because
// they had no events since the previous tick. Stream.mu is held.
func (s *Stream) listDueWatchers(now time.Time) {
	late := now.Sub(s.mu.nextTick)
	isTick := late >= 0
	if !isTick && s.mu.wantedByAll == 0 {
		return
	}
	if isTick { // several ticks may have passed, so nextTick moves beyond now by whole intervals
		s.mu.nextTick = s.mu.nextTick.Add(late - late%s.interval + s.interval)
	}

	for _, w := range s.mu.wantProgress {
		if p := &w.progress; isTick {
			p.isTickDue, p.hadEvents = !p.hadEvents && w.state == live, false
			s.listIfDue(w)
		}
		s.notifyEarly(w, s.mu.wantedByAll)
	}
	s.mu.wantedByAll = 0
	slices.SortFunc(s.mu.progressDue, func(a, b *watcher) int { return cmp.Compare(a.id, b.id) })
}

// queueProgress queues the notifications that are due. They fill at most half of the queue, so that
// they make no watch fall behind. Later calls queue the rest. Only Next calls it.
func (s *Stream) queueProgress(now time.Time) {
	canQueue := func() bool { return len(s.mu.progressDue) > 0 && 2*s.mu.responses < s.hub.opts.QueueResponses }
	s.mu.Lock()
	s.listDueWatchers(now)
	hasWork := canQueue()
	s.mu.Unlock()
	if !hasWork {
		return
	}

	// Hub.mu precedes Stream.mu in the lock order, so Stream.mu was released above.
	s.hub.mu.Lock()
	defer s.hub.mu.Unlock()
	s.mu.Lock()
	defer s.mu.Unlock()
	for canQueue() {
		w := s.mu.progressDue[0]
		s.mu.progressDue = s.mu.progressDue[1:]
		s.notifyWatcher(w)
	}
}

// notifyWatcher serves a watcher from Stream.mu.progressDue. A periodic notification that would be
// wrong is dropped. An early one waits until the watcher has caught up, or until the hub has
// dispatched its revision. Hub.mu and Stream.mu are held.
func (s *Stream) notifyWatcher(w *watcher) {
	p := &w.progress
	if p.isTickDue {
		s.reportProgress(w, 0)
	}
	p.isTickDue, p.isListed = false, false

	for p.target() > 0 { // at most twice, because all notifications of this call have one revision
		switch s.reportProgress(w, p.target()) {
		case progressWaits:
			p.isListed, s.hub.mu.parked = true, append(s.hub.mu.parked, w)
			return
		case progressRefused:
			return
		}
	}
}

// resumeProgress tries again to queue the progress responses that have waited for a higher
// dispatched revision. Hub.mu is held.
func (h *Hub) resumeProgress() {
	h.mu.awaiting = slices.DeleteFunc(h.mu.awaiting, func(a progressRequest) bool {
		return a.stream.answerProgress(a.target)
	})

	for _, w := range h.mu.parked {
		w.stream.mu.Lock()
		w.progress.isListed = false
		w.stream.listIfDue(w)
		w.stream.mu.Unlock()
	}
	h.mu.parked = nil
}
