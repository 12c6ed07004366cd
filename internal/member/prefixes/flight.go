package prefixes

import (
	"context"
	"hash/maphash"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/prefix"
	"github.com/dolmen-io/dolmen/internal/request"
)

const (
	// The writes in flight of a prefix may take its limits divided by windowParts. A small limit on
	// keys still allows minWindowPuts puts, because updates count as well.
	windowParts   = 8
	minWindowPuts = 64

	// A waiting request counts as its size, its response, and waiterOverhead for its goroutine. The
	// waiters of one prefix may take maxLaneWaiting bytes, so that others get a part of maxWaiting.
	waiterOverhead = 16 << 10
	maxLaneWaiting = 64 << 20
	maxWaiting     = 256 << 20

	// maxUnsettled limits the prefixes that are remembered for writes with an unknown outcome.
	maxUnsettled = 1 << 16

	// settleRetry is the pause after a barrier has failed.
	settleRetry = 100 * time.Millisecond
)

// load is the most that some puts can add to a prefix.
type load struct{ bytes, puts int64 }

func (l load) plus(other load) load  { return load{l.bytes + other.bytes, l.puts + other.puts} }
func (l load) minus(other load) load { return load{l.bytes - other.bytes, l.puts - other.puts} }

// windowOf returns the load that a prefix with a limit may have in flight.
func windowOf(limit prefix.Limit) load {
	window := load{math.MaxInt64, math.MaxInt64}
	if limit.Bytes > 0 {
		window.bytes = limit.Bytes / windowParts
	}
	if limit.Keys > 0 {
		window.puts = max(limit.Keys/windowParts, minWindowPuts)
	}
	return window
}

// flights limits the writes in flight of each prefix: those that this member has admitted, but has
// not applied yet. The counts lack these writes, so each of them can exceed the limit.
//
// A member that lags keeps its writes in flight until it has applied them, and with them all
// earlier writes of other members. So its outdated counts admit only one window of writes.
type flights struct {
	seed    maphash.Seed
	timeout time.Duration   // of a wait
	halted  <-chan struct{} // ends all waits

	// settleDue has an element if unsettled has changed.
	settleDue chan struct{}

	mu struct {
		sync.Mutex

		// lanes has the prefixes with writes in flight or waiting, by the hash of their names.
		lanes map[uint64]lane

		// unsettled has the part of each lane's load that has ended with an unknown outcome.
		unsettled map[uint64]load

		// waiting is the memory of all waiters.
		waiting int64

		// isPaused makes all writes wait, because the keys are not counted.
		isPaused bool
	}
}

// lane has the writes of one prefix.
type lane struct {
	inFlight load
	waiters  []*waiter // in the order of arrival
	waiting  int64     // their memory
}

// fits reports whether the window has room for a claim. A claim that is larger than the window
// passes when nothing else is in flight.
func (l *lane) fits(c *claim) bool {
	sum := l.inFlight.plus(c.load)
	return l.inFlight == (load{}) || sum.bytes <= c.window.bytes && sum.puts <= c.window.puts
}

// claim is the load of one request on one lane.
type claim struct {
	lane         uint64
	load, window load
}

// waiter is a request that waits for room in a lane.
type waiter struct {
	claim
	memory   int64
	admitted chan struct{} // closed when the claim is in flight
}

// newFlights returns flights that are paused.
func newFlights(timeout time.Duration, halted <-chan struct{}) *flights {
	f := &flights{seed: maphash.MakeSeed(), timeout: timeout, halted: halted, settleDue: make(chan struct{}, 1)}
	f.mu.lanes, f.mu.unsettled, f.mu.isPaused = map[uint64]lane{}, map[uint64]load{}, true
	return f
}

// Flight is the room that a write has among the writes in flight of its prefixes.
type Flight struct {
	flights *flights
	claims  []claim
	room    [1]claim // the memory of claims for a write to one prefix
}

// Outcome tells whether a write that has ended can still take effect.
type Outcome bool

const (
	// Settled means that this member has applied the write, or that it has not entered the log.
	Settled Outcome = true
	// Unknown means that the write may still be applied, for example after a timeout.
	Unknown Outcome = false
)

// End ends the flight, which may be nil. It must be called once, and does not block.
func (fl *Flight) End(outcome Outcome) {
	if fl == nil {
		return
	}
	f := fl.flights
	f.mu.Lock()
	defer f.mu.Unlock()

	for _, c := range fl.claims {
		if outcome == Settled || len(f.mu.unsettled) >= maxUnsettled {
			f.releaseLocked(c.lane, c.load)
			continue
		}

		// The room stays taken, or a client could pass any number of writes by canceling them.
		f.mu.unsettled[c.lane] = f.mu.unsettled[c.lane].plus(c.load)
		chans.Wake(f.settleDue)
	}
}

// begin waits until each prefix has room for the sorted puts of a request. The Flight is nil if
// none of the prefixes has a limit on bytes or keys. maxValue is the size of the largest possible
// value. memory and the errors are those of await.
func (f *flights) begin(
	ctx context.Context, memory int64, rules *prefix.Rules, puts []limitedPut, maxValue int64,
) (*Flight, error) {
	// All requests take their lanes in the order of puts, so they cannot wait for each other.
	var fl *Flight
	for from := 0; from < len(puts); {
		to := prefixEnd(puts, from)
		rule, ofPrefix := &rules.List()[puts[from].rule], puts[from:to]
		from = to
		if rule.Limit.Bytes == 0 && rule.Limit.Keys == 0 {
			continue
		}

		c := f.newClaim(rule, ofPrefix, maxValue)
		if err := f.await(ctx, c, memory); err != nil {
			fl.End(Settled)
			return nil, err
		}
		if fl == nil {
			fl = &Flight{flights: f}
			fl.claims = fl.room[:0]
		}
		fl.claims = append(fl.claims, c)
	}
	return fl, nil
}

