package request

import (
	"context"
	"maps"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/chans"
)

const (
	// deliveryCheckInterval is the time between two checks for slow clients, which take place only
	// while requests wait for memory.
	deliveryCheckInterval = time.Second
	// Within slowChecks checks, a client must read at least MinDeliveryBytes of a response, which
	// is possible even on a very slow link. It must also read at least the fraction
	// 1/minDeliveryShare of the response, so that the memory is free again after some minutes.
	slowChecks       = 5
	MinDeliveryBytes = 64 << 10
	minDeliveryShare = 100
	// quietDeliveryChecks is the number of checks without a waiting request after which the checks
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
	newWaiter chan struct{} // has an element if a request has begun to wait
	ended     atomic.Int64  // the number of responses that Run has aborted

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
func (d *deliveries) requestChecks() { chans.Wake(d.newWaiter) }

// EndedDeliveries returns how many responses Run has ended.
func (b *Budget) EndedDeliveries() int64 { return b.deliveries.ended.Load() }

// Run ends responses that clients read too slowly, until ctx ends. It does so only while other
// requests wait for memory.
func (b *Budget) Run(ctx context.Context, lg *zap.Logger) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-b.deliveries.newWaiter:
		}
		b.checkWhileWaiting(ctx, lg)
	}
}

// checkWhileWaiting checks for slow clients at intervals, until no request has waited during
// quietDeliveryChecks checks.
func (b *Budget) checkWhileWaiting(ctx context.Context, lg *zap.Logger) {
	ticker := time.NewTicker(deliveryCheckInterval)
	defer ticker.Stop()

	d := &b.deliveries
	paces := map[*Reservation]*pace{} // how fast the clients read, as far as earlier checks have seen
	for quietChecks := 0; quietChecks < quietDeliveryChecks; quietChecks++ {
		if n := d.endSlow(paces); n > 0 {
			d.ended.Add(n)
			lg.Warn("aborted responses that clients read too slowly, because other requests waited for memory",
				zap.Int64("responses", n))
		}

		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		}

		select {
		case <-d.newWaiter:
		default:
			if b.Waiting() == 0 {
				continue
			}
		}
		quietChecks = 0
		b.unblock()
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
			response.throttleClient()
			response.Abort(stuck)

			// Count each response only once. An aborted response can be found slow again, if its
			// connection is blocked.
			if !p.ended {
				p.ended = true
				ended++
			}
		}
	}

	// Forget the responses that have left the list.
	maps.DeleteFunc(paces, func(r *Reservation, _ *pace) bool { return !inList[r] })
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
