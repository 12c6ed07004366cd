package watch

import (
	"cmp"
	"context"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/dolmen-io/dolmen/internal/request"
)

// The reasons for refusing a watch. Clients recognize these texts.
const (
	reasonCompacted   = "etcdserver: mvcc: required revision has been compacted"
	reasonDuplicateID = "mvcc: duplicate watch ID provided on the WatchStream"
	reasonEmptyRange  = "mvcc: watcher range is empty"
	reasonTooMany     = "mvcc: too many watches on one stream, open another stream"
)

// NoWatch is the watch ID of responses that belong to no single watch: refusals and manual
// progress.
const NoWatch = -1

// CreateRequest describes a new watch. The fields have the meaning of those in etcd's
// WatchCreateRequest.
type CreateRequest struct {
	// ID is the watch's ID on its stream, 0 to have one assigned.
	ID int64

	// Key and End are the range to watch. An empty key means the smallest key, "\0"; an empty end
	// means the single key, and "\0" no upper limit. Both are copied.
	Key, End []byte

	// StartRevision is the first revision to deliver; 0 means the one after the current revision.
	StartRevision int64

	// NoPut and NoDelete exclude events of that kind.
	NoPut, NoDelete bool

	// PrevKV and Fragment are copied to every response of the watch.
	PrevKV, Fragment bool

	// ProgressNotify requests responses without events while there are no events: periodic ones,
	// and early ones (see Hub.NoteRead).
	ProgressNotify bool
}

// Response is a response to the client. Its events are shared and immutable.
type Response struct {
	// WatchID is the ID of the watch, or NoWatch.
	WatchID int64

	// Revision is the revision in the response's header. For a watch that a compaction ended it is
	// 0, and must be sent as 0.
	Revision int64

	// If Created and Canceled are both set, the watch was refused for the given Reason.
	Created, Canceled bool

	// CompactRevision is set when a compaction ended the watch.
	CompactRevision int64
	Reason          string

	Events []Event

	// PrevKV is set if the watch wants Event.Prev, and Fragment if a large response is to be split.
	PrevKV, Fragment bool

	// More is set if Next has another response ready, so that both can be sent in one write.
	More bool
}

// Stream holds the watches of one client stream. One goroutine calls Next and sends the responses;
// another one may call the other methods. Create, Refuse, Cancel and RequestProgress block while
// Options.QueueControls of their responses are queued. So no further requests are read from a
// client that does not read its responses.
type Stream struct {
	hub      *Hub
	limiter  Limiter       // may be nil
	interval time.Duration // the time between progress notifications, including jitter
	restarts int64         // Hub.restarts when the stream was opened

	waitsForClient func() bool // from SetClientProbe; may be nil
	connection     any         // from SetConnection; may be nil

	controls chan struct{} // has an element for every queued control response
	wake     chan struct{} // has an element if Next should look for responses
	done     chan struct{} // closed by Close

	// sendMu is held by the goroutine that calls Next, except while it sleeps. The hub may then
	// take sendMu and send on its behalf. sendMu also guards trySend and flush.
	// Lock order: sendMu, Hub.mu, mu.
	sendMu  sync.Mutex
	trySend func(Response) bool // nil if all responses are returned by Next
	flush   func()              // sends the responses that trySend has buffered

	// The following fields are guarded by sendMu.
	dequeued       []Response // taken from the queue; Next has yet to return dequeued[returned:]
	returned       int
	hasReservation bool // mu.sending belongs to the response that was returned last
	awaitsTick     bool // the sleep of Next ends when progress notifications are due
	delay          eventDelay

	mu struct {
		sync.Mutex
		closed bool

		// isSleeping says that Next sleeps, and isPausing that it is in a pause of DelayEvents.
		// Both are false once a wake-up is pending, even if Next does not run yet.
		isSleeping bool
		isPausing  bool

		// backlog is set if the queue has overflowed, and isReplaying if a watch has started in the
		// past. Next clears both when it has nothing left to send.
		backlog     *streamBacklog
		isReplaying bool

		// watchers has all watchers by ID, including those that a compaction has ended.
		watchers map[int64]*watcher
		nextID   int64 // the first candidate for the next assigned ID

		// queue[head:] are the queued responses.
		queue     []queuedResponse
		head      int
		responses int // number of queued responses, without control responses
		bytes     int // size of the queued events

		// pushed and popped count all responses that have entered and left the queue.
		// Invariant: pushed - popped == len(queue) - head, until the stream is closed.
		pushed, popped uint64

		// laggards are the watchers that are catching up, in the order of their turns. The list may
		// also contain canceled watchers, see nextLaggard.
		laggards []*watcher

		// unsynced is the number of watchers that are lagging or compacted.
		unsynced int

		// queueHasTurn says that the queue has the next turn. Next alternates between the queue and
		// the laggards.
		queueHasTurn bool

		// sending is the reservation of the catch-up response that is being sent; nil without one.
		sending *request.Reservation

		// minProgressRevision is the highest current revision at which a response confirmed a new
		// watch or came from a catch-up. No progress response is queued with a lower revision.
		minProgressRevision int64

		futureWatchers map[int64]*watcher // watchers whose start was above the current revision
		wantProgress   map[int64]*watcher // watchers that want progress notifications
		progressDue    []*watcher         // watchers whose progress notification is due and not yet queued
		nextTick       time.Time          // when the next progress notifications are due
		directories    []*directoryWatch  // those of wantProgress that watch a directory

		// wantedByAll is a revision that all of wantProgress must learn early, or 0.
		wantedByAll int64
	}
}

