package watch

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/dolmen-io/dolmen/internal/request"
)

// Next returns the next response to send, and blocks until there is one. It alternates between
// queued responses and watches that are catching up. Next reads the history for these watches
// itself, so that only their own client waits for the engine.
//
// Errors: ErrClosed, the context's error, or an error of reading the history. Only one goroutine
// may call Next.
func (s *Stream) Next(ctx context.Context) (Response, error) {
	for {
		if err := ctx.Err(); err != nil {
			return Response{}, err
		}

		// Responses that were already taken from the queue come first.
		if s.returned < len(s.dequeued) {
			return s.nextDequeued()
		}

		// The caller has sent the previous response. If that came from catchUp, release the memory
		// that was reserved for it.
		s.mu.Lock()
		s.releaseReservation()
		s.hasReservation = false

		mayNeedProgress := len(s.mu.wantProgress) > 0 || s.hasProgressDue()
		if mayNeedProgress {
			// queueProgress takes Hub.mu, which precedes Stream.mu in the lock order.
			s.mu.Unlock()
			s.queueProgress(time.Now())
			s.mu.Lock()
		}
		if s.mu.closed {
			s.mu.Unlock()
			return Response{}, ErrClosed
		}

		// The laggards (watchers that are catching up) and the queue take turns. If only one of the
		// two is ready, that one is served. Each case of the switch releases Stream.mu.
		laggard := s.nextLaggard()
		queueIsNext := s.mu.queueHasTurn && s.queueLen() > 0
		switch {
		case laggard != nil && !queueIsNext:
			s.mu.queueHasTurn = true
			from := laggard.nextRevision
			s.mu.Unlock()
			r, hasResponse, err := s.catchUp(laggard, from)
			if err != nil {
				return Response{}, err
			}
			if hasResponse {
				s.hub.stats.events.Add(int64(len(r.Events)))
				return s.withPrevValues(r)
			}
		case s.queueLen() > 0:
			s.mu.queueHasTurn = false
			s.dequeueResponses()
			s.mu.Unlock()
			s.dequeued = s.delay.joinResponses(s.dequeued) // the next iteration returns the first one
		case s.delay.isPauseDue: // events were sent, and DelayEvents asks for a pause after them
			s.pause(ctx)
		case s.hasProgressDue(): // it became due after queueProgress
			s.mu.Unlock()
		default: // there is nothing to send
			s.sleep(ctx)
		}
	}
}

// sleep blocks until the stream is woken or closed, ctx ends, or progress notifications are due.
// Stream.mu is held, and sleep unlocks it. Stream.sendMu is free during the sleep, so that the hub
// can send in place of Next.
func (s *Stream) sleep(ctx context.Context) {
	s.mu.isSleeping = true
	s.mu.backlog, s.mu.isReplaying = nil, false

	var tick time.Duration // the time until the next progress notifications
	s.awaitsTick = len(s.mu.wantProgress) > 0
	if s.awaitsTick {
		tick = max(1, time.Until(s.mu.nextTick)) // at least 1 ns, because 0 sets no timer
	}
	s.mu.Unlock()

	s.sendMu.Unlock()
	s.awaitWake(ctx, tick)
	s.sendMu.Lock()
}

// maxDequeuedResponses and maxDequeuedBytes bound how much Next takes from the queue at once, not
// counting the first response.
const (
	maxDequeuedResponses = 32
	maxDequeuedBytes     = 64 << 10
)

// dequeueResponses moves a batch of responses from the queue to Stream.dequeued, from where Next
// returns them without the stream's lock. Stream.mu is held, and the queue is not empty.
//
// A batch has at least one response. maxDequeuedResponses and maxDequeuedBytes limit its size, and
// it ends before a control response (an answer to Create, Refuse, Cancel or RequestProgress). A
// response is moved alone if it is a control response, or while a watch is catching up.
func (s *Stream) dequeueResponses() {
	s.dequeued, s.returned = s.dequeued[:0], 0
	events, bytes := 0, 0
	for {
		popped := s.popResponse()
		events += len(popped.Events)
		bytes += popped.bytes

		// While a watch catches up, Next alternates between that watch and the queue. The batch
		// then ends after one response.
		canTakeMore := s.queueLen() > 0 && len(s.mu.laggards) == 0

		// More says that another response is ready. It may be in this batch or in the following
		// one, which Next dequeues without waiting.
		popped.More = canTakeMore
		s.dequeued = append(s.dequeued, popped.Response)
		if !canTakeMore {
			break
		}

		// A control response is always dequeued alone.
		next := &s.mu.queue[s.mu.head]
		isFull := len(s.dequeued) == maxDequeuedResponses || bytes+next.bytes > maxDequeuedBytes
		if popped.control || next.control || isFull {
			break
		}
	}

	// For Stats, the events now count as returned, and no longer as queued.
	s.hub.stats.pending.Add(-int64(events))
	s.hub.stats.events.Add(int64(events))
}