// newClaim returns the claim of puts with a common prefix.
func (f *flights) newClaim(rule *prefix.Rule, puts []limitedPut, maxValue int64) claim {
	c := claim{window: windowOf(rule.Limit)}
	if first := &puts[0]; first.prefixLen > 0 {
		c.lane = maphash.Bytes(f.seed, first.key[:first.prefixLen])
	} else {
		c.lane = maphash.String(f.seed, rule.Pattern)
	}

	for i := range puts {
		c.load = c.load.plus(load{bytes: puts[i].size, puts: 1})
		if puts[i].copiesValue { // a write in flight may enlarge the value before this put copies it
			c.load.bytes += maxValue
		}
	}
	return c
}

// await puts a claim in flight, after the earlier ones of its lane. memory is what the request
// takes while it waits.
//
// Errors: request.ErrWouldBlock if it has to wait and ctx forbids that, consensus.ErrBusy if too
// many requests wait, request.ErrTimeout, consensus.ErrStopped or the context's.
func (f *flights) await(ctx context.Context, c claim, memory int64) error {
	w, err := f.enter(c, memory, request.MayBlock(ctx))
	if w == nil {
		return err
	}

	timer := time.NewTimer(f.timeout)
	defer timer.Stop()
	select {
	case <-w.admitted:
		return nil
	case <-timer.C:
		err = request.ErrTimeout
	case <-ctx.Done():
		err = ctx.Err()
	case <-f.halted:
		err = consensus.ErrStopped
	}
	f.leave(w)
	return err
}

// enter puts a claim in flight if there is room. Otherwise it returns a waiter or an error.
func (f *flights) enter(c claim, memory int64, mayWait bool) (w *waiter, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()

	l := f.mu.lanes[c.lane]
	switch {
	case !f.mu.isPaused && len(l.waiters) == 0 && l.fits(&c):
		l.inFlight = l.inFlight.plus(c.load)
	case !mayWait:
		return nil, request.ErrWouldBlock
	case l.waiting >= maxLaneWaiting || f.mu.waiting >= maxWaiting:
		return nil, consensus.ErrBusy
	default:
		w = &waiter{claim: c, memory: memory, admitted: make(chan struct{})}
		l.waiters = append(l.waiters, w)
		l.waiting += memory
		f.mu.waiting += memory
	}
	f.mu.lanes[c.lane] = l
	return w, nil
}

// leave removes a waiter that has given up.
func (f *flights) leave(w *waiter) {
	f.mu.Lock()
	defer f.mu.Unlock()

	l := f.mu.lanes[w.lane]
	at := slices.Index(l.waiters, w)
	if at < 0 { // it was admitted meanwhile
		f.releaseLocked(w.lane, w.load)
		return
	}
	l.waiters = slices.Delete(l.waiters, at, at+1)
	l.waiting -= w.memory
	f.mu.waiting -= w.memory
	f.advanceLocked(w.lane, l)
}

// releaseLocked takes a load out of a lane. The caller holds f.mu.
func (f *flights) releaseLocked(id uint64, released load) {
	l := f.mu.lanes[id]
	l.inFlight = l.inFlight.minus(released)
	f.advanceLocked(id, l)
}

// advanceLocked admits the first waiters of a lane while they fit, and stores the lane. The caller
// holds f.mu.
func (f *flights) advanceLocked(id uint64, l lane) {
	for !f.mu.isPaused && len(l.waiters) > 0 && l.fits(&l.waiters[0].claim) {
		w := l.waiters[0]
		l.waiters = l.waiters[1:]
		l.waiting -= w.memory
		f.mu.waiting -= w.memory
		l.inFlight = l.inFlight.plus(w.load)
		close(w.admitted)
	}

	if l.inFlight == (load{}) && len(l.waiters) == 0 {
		delete(f.mu.lanes, id)
	} else {
		f.mu.lanes[id] = l
	}
}

// pause makes all further writes wait until resume is called.
func (f *flights) pause() {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.mu.isPaused = true
}

func (f *flights) resume() {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.mu.isPaused = false
	for id, l := range f.mu.lanes {
		f.advanceLocked(id, l)
	}
}

// RunSettler frees the room of writes whose outcome is unknown, until ctx ends. barrier must pass
// an entry without effect through the log, and return when this member has applied it. The writes
// that the member has proposed before are then applied or lost.
func (t *Tracker) RunSettler(ctx context.Context, barrier func(context.Context) error) error {
	f := t.flights
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-f.settleDue:
		}

		loads := f.takeUnsettled()
		for len(loads) > 0 && barrier(ctx) != nil {
			if !deadline.Sleep(ctx, settleRetry) {
				return nil
			}
		}
		f.releaseAll(loads)
	}
}

func (f *flights) takeUnsettled() (loads map[uint64]load) {
	f.mu.Lock()
	defer f.mu.Unlock()
	loads, f.mu.unsettled = f.mu.unsettled, map[uint64]load{}
	return loads
}

func (f *flights) releaseAll(loads map[uint64]load) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for id, released := range loads {
		f.releaseLocked(id, released)
	}
}
