package request

import (
	"context"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.uber.org/zap"
)

const (
	// SmallResponse is the size in bytes up to which a response is not counted, because the stack,
	// stream and header of its request take more memory.
	SmallResponse = 4 << 10
	// DefaultResponseBytes is the default limit of the memory for responses in progress.
	DefaultResponseBytes = 256 << 20
	// MinStreamChunk is the size in bytes that the next message of a stream may always have, even
	// if the budget is exhausted. So a stream that has begun continues in small chunks. The size
	// equals the unsent data that both transports allow for a stream.
	MinStreamChunk = 64 << 10
	// gcInterval is the shortest interval between two garbage collections that Budget.recordRefusal
	// starts. With ten million keys a collection takes a second on one processor.
	gcInterval = 10 * time.Second
	// spareShare is the part of the budget that the largest response and all streams leave to the
	// other responses: a quarter.
	spareShare = 4
)

// Budget bounds the memory of responses in progress: those that are being built, and those that
// have been built but not yet handed to their sockets. It counts the bytes of each message once.
//
// A single response (that of a unary call) is refused before it is built if it does not fit. But
// one response at a time may have any size. It leaves a quarter of the budget to the others.
//
// Chunks of streams are never refused. They are small while half of the budget is in use. Together
// they count as at most half of the budget, so clients that do not read their streams cannot cause
// refusals of all other requests.
//
// While responses are refused, Run ends those that clients read too slowly. The methods may be
// called from any goroutine.
type Budget struct {
	limit int64

	// unaryBytes and streamBytes are the bytes that single responses and chunks of streams have
	// reserved. unaryBytes includes largest.
	unaryBytes, streamBytes atomic.Int64

	// largest is the single response that may have any size: the first one with more than a quarter
	// of the budget, nil if there is none.
	largest atomic.Pointer[Reservation]

	deliveries deliveries
	refused    atomic.Int64

	// The following fields limit the garbage collections that recordRefusal starts.
	begun     time.Time
	lastGC    atomic.Int64 // nanoseconds since begun, 0 for never
	gcRunning atomic.Bool
	runGC     func() // the garbage collector
}

// NewBudget returns a budget of the given number of bytes; 0 or less means DefaultResponseBytes.
func NewBudget(limit int64) *Budget {
	if limit <= 0 {
		limit = DefaultResponseBytes
	}
	return &Budget{
		limit:      limit,
		begun:      time.Now(),
		runGC:      runtime.GC,
		deliveries: deliveries{newRefusal: make(chan struct{}, 1)},
	}
}

// Limit returns the bytes of the budget.
func (b *Budget) Limit() int64 { return b.limit }

// LargeResponse returns the size in bytes that the largest response and all streams leave to the
// other responses. Only one response at a time may be larger.
func (b *Budget) LargeResponse() int64 { return b.limit / spareShare }

// Used returns the bytes of responses in progress.
func (b *Budget) Used() int64 { return b.unaryBytes.Load() + b.streamBytes.Load() }

// Refused returns how many responses were refused.
func (b *Budget) Refused() int64 { return b.refused.Load() }

// Reservation is the part of a budget that one response has reserved. A nil Reservation has
// reserved nothing. Only one goroutine at a time may change it; Release may be called on any.
type Reservation struct {
	budget  *Budget
	isChunk bool // it counts in budget.streamBytes
	size    atomic.Int64

	// deliveryPosition is the reservation's position in the list of budget.deliveries, counted from
	// 1. It is 0 if the reservation is not in the list. It changes only under deliveries.mu.
	deliveryPosition atomic.Int64
}

// Reserve reserves n bytes for a response. The reservation is nil for a response of at most
// SmallResponse bytes. If the response does not fit into the budget, the error is
// rpctypes.ErrGRPCRequestTooManyRequests.
func (b *Budget) Reserve(n int64) (*Reservation, error) { return b.Grow(nil, n) }