// nextDequeued returns the next response in Stream.dequeued, or ErrClosed if the stream was closed
// meanwhile.
func (s *Stream) nextDequeued() (Response, error) {
	select {
	case <-s.done:
		return Response{}, ErrClosed
	default:
	}
	r := s.dequeued[s.returned]
	s.dequeued[s.returned] = Response{}
	s.returned++
	return s.withPrevValues(r)
}

// trySendQueued sends the queued responses on the hub's goroutine, while the goroutine that calls
// Next sleeps. It returns false if the caller must wake that goroutine to send the rest.
//
// Next still sleeps, but queueEvents has cleared s.mu.isSleeping to record that a wake-up is
// pending. If everything is sent, the wake-up is not needed, and trySendQueued sets the flag again.
func (s *Stream) trySendQueued() (done bool) {
	if !s.sendMu.TryLock() {
		return false // Next is awake or in a pause, and sends the responses itself
	}
	defer s.sendMu.Unlock()

	// The hub cannot send without a function from SetTrySend. It must also not overtake responses
	// that an earlier call has left in s.dequeued for Next.
	if s.trySend == nil || s.returned < len(s.dequeued) {
		return false
	}

	// trySend may leave the responses in a buffer, so the hub must flush the stream afterwards, see
	// Hub.flushSent.
	s.hub.flushes = append(s.hub.flushes, s.flush)
	defer func() {
		if recover() != nil {
			// A panic in trySend must not end the hub. Next returns the same response, so the panic
			// recurs on the stream's own goroutine.
			s.trySend, done = nil, false
		}
	}()

	for {
		s.mu.Lock()
		// The hub leaves catch-ups, progress notifications and the end of the stream to Next.
		lacksTimer := len(s.mu.wantProgress) > 0 && !s.awaitsTick
		needsNext := s.mu.closed || len(s.mu.laggards) > 0 || lacksTimer || s.hasProgressDue()
		if needsNext {
			s.mu.isSleeping = false // a wake-up is pending: the caller wakes Next
			s.mu.Unlock()
			return false
		}
		if s.queueLen() == 0 {
			s.mu.isSleeping = true // Next sleeps on, and the next response must wake it
			s.mu.Unlock()
			return true
		}

		s.dequeueResponses()
		s.mu.Unlock()

		// If a response needs the history or trySend refuses it, it stays in s.dequeued with all
		// later ones, and Next returns them.
		for ; s.returned < len(s.dequeued); s.returned++ {
			if r := &s.dequeued[s.returned]; r.readsHistory() || !s.trySend(*r) {
				return false
			}
			s.dequeued[s.returned] = Response{}
		}
	}
}

// awaitWake blocks until the stream is woken or closed, the context ends, or the duration tick has
// passed. A tick of 0 sets no timer.
func (s *Stream) awaitWake(ctx context.Context, tick time.Duration) {
	var ticked <-chan time.Time
	if tick > 0 {
		t := time.NewTimer(tick)
		defer t.Stop()
		ticked = t.C
	}
	select {
	case <-s.wake:
	case <-s.done:
	case <-ctx.Done():
	case <-ticked:
	}
}

func (s *Stream) queueLen() int { return len(s.mu.queue) - s.mu.head }

// popResponse removes the first response from the queue, which must not be empty. Stream.mu is
// held.
func (s *Stream) popResponse() queuedResponse {
	e := s.mu.queue[s.mu.head]
	s.mu.queue[s.mu.head] = queuedResponse{}
	s.mu.head++
	if s.mu.head == len(s.mu.queue) {
		s.mu.queue, s.mu.head = s.mu.queue[:0], 0
	}

	s.mu.popped++
	s.mu.bytes -= e.bytes
	if e.control {
		s.releaseControl()
	} else {
		s.mu.responses--
	}
	return e
}

