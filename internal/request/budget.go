package request

import (
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/dolmen-io/dolmen/internal/base/slots"
)

const (
	// SmallResponse is the size in bytes up to which a response is not counted, because the stack,
	// stream and header of its request take more memory.
	SmallResponse = 4 << 10
	// slowResponse is the size in bytes from which building and encrypting a response takes
	// milliseconds.
	slowResponse = 1 << 20
	// DefaultResponseBytes is the default limit of the memory for responses in progress.
	DefaultResponseBytes = 256 << 20
	// MinStreamChunk is the size in bytes that the next message of a stream may always have, even
	// if the budget is exhausted. So a stream that has begun continues in small chunks. The size
	// equals the unsent data that the transport allows for a stream.
	MinStreamChunk = 64 << 10
	// spareShare is the part of the budget that the largest response and all streams leave to the
	// other responses: a quarter.
	spareShare = 4
	// A modest response has at most 1/modestShare of the budget. Such responses do not wait while
	// they together have at most 1/allModestShare of it, even if others fill the budget. So reads
	// of single objects go on during a burst of lists.
	modestShare    = 256
	allModestShare = 16
)

// Budget bounds the memory of responses in progress: those that are being built, and those that
// have been built but not yet handed to their sockets. It counts the bytes of each message once.
//
// A request waits before its response is built if that does not fit (see Waiter). But one response
// at a time may have any size. It leaves a quarter of the budget to the others.
//
// Chunks of watch streams never wait. They are small while half of the budget is in use. Together
// they count as at most half of the budget, so clients that do not read their watches cannot hold
// up all other requests.
//
// While requests wait, Run ends the responses that clients read too slowly. The methods may be
// called from any goroutine.
type Budget struct {
	limit int64

	// streamBytes are the bytes that chunks of watch streams have reserved, and unaryBytes those of
	// all other responses. unaryBytes includes largest and modestBytes.
	unaryBytes, modestBytes, streamBytes atomic.Int64

	// largest is the single response that may have any size: the first one with more than a quarter
	// of the budget, nil if there is none.
	largest atomic.Pointer[Reservation]

	queue      waitQueue
	deliveries deliveries
	relays     sync.Map // the open relays, by ID
}

// NewBudget returns a budget of the given number of bytes; 0 or less means DefaultResponseBytes.
func NewBudget(limit int64) *Budget {
	if limit <= 0 {
		limit = DefaultResponseBytes
	}
	return &Budget{
		limit:      limit,
		queue:      waitQueue{clients: map[string]*waitingClient{}, stopped: make(chan struct{})},
		deliveries: deliveries{newWaiter: make(chan struct{}, 1)},
	}
}

// Limit returns the bytes of the budget.
func (b *Budget) Limit() int64 { return b.limit }

// LargeResponse returns the size in bytes that the largest response and all streams leave to the
// other responses. Only one response at a time may be larger.
func (b *Budget) LargeResponse() int64 { return b.limit / spareShare }

// Used returns the bytes of responses in progress.
func (b *Budget) Used() int64 { return b.unaryBytes.Load() + b.streamBytes.Load() }

// NoRoomError says that a response cannot have its memory now. Its request should release its
// reservation, wait with a Waiter, and begin again.
type NoRoomError struct {
	Bytes int64 // the response needs at least as many
}

func (e NoRoomError) Error() string {
	return fmt.Sprintf("no room for a response of %d bytes", e.Bytes)
}

// Reservation is the part of a budget that one response has reserved. A nil Reservation has
// reserved nothing. Only one goroutine at a time may change it; Release may be called on any.
type Reservation struct {
	budget  *Budget
	isChunk bool // it counts in budget.streamBytes
	size    atomic.Int64

	isAdmitted bool // see IsAdmitted
	isLasting  bool // see ResizeLasting

	// waiter is set if the response had its turn in the queue. It may then grow while others wait.
	waiter *Waiter

	// deliveryPosition is the reservation's position in the list of budget.deliveries, counted from
	// 1. It is 0 if the reservation is not in the list. It changes only under deliveries.mu.
	deliveryPosition atomic.Int64
}

// Grow grows the reservation s to n bytes and returns it. If s is nil, Grow creates the
// reservation. It returns s unchanged, even a nil one, if s already has at least n bytes or n is at
// most SmallResponse.
//
// If n bytes do not fit into the budget, or other requests are due first, Grow returns s unchanged
// and a NoRoomError. It does not wait.
func (b *Budget) Grow(s *Reservation, n int64) (*Reservation, error) {
	if n <= s.Bytes() || n <= SmallResponse {
		return s, nil
	}
	if n >= slowResponse {
		slots.Widen()
	}

	// Modest responses are frequent, and take no lock. So each processor may exceed their share by
	// one response.
	if b.fitsAsModest(s, n) {
		return b.admit(s, n), nil
	}

	b.queue.mu.Lock()
	defer b.queue.mu.Unlock()
	isDue := b.Waiting() == 0 || s != nil && s.waiter != nil
	if !isDue || !b.fits(s, n) {
		return s, NoRoomError{Bytes: n}
	}
	return b.admit(s, n), nil
}