// Grow grows the reservation s to n bytes and returns it. If s is nil, Grow creates the
// reservation. It returns s unchanged, even a nil one, if s already has at least n bytes or n is at
// most SmallResponse.
//
// If n bytes do not fit into the budget, Grow returns s unchanged and
// rpctypes.ErrGRPCRequestTooManyRequests. But if s is for a chunk of a stream, it always grows.
func (b *Budget) Grow(s *Reservation, n int64) (*Reservation, error) {
	oldSize := s.Bytes()
	if n <= oldSize || n <= SmallResponse {
		return s, nil
	}
	if s != nil && s.isChunk {
		return b.setSize(s, n), nil
	}

	grown := s
	if s == nil {
		grown = &Reservation{budget: b}
	}

	// Reserve before the check, so that concurrent calls cannot exceed the budget together.
	b.setSize(grown, n)
	if !b.fits() {
		b.setSize(grown, oldSize)
		b.recordRefusal()
		return s, rpctypes.ErrGRPCRequestTooManyRequests
	}
	return grown, nil
}

// fits reports whether all single responses fit into the budget. Streams count as at most half of
// the budget. The largest response and the streams together count as at most three quarters, even
// if they take more.
func (b *Budget) fits() bool {
	largest := b.largest.Load().Bytes()
	others := b.unaryBytes.Load() - largest
	return others+min(largest+min(b.streamBytes.Load(), b.limit/2), b.limit-b.LargeResponse()) <= b.limit
}

// Resize sets a reservation to n bytes and returns it. It is for memory that is already allocated,
// so it does so even if the budget is exceeded. A nil reservation has reserved nothing yet. For a
// response of at most SmallResponse bytes, Resize releases the reservation and returns nil.
func (b *Budget) Resize(s *Reservation, n int64) *Reservation {
	if n <= SmallResponse {
		s.Release()
		return nil
	}
	if s == nil {
		s = &Reservation{budget: b}
	}
	return b.setSize(s, n)
}

// ResizeChunk is Resize for a chunk of a stream. If the reservation was made for a single response,
// it counts for streams from now on.
func (b *Budget) ResizeChunk(s *Reservation, n int64) *Reservation {
	if s = b.Resize(s, n); s != nil && !s.isChunk {
		b.unaryBytes.Add(-n)
		b.largest.CompareAndSwap(s, nil)
		b.streamBytes.Add(n)
		s.isChunk = true
	}
	return s
}

// GrowChunk reserves memory for the next chunk of a stream, before the chunk is built. The caller
// would like to send want bytes. s is the chunk's reservation so far, nil if there is none.
// GrowChunk returns the reservation and the number of bytes that the chunk may have.
//
// Chunks grow only while less than half of the budget is in use. Therefore the chunk may get fewer
// than want bytes. But it keeps its reservation, and gets at least min(want, MinStreamChunk) bytes,
// so that every stream can continue.
func (b *Budget) GrowChunk(s *Reservation, want int64) (*Reservation, int64) {
	left := b.limit/2 - b.Used() + s.Bytes() // how large the chunk can be without exceeding half of the budget
	least := max(min(want, MinStreamChunk), s.Bytes())
	n := max(min(want, left), least)
	s = b.ResizeChunk(s, n)

	if n > least && b.Used() > b.limit/2 { // other goroutines have reserved memory since the calculation
		n = least
		s = b.ResizeChunk(s, n)
	}
	return s, n
}

// setSize sets a reservation to n bytes, and updates the budget's counters and its largest
// response.
func (b *Budget) setSize(s *Reservation, n int64) *Reservation {
	s.counter().Add(n - s.size.Swap(n))
	switch largest := b.largest.Load(); {
	case largest == nil && n > b.LargeResponse() && !s.isChunk:
		b.largest.CompareAndSwap(nil, s)
	case largest == s && n <= b.LargeResponse():
		b.largest.CompareAndSwap(s, nil)
	}
	return s
}

func (r *Reservation) counter() *atomic.Int64 {
	if r.isChunk {
		return &r.budget.streamBytes
	}
	return &r.budget.unaryBytes
}

// recordRefusal counts a refused response, and wakes Run to look for slow clients. It also starts a
// garbage collection, at most once in gcInterval.
//
// When a connection dies, grpc-go drops its queued messages without telling their owner. Only the
// garbage collector finds that these messages are unused, and then their reservations are released.
// While all responses are refused, the program allocates too little memory to start a collection by
// itself. The collection runs on its own goroutine, because the caller may be the reader of a
// connection and must not block.
func (b *Budget) recordRefusal() {
	b.refused.Add(1)
	b.deliveries.requestChecks()

	// now is at least 1, because a lastGC of 0 means that no collection was started yet.
	now, last := max(1, int64(time.Since(b.begun))), b.lastGC.Load()
	if last != 0 && now-last < int64(gcInterval) {
		return
	}
	if !b.gcRunning.CompareAndSwap(false, true) { // an earlier collection still runs
		return
	}

	b.lastGC.Store(now)
	go func() {
		defer b.gcRunning.Store(false)
		b.runGC()
	}()
}

