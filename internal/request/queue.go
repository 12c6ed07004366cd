package request

import (
	"context"
	"slices"
	"sort"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

const (
	// MaxMemoryWait is the longest time that a request waits for memory. Many clients set no
	// deadline and do not repeat a refused request, so it covers a burst of several gigabytes.
	MaxMemoryWait = 2 * time.Minute
	// waiterBytes is the memory of a waiting request besides its message: stack, stream and header.
	waiterBytes = 16 << 10
	// maxQueueBytes limits the queue of a large budget to 16,384 requests, because each release of
	// memory may scan it.
	maxQueueBytes = 256 << 20
)

// waitQueue has the requests that wait for memory. They hold no reservation meanwhile, so they
// cannot block each other.
//
// The order is that of fair queueing: each client with waiting requests gets an equal share of the
// bytes. So a client with many requests does not delay the single request of another one.
type waitQueue struct {
	length  atomic.Int64 // len(waiters), for readers without the lock
	refused atomic.Int64

	stopped  chan struct{} // closed by Stop
	stopOnce sync.Once

	// mu guards the following fields. It also makes checking and reserving memory one step.
	mu sync.Mutex

	waiters []*Waiter                 // sorted by rank, and then by arrival
	clients map[string]*waitingClient // only those with waiters
	modest  int                       // how many waiters have modest responses
	weight  int64                     // the memory that the waiters themselves take

	// served is the queue's virtual time: the bytes that a client would have been granted so far if
	// it had always been waiting.
	served int64

	// isStuck is true if no waiter was granted memory since the last call of unblock. overtakers
	// are the reservations that unblock has granted out of order.
	isStuck    bool
	overtakers []*Reservation
}

// waitingClient is a client with requests in the queue.
type waitingClient struct {
	wanted int64 // bytes, of all its waiters

	// isSlow is true if a response was aborted because the client did not read it. The client then
	// gets one response at a time, or its next requests would fill the budget again.
	isSlow bool
	latest *Reservation
}

func (c *waitingClient) isThrottled() bool { return c.isSlow && c.latest.Bytes() > 0 }

// Waiter is a request that waits for the memory of its response, once or several times.
type Waiter struct {
	budget *Budget
	client string
	queued *waitingClient // the client's entry in the queue, during a wait
	weight int64
	giveUp time.Time

	// rank is the virtual time at which the request is due. Later waits keep that of the first one.
	rank  int64
	bytes int64 // wanted in the current or last wait

	// outcome gets one element when the waiter leaves the queue: its reservation, or nil.
	outcome chan *Reservation
}

// NewWaiter returns the waiter for a request that has got a NoRoomError. requestBytes is the size
// of the request's message.
func (b *Budget) NewWaiter(client string, requestBytes int) *Waiter {
	return &Waiter{
		budget:  b,
		client:  client,
		weight:  waiterBytes + int64(requestBytes),
		giveUp:  time.Now().Add(MaxMemoryWait),
		outcome: make(chan *Reservation, 1),
	}
}

// Wait blocks until it has reserved at least n bytes. The request must hold no other reservation.
// The error is that of ctx, or rpctypes.ErrGRPCRequestTooManyRequests if the queue is full or the
// request has waited for MaxMemoryWait. After Stop it is rpctypes.ErrGRPCStopped.
func (w *Waiter) Wait(ctx context.Context, n int64) (*Reservation, error) {
	// A range learns its size only while it runs. Doubling bounds how often it begins again. It
	// must not make the request wait for the largest response without need.
	w.bytes = max(n, 2*w.bytes)
	if large := w.budget.LargeResponse(); n <= large {
		w.bytes = min(w.bytes, large)
	}
	w.enter()
	w.budget.deliveries.requestChecks()

	select {
	case granted := <-w.outcome:
		if granted != nil {
			return granted, nil
		}
	case <-time.After(time.Until(w.giveUp)):
		w.leave()
	case <-ctx.Done():
		w.leave()
		return nil, ctx.Err()
	case <-w.budget.queue.stopped:
		w.leave()
		return nil, rpctypes.ErrGRPCStopped
	}

	w.budget.queue.refused.Add(1)
	return nil, rpctypes.ErrGRPCRequestTooManyRequests
}

// enter adds the waiter to the queue.
func (w *Waiter) enter() {
	b, q := w.budget, &w.budget.queue
	q.mu.Lock()
	defer q.mu.Unlock()

	if q.clients[w.client] == nil {
		q.clients[w.client] = &waitingClient{}
	}
	w.queued = q.clients[w.client]
	w.queued.wanted += w.bytes
	if b.isModest(w.bytes) {
		q.modest++
	}
	q.weight += w.weight
	if w.rank == 0 {
		w.rank = q.served + w.queued.wanted
	}
	at := sort.Search(len(q.waiters), func(i int) bool { return q.waiters[i].rank > w.rank })
	q.waiters = slices.Insert(q.waiters, at, w)
	q.length.Add(1)

	// Memory that was released before length rose has woken no waiter.
	b.grantLocked()

	// A full queue refuses the requests that are due last, and so those of the client that wants
	// the most.
	for q.weight > min(b.limit, maxQueueBytes) {
		q.remove(len(q.waiters)-1, nil)
	}
}

// leave ends a wait early, and releases any memory that was granted meanwhile.
func (w *Waiter) leave() {
	q := &w.budget.queue
	q.mu.Lock()
	if at := slices.Index(q.waiters, w); at >= 0 {
		q.remove(at, nil)
		w.budget.grantLocked() // the next waiter may want less
	}
	q.mu.Unlock()

	(<-w.outcome).Release()
}

// remove takes a waiter out of the queue, and passes it its outcome. Called with the lock.
func (q *waitQueue) remove(at int, granted *Reservation) {
	w := q.waiters[at]
	q.waiters = slices.Delete(q.waiters, at, at+1)
	q.length.Add(-1)
	q.weight -= w.weight
	if w.budget.isModest(w.bytes) {
		q.modest--
	}
	if w.queued.wanted -= w.bytes; w.queued.wanted == 0 {
		delete(q.clients, w.client)
	}
	w.outcome <- granted
}

// grant reserves memory for the waiters that are due, after memory was released.
func (b *Budget) grant() {
	if b.Waiting() > 0 {
		b.queue.mu.Lock()
		defer b.queue.mu.Unlock()
		b.grantLocked()
	}
}

// grantLocked is grant for callers with the queue's lock.
func (b *Budget) grantLocked() {
	q := &b.queue
	isBlocked := false // an earlier waiter needs the memory that is free
	for at := 0; at < len(q.waiters) && (!isBlocked || q.modest > 0); {
		switch w := q.waiters[at]; {
		case w.queued.isThrottled():
		case b.fitsAsModest(nil, w.bytes) || !isBlocked && b.fits(nil, w.bytes):
			b.grantTo(at)
			continue
		case w.bytes > b.LargeResponse() && b.largest.Load() != nil:
			// The largest response may take minutes. Others can use the memory beside it until
			// then.
		default:
			isBlocked = true
		}
		at++
	}
}

// grantTo reserves the memory for the waiter at an index, and removes it. Called with the lock.
func (b *Budget) grantTo(at int) *Reservation {
	q := &b.queue
	w := q.waiters[at]
	granted := b.admit(&Reservation{budget: b, waiter: w}, w.bytes)
	w.queued.latest = granted
	q.served += w.bytes / int64(len(q.clients))
	q.isStuck = false
	q.remove(at, granted)
	return granted
}

// unblock lets the waiters that fit overtake the others, if the queue has not moved since the last
// call. The first waiter then waits for slow responses, and the free memory would lie idle. It
// cannot starve, because the next ones may overtake only after these have released their memory.
func (b *Budget) unblock() {
	q := &b.queue
	q.mu.Lock()
	defer q.mu.Unlock()

	q.overtakers = slices.DeleteFunc(q.overtakers, func(r *Reservation) bool { return r.Bytes() == 0 })
	if q.isStuck && len(q.overtakers) == 0 {
		for at := 0; at < len(q.waiters); {
			if w := q.waiters[at]; !w.queued.isThrottled() && b.fits(nil, w.bytes) {
				q.overtakers = append(q.overtakers, b.grantTo(at))
			} else {
				at++
			}
		}
	}
	q.isStuck = true
}

// throttleClient records that the client of a response reads too slowly. The client is known only
// if the response has waited.
func (r *Reservation) throttleClient() {
	if r.waiter == nil {
		return
	}
	q := &r.budget.queue
	q.mu.Lock()
	defer q.mu.Unlock()
	if c := q.clients[r.waiter.client]; c != nil {
		c.isSlow = true
	}
}

// Stop ends all present and later waits, so that clients turn to other members.
func (b *Budget) Stop() { b.queue.stopOnce.Do(func() { close(b.queue.stopped) }) }

// Waiting returns how many requests wait for memory.
func (b *Budget) Waiting() int64 { return b.queue.length.Load() }

// Refused returns how many requests were refused because the queue was full or they had waited too
// long.
func (b *Budget) Refused() int64 { return b.queue.refused.Load() }
