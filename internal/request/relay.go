package request

import (
	"math/rand/v2"
	"strconv"
	"sync"
)

// RelayMetadata is the field of a call's metadata that has the ID of its Relay.
const RelayMetadata = "dolmen-relay"

// RelayFactor is the memory that a response needs while it is converted to JSON, as a multiple of
// the size of its gRPC message. This covers the decoded message, the JSON, which is a third longer,
// and the smaller buffers from which the JSON was copied while it grew.
const RelayFactor = 4

// Relay holds the memory of a response that the JSON gateway gets from a service and passes on.
//
// The service reserves the memory for both, before it builds the response. The gateway could not
// wait for its part: it would hold the response meanwhile, and a write would already have taken
// effect.
type Relay struct {
	budget *Budget
	id     string

	mu struct {
		sync.Mutex
		reservation *Reservation
		closed      bool
	}
}

// OpenRelay returns the relay for one call. The caller must close it.
func (b *Budget) OpenRelay() *Relay {
	// Clients can send any metadata, so they must not be able to guess the ID of another call.
	r := &Relay{budget: b, id: strconv.FormatUint(rand.Uint64(), 36)}
	b.relays.Store(r.id, r)
	return r
}

// FindRelay returns the open relay with an ID, nil if there is none.
func (b *Budget) FindRelay(id string) *Relay {
	found, _ := b.relays.Load(id)
	r, _ := found.(*Relay)
	return r
}

// ID returns the value for RelayMetadata.
func (r *Relay) ID() string { return r.id }

// Keep takes over the reservation s of a finished response with the given size. It returns the
// reservation that the response carries instead. A call has only one response.
func (r *Relay) Keep(s *Reservation, size int64) *Reservation {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.mu.closed || size <= SmallResponse {
		return r.budget.Resize(s, size)
	}

	r.mu.reservation = r.budget.Resize(s, RelayFactor*size)
	return &Reservation{budget: r.budget, isAdmitted: s.IsAdmitted()}
}

// Deliver counts a response that the gateway has received, also if the service has reserved
// nothing, and registers it as Reservation.Deliver does. It must not be called after Close.
func (r *Relay) Deliver(size int64, d Delivery) {
	if size <= SmallResponse {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.mu.reservation = r.budget.Resize(r.mu.reservation, RelayFactor*size)
	r.mu.reservation.Deliver(d)
}

// Close releases the memory. It does nothing for a nil relay.
func (r *Relay) Close() {
	if r == nil {
		return
	}
	r.budget.relays.Delete(r.id)

	r.mu.Lock()
	defer r.mu.Unlock()
	r.mu.closed = true
	r.mu.reservation.Release()
}