// Bytes returns the size of the reservation.
func (r *Reservation) Bytes() int64 {
	if r == nil {
		return 0
	}
	return r.size.Load()
}

// Release returns the reservation's bytes to the budget. Further calls do nothing.
func (r *Reservation) Release() {
	if r == nil {
		return
	}
	r.budget.setSize(r, 0)
	if r.deliveryPosition.Load() != 0 {
		r.budget.deliveries.remove(r)
	}
}

const (
	// deliveryCheckInterval is the time between two checks for slow clients, which take place only
	// while responses are refused.
	deliveryCheckInterval = time.Second
	// Within slowChecks checks, a client must read at least MinDeliveryBytes of a response, which
	// is possible even on a very slow link. It must also read at least the fraction
	// 1/minDeliveryShare of the response, so that the memory is free again after some minutes.
	slowChecks       = 5
	MinDeliveryBytes = 64 << 10
	minDeliveryShare = 100
	// quietDeliveryChecks is the number of checks without a refused response after which the checks
	// end.
	quietDeliveryChecks = 2 * slowChecks
)

// Delivery is a response that is being sent to a client. The transport implements it. The methods
// may be called on any goroutine, also after the response has ended.
type Delivery interface {
	// Progress returns how much of the response was sent.
	Progress() Progress
	// Abort ends the response because its client reads it too slowly. closeConnection says that the
	// connection is stuck, so that other responses cannot be sent on it either. It must then be
	// closed.
	Abort(closeConnection bool)
}

// Progress is how much of a response was sent, in bytes.
type Progress struct {
	Sent, Unsent int64

	// ConnectionSent is how much the connection has sent, for all of its responses together.
	ConnectionSent int64

	// AwaitsConnection is set if the connection cannot send more data at the moment. Otherwise the
	// response waits until the client reads its stream.
	AwaitsConnection bool
}

// deliveries tracks the responses with a Reservation that are being sent to clients.
type deliveries struct {
	newRefusal chan struct{} // has an element if a response was refused
	ended      atomic.Int64  // the number of responses that Run has aborted

	mu struct {
		sync.Mutex

		// list is unordered. Invariant: list[i].deliveryPosition == i+1.
		list []delivery
	}
}

type delivery struct {
	*Reservation
	Delivery
}

// Deliver registers the response of a reservation when it is ready to be sent, so that Run can end
// it if its client reads too slowly. Only the first call has an effect. It does not block.
func (r *Reservation) Deliver(d Delivery) {
	if r == nil || r.deliveryPosition.Load() != 0 {
		return
	}

	all := &r.budget.deliveries
	all.mu.Lock()
	defer all.mu.Unlock()
	all.mu.list = append(all.mu.list, delivery{r, d})
	r.deliveryPosition.Store(int64(len(all.mu.list)))
}

// remove removes the response of a reservation from the list, if it is there. The last response of
// the list takes its place.
func (d *deliveries) remove(s *Reservation) {
	d.mu.Lock()
	defer d.mu.Unlock()
	position := s.deliveryPosition.Swap(0) // counted from 1; 0 means that s is not in the list
	if position == 0 {
		return
	}

	index, last := int(position-1), len(d.mu.list)-1
	if index != last {
		moved := d.mu.list[last]
		d.mu.list[index] = moved
		moved.deliveryPosition.Store(position)
	}
	d.mu.list[last] = delivery{}
	d.mu.list = d.mu.list[:last]
}

// EndDelivery undoes Deliver, because the response was sent. The memory stays reserved until
// Release.
func (r *Reservation) EndDelivery() {
	if r != nil {
		r.budget.deliveries.remove(r)
	}
}

// requestChecks wakes Run to check for slow clients. It does not block.
func (d *deliveries) requestChecks() {
	select {
	case d.newRefusal <- struct{}{}:
	default:
	}
}