// admit grows s, which may be nil, to n bytes that were found to fit.
func (b *Budget) admit(s *Reservation, n int64) *Reservation {
	if s == nil {
		s = &Reservation{budget: b}
	}
	s.isAdmitted = true
	b.setSize(s, n)
	return s
}

// fits reports whether the budget has room for growing s, which may be nil, to n bytes. Streams
// count as at most half of the budget. The largest response and the streams together count as at
// most three quarters, even if they take more.
func (b *Budget) fits(s *Reservation, n int64) bool {
	// In this order, a concurrent release of the largest response cannot be subtracted twice.
	all := b.unaryBytes.Load() - s.Bytes() + n
	holder := b.largest.Load()
	largest := holder.Bytes()
	if n > b.LargeResponse() && (holder == nil || holder == s) {
		largest = n
	}
	others := all - largest
	return others+min(largest+min(b.streamBytes.Load(), b.limit/2), b.limit-b.LargeResponse()) <= b.limit
}

// fitsAsModest is fits for the share of modest responses.
func (b *Budget) fitsAsModest(s *Reservation, n int64) bool {
	return b.isModest(n) && b.modestBytes.Load()-s.Bytes()+n <= b.limit/allModestShare
}

func (b *Budget) isModest(n int64) bool { return n <= b.limit/modestShare }

// modestPart returns how much the reservation adds to modestBytes if it has n bytes.
func (r *Reservation) modestPart(n int64) int64 {
	if r.isLasting || !r.budget.isModest(n) {
		return 0
	}
	return n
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
	b.setSize(s, n)
	b.grant()
	return s
}

// ResizeLasting is Resize for a range stream, which keeps one reservation for all its chunks.
// However small that is, it leaves the share of modest responses to others.
func (b *Budget) ResizeLasting(s *Reservation, n int64) *Reservation {
	if s == nil {
		s = &Reservation{budget: b}
	}
	b.modestBytes.Add(-s.modestPart(s.Bytes()))
	s.isLasting = true
	return b.Resize(s, n)
}

// ResizeChunk is Resize for a chunk of a watch stream.
func (b *Budget) ResizeChunk(s *Reservation, n int64) *Reservation {
	if s == nil && n > SmallResponse {
		s = &Reservation{budget: b, isChunk: true}
	}
	return b.Resize(s, n)
}

// ChunkRoom returns how many bytes a stream with the reservation s may reserve for its next chunks,
// if it would like to have want. Chunks are large only while less than half of the budget is in use
// and no request waits. The result is at least min(want, MinStreamChunk), so that every stream can
// continue.
func (b *Budget) ChunkRoom(s *Reservation, want int64) int64 {
	left := int64(0)
	if b.Waiting() == 0 {
		left = b.limit/2 - b.Used() + s.Bytes()
	}
	return min(want, max(left, MinStreamChunk))
}

// GrowChunk reserves memory for the next chunk of a watch, before the chunk is built. The caller
// would like to send want bytes. s is the chunk's reservation so far, nil if there is none.
// GrowChunk returns the reservation and the number of bytes that the chunk may have.
//
// The chunk may get fewer than want bytes (see ChunkRoom), but it keeps its reservation.
func (b *Budget) GrowChunk(s *Reservation, want int64) (*Reservation, int64) {
	least := max(min(want, MinStreamChunk), s.Bytes())
	n := max(b.ChunkRoom(s, want), least)
	s = b.ResizeChunk(s, n)

	if n > least && b.Used() > b.limit/2 { // other goroutines have reserved memory since the calculation
		n = least
		s = b.ResizeChunk(s, n)
	}
	return s, n
}

// setSize sets a reservation to n bytes, and updates the budget's counters and its largest
// response.
func (b *Budget) setSize(s *Reservation, n int64) {
	old := s.size.Swap(n)
	if s.isChunk {
		b.streamBytes.Add(n - old)
		return
	}

	b.unaryBytes.Add(n - old)
	b.modestBytes.Add(s.modestPart(n) - s.modestPart(old))
	switch largest := b.largest.Load(); {
	case largest == nil && n > b.LargeResponse():
		b.largest.CompareAndSwap(nil, s)
	case largest == s && n <= b.LargeResponse():
		b.largest.CompareAndSwap(s, nil)
	}
}

// IsAdmitted reports whether the response had to fit into the budget. Other responses, such as the
// previous value of a put, are only counted.
func (r *Reservation) IsAdmitted() bool { return r != nil && r.isAdmitted }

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
	r.budget.grant()
	if r.deliveryPosition.Load() != 0 {
		r.budget.deliveries.remove(r)
	}
}