// isOutdated reports whether Hub.Restart has replaced the history of the stream's watches.
func (s *Stream) isOutdated() bool { return s.restarts != s.hub.restarts.Load() }

// queuedResponse is a response in the queue of a stream.
type queuedResponse struct {
	Response
	bytes   int  // the size of its events
	control bool // it holds a slot in Stream.controls
}

// Limiter limits the number of watches that the owner of a stream may have, on all of its streams
// together. Its methods are called while the hub is locked, so they must not block.
type Limiter interface {
	// Acquire counts one more watch. If the limit is reached, it returns the reason for the client.
	Acquire() (refused string)
	// Release undoes an Acquire when the watch ends.
	Release()
}

// NewStream opens a stream without a Limiter. The caller must close it.
func (h *Hub) NewStream() *Stream { return h.NewLimitedStream(nil) }

// NewLimitedStream opens a stream with a Limiter, which may be nil. The caller must close it.
func (h *Hub) NewLimitedStream(limiter Limiter) *Stream {
	// Lengthen the interval of progress notifications by up to 10 %, so that streams that are
	// opened together send them at different times. This needs no random numbers: the fractional
	// parts of multiples of the golden ratio are spread evenly between 0 and 1.
	_, jitter := math.Modf(float64(h.streams.Add(1)) * math.Phi)
	interval := h.opts.ProgressInterval
	interval += time.Duration(jitter * float64(interval) / 10)

	s := &Stream{
		hub:      h,
		limiter:  limiter,
		interval: interval,
		restarts: h.restarts.Load(),
		controls: make(chan struct{}, h.opts.QueueControls),
		wake:     make(chan struct{}, 1),
		done:     make(chan struct{}),
	}

	// Lock sendMu on behalf of the goroutine that will call Next. Next unlocks it only to sleep.
	s.sendMu.Lock()

	s.mu.watchers = make(map[int64]*watcher)
	s.mu.nextTick = time.Now().Add(interval)
	h.stats.streams.Add(1)
	return s
}

// SetTrySend registers a function with which the hub itself sends responses while Next sleeps. This
// is cheaper than waking a goroutine for each stream. The hub sends only responses that need no
// read of the history.
//
// send must not block. It reports whether it has accepted the response. If not, Next returns the
// response. send may buffer responses until the hub calls flush, which it does after it has sent on
// some streams. SetTrySend must be called before Next.
func (s *Stream) SetTrySend(send func(Response) bool, flush func()) { s.trySend, s.flush = send, flush }