// nextLaggard returns the watcher whose turn it is to catch up. It returns nil if there is none, or
// if responses that were queued before the watcher fell behind have to be sent first. Stream.mu is
// held.
func (s *Stream) nextLaggard() *watcher {
	for len(s.mu.laggards) > 0 && s.mu.laggards[0].state != lagging { // it was cancelled
		s.mu.laggards = s.mu.laggards[1:]
	}
	if len(s.mu.laggards) == 0 || s.mu.laggards[0].barrier > s.mu.popped || s.isOutdated() {
		return nil
	}
	return s.mu.laggards[0]
}

// catchUp returns the next response for w, a watcher that has fallen behind, and advances w past
// its events. w must be the first of s.mu.laggards. The response begins at revision from, and is
// limited in size, so a watcher may need several calls to catch up. If revision from is compacted,
// catchUp ends the watch, and the response tells the client so.
//
// ok is false if there is no response to send, for example because the revisions that were read
// have no events for the watch.
func (s *Stream) catchUp(w *watcher, from int64) (r Response, ok bool, err error) {
	current, compactedRev := s.hub.history.Revisions()
	if w.isVoid {
		compactedRev = current
	}
	if w.isVoid || from < compactedRev {
		r, ok = s.endCompacted(w, compactedRev)
		return r, ok, nil
	}

	// Revisions that are not published yet will soon be in the ring, with their previous values. So
	// leave them out, unless the client has already seen them in a header.
	s.mu.Lock()
	current = min(current, max(s.hub.ring.newest(), s.mu.minProgressRevision))
	s.mu.Unlock()

	// Make a new memory reservation before reading. The budget may grant less than BatchBytes, and
	// the granted bytes limit the response.
	budget := s.hub.opts.Budget
	reservation, granted := budget.GrowChunk(nil, int64(s.hub.opts.BatchBytes))
	defer func() {
		if !ok { // there is no response, also after an error or a panic
			reservation.Release()
			return
		}

		// The stream keeps a reservation of the response's real size until the response is sent. If
		// the stream was closed meanwhile, ok becomes false, which drops the response.
		size := int64(eventBytes(r.Events) + r.prevBytes())
		ok = s.storeReservation(budget.ResizeChunk(reservation, size))
	}()

	c := collector{w: w, compacted: compactedRev, bytesLeft: int(granted)}
	return s.collectResponse(&c, from, current)
}

// collectResponse builds the next response of c's watcher from its events at revision from and
// later, and advances the watcher past them. current is the newest revision. If a compaction has
// removed the events, the watch ends, and the response tells the client so.
//
// ok is false if there is no response, because the scanned revisions have no events for the watch
// or the watch has ended meanwhile.
func (s *Stream) collectResponse(c *collector, from, current int64) (r Response, ok bool, err error) {
	// One call scans a limited number of revisions, so that a watch with few events does not delay
	// the other watches of the stream.
	to := min(current, from+scanFactor*int64(s.hub.opts.BatchRevisions)-1)
	err = s.collectEvents(c, from, to)
	if errors.Is(err, ErrCompacted) {
		// A compaction may have run since the check in catchUp, and removed the events. If the
		// history reports no such compaction, the data is damaged, and the error is returned below.
		if _, compactedRev := s.hub.history.Revisions(); from < compactedRev {
			r, ok = s.endCompacted(c.w, compactedRev)
			return r, ok, nil
		}
	}
	if err != nil {
		return Response{}, false, fmt.Errorf("watch: read events from revision %d: %w", from, err)
	}
	if c.aborted {
		return Response{}, false, ErrClosed
	}

	next := to + 1
	if c.nextRevision != 0 { // the response became full before the end of the scan
		next = c.nextRevision
	}
	next = max(next, from) // the watcher never moves back, even if from is beyond current

	isOpen := s.advanceLaggard(c.w, next, current, c.events)
	if !isOpen || len(c.events) == 0 {
		return Response{}, false, nil
	}

	// Clients resume after the revision in the header, so it must not be ahead of the events that
	// they have. Only the last response of a catch-up covers current.
	return c.w.newResponse(next-1, c.events), true, nil
}