// EndedDeliveries returns how many responses Run has ended.
func (b *Budget) EndedDeliveries() int64 { return b.deliveries.ended.Load() }

// Run ends responses that clients read too slowly, until ctx ends. It does so only while other
// responses are refused for lack of memory.
func (b *Budget) Run(ctx context.Context, lg *zap.Logger) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-b.deliveries.newRefusal:
		}
		b.deliveries.checkWhileRefused(ctx, lg)
	}
}

// checkWhileRefused checks for slow clients at intervals, until no response was refused during
// quietDeliveryChecks checks.
func (d *deliveries) checkWhileRefused(ctx context.Context, lg *zap.Logger) {
	ticker := time.NewTicker(deliveryCheckInterval)
	defer ticker.Stop()

	paces := map[*Reservation]*pace{} // how fast the clients read, as far as earlier checks have seen
	for checksSinceRefusal := 0; checksSinceRefusal < quietDeliveryChecks; checksSinceRefusal++ {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		}

		select {
		case <-d.newRefusal: // a response was refused since the last check
			checksSinceRefusal = 0
		default:
		}

		if n := d.endSlow(paces); n > 0 {
			d.ended.Add(n)
			lg.Warn(
				"aborted responses that clients read too slowly, because others were refused for lack of memory",
				zap.Int64("responses", n))
		}
	}
}

// endSlow checks each response once, and ends those that their clients read too slowly. paces has
// the results of earlier checks, and is updated. ended is the number of responses that were ended.
func (d *deliveries) endSlow(paces map[*Reservation]*pace) (ended int64) {
	// Work on a copy, so that the transport is called without the lock.
	d.mu.Lock()
	list := append([]delivery(nil), d.mu.list...)
	d.mu.Unlock()

	inList := make(map[*Reservation]bool, len(list))
	for _, response := range list {
		inList[response.Reservation] = true
		p := paces[response.Reservation]
		if p == nil {
			p = &pace{}
			paces[response.Reservation] = p
		}

		if slow, stuck := p.check(response.Progress()); slow {
			response.Abort(stuck)

			// Count each response only once. An aborted response can be found slow again: with
			// grpc-go, it may stay in the list until the next garbage collection.
			if !p.ended {
				p.ended = true
				ended++
			}
		}
	}

	// Forget the responses that have left the list.
	for reservation := range paces {
		if !inList[reservation] {
			delete(paces, reservation)
		}
	}
	return ended
}

// pace records how fast a client reads a response. The speed is measured over periods of slowChecks
// checks. Only Run's goroutine uses it.
type pace struct {
	size   int64    // the highest number of unsent bytes in any check
	since  Progress // the progress at the beginning of the current period
	checks int      // checks in the current period, including the one that began it
	ended  bool     // whether the response was ended
}

// check records the progress of a response. Once in each period of slowChecks calls, it also judges
// the client; the other calls return false. slow reports that the client has read too little during
// the period. stuck reports that, in addition, the whole connection is blocked and has sent almost
// nothing.
func (p *pace) check(progress Progress) (slow, stuck bool) {
	p.size = max(p.size, progress.Unsent)
	p.checks++

	// The first check begins a period. So does a check that finds no unsent data, because the
	// client has then nothing to read.
	if p.checks == 1 || progress.Unsent == 0 {
		p.since, p.checks = progress, 1
		return false, false
	}
	if p.checks <= slowChecks { // a period ends slowChecks checks after the one that began it
		return false, false
	}

	// The period is over. Measure its progress, and begin the next one. The larger the response,
	// the more of it must have been sent.
	minSent := max(MinDeliveryBytes, p.size/minDeliveryShare)
	sent, sentByConnection := progress.Sent-p.since.Sent, progress.ConnectionSent-p.since.ConnectionSent
	p.since, p.checks = progress, 1

	// A response that has sent too little is still not slow if it only waits for its turn on a
	// connection that is busy with other responses.
	awaitsBusyConnection := progress.AwaitsConnection && sentByConnection >= minSent
	if sent >= minSent || awaitsBusyConnection {
		return false, false
	}
	stuck = progress.AwaitsConnection && sentByConnection < MinDeliveryBytes
	return true, stuck
}