// acquireControl reserves one of the Options.QueueControls slots for control responses, which
// answer requests such as Create and Cancel. It blocks while all slots are taken. popResponse
// releases the slot when the response leaves the queue. A caller that queues no response must call
// releaseControl. Errors: ErrClosed, or the context's error.
func (s *Stream) acquireControl(ctx context.Context) error {
	select {
	case <-s.done: // a closed stream refuses even if it has room
		return ErrClosed
	default:
	}

	select {
	case s.controls <- struct{}{}:
		return nil
	case <-s.done:
		return ErrClosed
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (s *Stream) releaseControl() { <-s.controls }

// releaseReservation releases the memory reservation of the response that Next returned last.
// Stream.mu is held.
func (s *Stream) releaseReservation() {
	s.mu.sending.Release()
	s.mu.sending = nil
}

// ResizeReservation changes the memory reservation of the response that Next has returned last. The
// caller uses it when it has encoded the response: the encoded bytes have their own reservation,
// and bytes is the size of the rest. The next call of Next releases the reservation. Only the
// goroutine that calls Next may call ResizeReservation.
func (s *Stream) ResizeReservation(bytes int) {
	if !s.hasReservation {
		return
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.mu.closed {
		s.mu.sending = s.hub.opts.Budget.ResizeChunk(s.mu.sending, int64(bytes))
	}
}

// Create adds a watch, or refuses it with a response that has the reason. The response to Create
// precedes the events of the watch, and responses are in the order of the requests.
//
// The caller must first check the user's permissions for the range, unless StartRevision is
// negative. Like etcd, Create refuses such a request as compacted, whatever the permissions are.
//
// Errors: ErrClosed, or the context's error.
func (s *Stream) Create(ctx context.Context, req CreateRequest) error {
	if req.StartRevision < 0 {
		return s.Refuse(ctx, reasonCompacted)
	}
	span, ok := newSpan(req.Key, req.End)
	if !ok {
		return s.Refuse(ctx, reasonEmptyRange)
	}

	if err := s.acquireControl(ctx); err != nil {
		return err
	}

	w := &watcher{
		stream: s, id: req.ID, span: span, startRevision: req.StartRevision,
		prevKV: req.PrevKV, fragment: req.Fragment, notify: req.ProgressNotify,
	}
	if req.NoPut {
		w.filter |= filterPut
	}
	if req.NoDelete {
		w.filter |= filterDelete
	}

	// Hub.mu is held from reading the current revision until the watcher is registered, so the hub
	// dispatches nothing in between.
	h := s.hub
	h.mu.Lock()
	defer h.mu.Unlock()
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.mu.closed {
		s.releaseControl()
		return ErrClosed
	}

	current, _ := h.history.Revisions()
	if reason := s.assignID(w); reason != "" {
		s.pushControl(newRefusal(current, reason))
		return nil
	}

	// The confirmation is queued first, because it must precede the events of the watch.
	s.pushControl(Response{WatchID: w.id, Revision: current, Created: true})
	s.registerWatcher(w, current)
	return nil
}

// assignID gives a new watcher its ID and adds it to the stream. If a limit is reached or the
// client has chosen an ID that is in use, it returns the reason for the refusal. The locks of the
// hub and of the stream are held.
func (s *Stream) assignID(w *watcher) (reason string) {
	if len(s.mu.watchers) >= s.hub.opts.StreamWatches {
		return reasonTooMany
	}
	if w.id != 0 && s.mu.watchers[w.id] != nil {
		return reasonDuplicateID
	}

	// The limiter is the last check, so a refusal never has to undo Acquire.
	if s.limiter != nil {
		if refused := s.limiter.Acquire(); refused != "" {
			return refused
		}
	}

	if w.id == 0 { // the client has not chosen an ID
		for s.mu.watchers[s.mu.nextID] != nil {
			s.mu.nextID++
		}
		w.id = s.mu.nextID
		s.mu.nextID++
	}

	s.mu.watchers[w.id] = w
	return ""
}

// registerWatcher starts to serve a new watcher. If the watcher starts in the past, it first
// catches up from the history. Otherwise it is live at once. The response that confirms the watch
// must already be queued, and current is the revision in that response. The locks of the hub and of
// the stream are held.
func (s *Stream) registerWatcher(w *watcher, current int64) {
	h := s.hub
	h.stats.watchers.Add(1)

	// Later progress responses must not have a lower revision than the confirmation.
	s.mu.minProgressRevision = max(s.mu.minProgressRevision, current)
	if w.notify {
		s.addNotify(w, current)
	}
	if w.prevKV {
		h.prev.add(w)
	}

	// Record a watch that starts in the future. Until the hub reaches its start, the stream does
	// not answer progress requests (see reportProgress).
	if w.startRevision > current {
		if s.mu.futureWatchers == nil {
			s.mu.futureWatchers = make(map[int64]*watcher)
		}
		s.mu.futureWatchers[w.id] = w
	}

	// A start revision of 0 means the revision after the current one.
	startsInPast := w.startRevision != 0 && w.startRevision <= current
	w.isVoid = isOfOtherHistory(w.startRevision, current)
	if startsInPast || w.isVoid {
		s.mu.isReplaying = true
		s.startCatchUp(w, w.startRevision)
		return
	}

	// A new watcher already has the state live, which is the zero value.
	w.nextRevision = max(current+1, w.startRevision)
	h.mu.index.add(w)
}

// Range is the keys of a watch, in the form of a CreateRequest.
type Range struct{ Key, End []byte }

// openWatchers returns the watchers that can still get events, by ascending ID.
func (s *Stream) openWatchers() []*watcher {
	s.mu.Lock()
	watchers := make([]*watcher, 0, len(s.mu.watchers))
	for _, w := range s.mu.watchers {
		if w.state == live || w.state == lagging {
			watchers = append(watchers, w)
		}
	}
	s.mu.Unlock()

	slices.SortFunc(watchers, func(a, b *watcher) int { return cmp.Compare(a.id, b.id) })
	return watchers
}

// IDs returns the IDs of the watches that can still get events, in ascending order.
func (s *Stream) IDs() (ids []int64) {
	for _, w := range s.openWatchers() {
		ids = append(ids, w.id)
	}
	return ids
}

// Ranges returns the ranges of the watches that can still get events, by ascending watch ID.
func (s *Stream) Ranges() (ranges []Range) {
	for _, w := range s.openWatchers() {
		r := Range{Key: []byte(w.span.lo)}
		if w.span.open {
			r.End = []byte{0} // no upper limit
		} else if !w.span.single {
			r.End = []byte(w.span.hi)
		}
		ranges = append(ranges, r)
	}
	return ranges
}

// Refuse responds to a request for a watch that the caller rejects, for example for lack of a
// permission. Errors: ErrClosed, or the context's error.
func (s *Stream) Refuse(ctx context.Context, reason string) error {
	if err := s.acquireControl(ctx); err != nil {
		return err
	}

	current, _ := s.hub.history.Revisions()
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.mu.closed {
		s.releaseControl()
		return ErrClosed
	}
	s.pushControl(newRefusal(current, reason))
	return nil
}

func newRefusal(current int64, reason string) Response {
	return Response{WatchID: NoWatch, Revision: current, Created: true, Canceled: true, Reason: reason}
}

// Cancel ends a watch and queues a response that confirms it, the last one of the watch. If the
// stream has no watch with the ID, there is no response. A watch that a compaction has ended keeps
// its ID until it is canceled.
//
// Errors: ErrClosed, or the context's error.
func (s *Stream) Cancel(ctx context.Context, id int64) error {
	if err := s.acquireControl(ctx); err != nil {
		return err
	}

	s.hub.mu.Lock()
	defer s.hub.mu.Unlock()
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.mu.closed {
		s.releaseControl()
		return ErrClosed
	}

	w := s.mu.watchers[id]
	if w == nil {
		s.releaseControl()
		return nil
	}

	s.removeWatcher(w)
	current, _ := s.hub.history.Revisions()
	s.pushControl(Response{WatchID: id, Revision: current, Canceled: true})
	return nil
}

// removeWatcher removes a watcher that was canceled, or whose stream was closed. The caller holds
// the locks of the hub and of the stream.
func (s *Stream) removeWatcher(w *watcher) {
	// The state says where the watcher is indexed and counted. The state gone needs no case: such a
	// watcher fell behind while the stream was closing, and is no longer indexed or counted.
	switch w.state {
	case live:
		s.hub.mu.index.remove(w)
		s.hub.stats.countEnd()
	case lagging:
		// The watcher stays in the list of laggards, which saves a search. nextLaggard drops it
		// when it reaches the front. A client cannot fill the list with canceled watchers: Cancel
		// blocks unless the client reads its responses, and Next calls nextLaggard before it takes
		// a response from the queue.
		s.mu.unsynced--
		s.hub.stats.catchingUp.Add(-1)
		s.hub.stats.countEnd()
	case compacted: // endCompacted has already updated the hub's counts
		s.mu.unsynced--
	}

	w.state = gone
	s.hub.prev.remove(w)
	if s.limiter != nil {
		s.limiter.Release()
	}
	delete(s.mu.watchers, w.id)
	delete(s.mu.futureWatchers, w.id)
	if w.notify {
		s.removeNotify(w)
	}
}

// closeChunk is how many watchers Close removes during one hold of the hub's lock.
const closeChunk = 1024

// Close ends all watches of the stream and unblocks Next. It may be called more than once.
func (s *Stream) Close() {
	s.mu.Lock()
	if s.mu.closed {
		s.mu.Unlock()
		return
	}

	s.mu.closed = true
	close(s.done)

	s.releaseReservation()
	for _, e := range s.mu.queue[s.mu.head:] {
		s.hub.stats.pending.Add(-int64(len(e.Events)))
	}
	s.mu.queue, s.mu.head = nil, 0
	s.mu.laggards, s.mu.progressDue = nil, nil

	watchers := make([]*watcher, 0, len(s.mu.watchers))
	for _, w := range s.mu.watchers {
		watchers = append(watchers, w)
	}
	s.mu.Unlock()

	// Removing a watcher needs Hub.mu, which must be locked before Stream.mu. Remove the watchers
	// in chunks, so that a stream with many of them does not block the hub for long.
	for chunk := range slices.Chunk(watchers, closeChunk) {
		s.hub.mu.Lock()
		s.mu.Lock()
		for _, w := range chunk {
			s.removeWatcher(w)
		}
		s.mu.Unlock()
		s.hub.mu.Unlock()
	}

	s.hub.stats.streams.Add(-1)
}

// queueEvents queues the events of one revision for a live watcher. If they do not fit into the
// queue, it returns false, and the watcher will read them from the history. The caller must then
// remove the watcher from the index. The locks of the hub and of the stream are held.
func (s *Stream) queueEvents(w *watcher, rev int64, b *eventBatch) bool {
	if s.mu.closed || s.isOutdated() {
		// Close removes the watcher soon; until then nothing must be queued for it.
		return true
	}

	opts := &s.hub.opts
	// A queue without events accepts a response of any size.
	exceedsBytes := s.mu.bytes > 0 && s.mu.bytes+b.bytes > opts.QueueBytes
	if s.mu.responses >= opts.QueueResponses || exceedsBytes {
		s.beginBacklog()
		s.startCatchUp(w, rev)
		return false
	}

	w.nextRevision = rev + 1
	w.progress.noteEvents(rev)
	s.mu.responses++
	s.hub.stats.pending.Add(int64(len(b.events)))
	s.appendResponse(queuedResponse{Response: w.newResponse(rev, b.events), bytes: b.bytes})

	// If Next sleeps, or is in a pause that must end now, it does not see the response by itself.
	// So list the stream for Hub.dispatch, which wakes Next or sends in its place once all events
	// are queued. Clearing the two flags keeps the stream from being listed twice.
	if s.mu.isSleeping || s.mustEndPause() {
		s.mu.isSleeping, s.mu.isPausing = false, false
		s.hub.sleepingStreams = append(s.hub.sleepingStreams, s)
	}
	return true
}

// startCatchUp makes a watcher read its events from the history, from the revision next on, until
// it has caught up with the hub. If the watcher is in the hub's index, the caller must remove it
// from there. The locks of the hub and of the stream are held.
func (s *Stream) startCatchUp(w *watcher, next int64) {
	w.state = lagging
	w.nextRevision = next
	w.barrier = s.mu.pushed // the responses that are queued now come first
	if s.mu.closed {
		// The stream is closing, so there is nothing to catch up for. Count the watcher as ended
		// here. Close still calls removeWatcher for it, and the state gone keeps that call from
		// removing it from the index and the counts a second time.
		w.state = gone
		s.hub.stats.countEnd()
		return
	}

	s.mu.laggards = append(s.mu.laggards, w)
	s.mu.unsynced++
	s.hub.stats.catchingUp.Add(1)
	s.hub.prev.updateState(w)
	s.notifyNext()
}

func (s *Stream) pushControl(r Response) { s.pushResponse(queuedResponse{Response: r, control: true}) }

func (s *Stream) pushResponse(e queuedResponse) {
	s.appendResponse(e)
	s.notifyNext()
}

// appendResponse adds a response to the queue, without waking Next. Stream.mu is held.
func (s *Stream) appendResponse(e queuedResponse) {
	// Moving the queued entries to the front bounds the slice to twice the longest queue.
	if s.mu.head > 0 && len(s.mu.queue) == cap(s.mu.queue) {
		n := copy(s.mu.queue, s.mu.queue[s.mu.head:])
		clear(s.mu.queue[n:])
		s.mu.queue, s.mu.head = s.mu.queue[:n], 0
	}

	s.mu.queue = append(s.mu.queue, e)
	s.mu.bytes += e.bytes
	s.mu.pushed++
}

// notifyNext wakes Next if it sleeps. Stream.mu is held.
func (s *Stream) notifyNext() {
	if !s.mu.isSleeping {
		return
	}
	s.mu.isSleeping = false
	s.wakeUp()
}

func (s *Stream) wakeUp() {
	select {
	case s.wake <- struct{}{}:
	default:
	}
}