// storeReservation keeps the memory reservation of a response until the response is sent. If the
// stream is closed, it releases the reservation and returns false.
func (s *Stream) storeReservation(r *request.Reservation) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.mu.closed {
		r.Release()
		return false
	}
	s.mu.sending, s.hasReservation = r, true
	return true
}

// collectEvents reads the events of the revisions [from, to] into c. It stops early if c is full or
// the stream is closed. The events come from the hub's ring buffer as far as it has them, and
// otherwise from the history.
func (s *Stream) collectEvents(c *collector, from, to int64) error {
	var buf [64]revisionEvents
	for from <= to {
		groups, _, _ := s.hub.ring.read(from, len(buf), buf[:0])
		if len(groups) == 0 { // the ring does not have revision from, so the history supplies all the rest
			key, end := c.w.span.bounds()
			return s.hub.history.ReadEvents(from, to, key, end, func(e Event) bool { return c.add(&e) })
		}
		for i := range groups {
			if groups[i].rev > to {
				return nil
			}
			for j := range groups[i].events {
				if !c.add(&groups[i].events[j]) {
					return nil
				}
			}
			from = groups[i].rev + 1
		}
	}
	return nil
}

// advanceLaggard records that a watcher that is catching up has all its events below revision next.
// If the watcher has caught up, it becomes live: the hub serves it from then on. Otherwise it goes
// to the end of the list of laggards.
//
// current is the revision that the store had before the events were read. If there are events, the
// client gets them in a response whose header has at most that revision. isOpen is false if the
// watch was canceled, or the stream was closed or became outdated meanwhile.
func (s *Stream) advanceLaggard(w *watcher, next, current int64, events []Event) (isOpen bool) {
	s.hub.mu.Lock()
	defer s.hub.mu.Unlock()
	s.mu.Lock()
	defer s.mu.Unlock()

	if s.mu.closed || s.isOutdated() || w.state != lagging {
		return false
	}

	w.nextRevision = next
	if len(events) > 0 {
		// The watch is not idle, and later progress responses must not have a lower revision than
		// this response.
		w.progress.noteEvents(events[len(events)-1].Main)
		s.mu.minProgressRevision = max(s.mu.minProgressRevision, current)
	}

	s.mu.laggards = s.mu.laggards[1:] // w is the first laggard

	// The hub gives a watcher that becomes live none of the revisions that it has dispatched or is
	// reading from the history, so the watcher must be past these. It must also be past current:
	// otherwise the limits of one scan have left revisions of the store unread.
	isBehind := next <= max(s.hub.dispatchedTo(), s.hub.mu.readingUpTo, current)
	if isBehind {
		s.mu.laggards = append(s.mu.laggards, w)
		s.listBacklog()
		return true
	}

	// Hub.mu is held, so the hub cannot dispatch between the check above and the insertion.
	s.mu.unsynced--
	s.hub.stats.catchingUp.Add(-1)
	w.state = live
	s.hub.prev.updateState(w)
	s.hub.mu.index.add(w)
	s.listIfDue(w)
	return true
}

// endCompacted ends a watcher that was catching up, because a compaction at revision rev has
// removed its next events. It returns the response that tells the client. ok is false if the watch
// has ended meanwhile. As in etcd, the watch keeps its ID until the client cancels it.
func (s *Stream) endCompacted(w *watcher, rev int64) (r Response, ok bool) {
	s.hub.mu.Lock()
	defer s.hub.mu.Unlock()
	s.mu.Lock()
	defer s.mu.Unlock()

	if s.mu.closed || w.state != lagging {
		return Response{}, false
	}

	// The watcher stops catching up, but still counts in s.mu.unsynced. So the stream answers no
	// progress requests until the client cancels the watch.
	s.mu.laggards = s.mu.laggards[1:] // w is the first laggard
	s.hub.stats.catchingUp.Add(-1)
	s.hub.stats.countEnd()
	s.hub.prev.remove(w)
	w.state = compacted
	return Response{WatchID: w.id, Canceled: true, CompactRevision: rev}, true
}
