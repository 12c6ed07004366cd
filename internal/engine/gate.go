package engine

import (
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/chans"
)

// closedBit of Gate.state says that the gate is closed; the other bits count the calls inside.
const closedBit = 1 << 62

// Gate admits calls of an engine until it is closed, and reports when the last call has left.
// Engines need it because their libraries crash if they are used after Close. An RWMutex would
// cause a deadlock: a call within a scan would wait for Close, and Close for the scan.
type Gate struct {
	// state holds closedBit and the number of calls inside. A refused Enter counts briefly too.
	state atomic.Int64

	// empty is closed when the gate is closed and no call is inside. once guards the close, because
	// each refused Enter can bring the count back to zero.
	once  sync.Once
	empty chan struct{}
}

// NewGate returns an open gate.
func NewGate() *Gate { return &Gate{empty: make(chan struct{})} }

// Enter reports whether the call is admitted. If it is, the caller must call Leave at its end.
func (g *Gate) Enter() bool {
	if g.state.Add(1) >= closedBit {
		g.Leave()
		return false
	}
	return true
}

// Leave ends a call that Enter admitted.
func (g *Gate) Leave() {
	if g.state.Add(-1) == closedBit {
		g.once.Do(func() { close(g.empty) })
	}
}

// Close refuses all further calls. It reports whether the gate was open before.
func (g *Gate) Close() bool {
	old := g.state.Or(closedBit)
	if old >= closedBit {
		return false
	}
	if old == 0 {
		g.once.Do(func() { close(g.empty) })
	}
	return true
}

// Drained returns a channel that is closed when the gate is closed and all calls have left.
func (g *Gate) Drained() <-chan struct{} { return g.empty }

// Failure keeps the first error that stops an engine. It is safe for concurrent use.
type Failure struct {
	fatal   func(error)
	serving atomic.Bool
	once    sync.Once

	// failed is closed after err is set; err does not change afterwards.
	failed chan struct{}
	err    error
}

// NewFailure returns a Failure without an error. fatal is called once, with the first error that
// comes after MarkServing; it may be nil.
func NewFailure(fatal func(error)) *Failure {
	return &Failure{fatal: fatal, failed: make(chan struct{})}
}

// MarkServing records that the engine is open. An earlier error is not passed to fatal, so Open
// must return it.
func (f *Failure) MarkServing() { f.serving.Store(true) }

// IsServing reports whether MarkServing was called.
func (f *Failure) IsServing() bool { return f.serving.Load() }

// RecordError records an error, with advice for the operator, if it is the first one. If the engine
// is open, it also calls fatal.
func (f *Failure) RecordError(err error) {
	f.once.Do(func() {
		err = WithAdvice(err)
		f.err = err
		close(f.failed)
		if f.serving.Load() && f.fatal != nil {
			f.fatal(err)
		}
	})
}

// Err returns the error that stopped the engine, or nil.
func (f *Failure) Err() error {
	if chans.IsClosed(f.failed) {
		return f.err
	}
	return nil
}

// Failed returns a channel that is closed when the engine has stopped.
func (f *Failure) Failed() <-chan struct{} { return f.failed }

// EnterUnlessFailed is Enter for an engine that f may have stopped. It returns an error if the gate
// is closed or f has an error. Otherwise the caller must call Leave at its end. engineName and op
// are for the error's text.
func (g *Gate) EnterUnlessFailed(f *Failure, engineName, op string) error {
	if !g.Enter() {
		return fmt.Errorf("%s: %s: %w", engineName, op, ErrClosed)
	}
	if err := f.Err(); err != nil {
		g.Leave()
		return fmt.Errorf("%s: %s: the engine has stopped: %w", engineName, op, err)
	}
	return nil
}

// statsAge is the maximum age of cached stats. To compute stats, an engine takes its main lock and
// visits each level or file. That takes some tens of microseconds.
const statsAge = 200 * time.Millisecond

// StatsCache caches the stats of an engine, which many callers request. The zero value is empty.
type StatsCache struct{ newest atomic.Pointer[timedStats] }

type timedStats struct {
	Stats
	taken time.Time
}

// Get returns the cached stats if they are younger than statsAge, and otherwise new stats from
// measure. measure runs inside the gate g: Get calls enter before it, and g.Leave after it.
//
// enter must enter g, or return an error if the engine is closed or has stopped. After such an
// error, Get returns the cached stats however old they are, or zero stats if there are none.
func (c *StatsCache) Get(g *Gate, enter func(op string) error, measure func() Stats) Stats {
	last := c.newest.Load()
	if last != nil && time.Since(last.taken) < statsAge {
		return last.Stats
	}

	if enter("stats") != nil {
		if last == nil {
			return Stats{}
		}
		return last.Stats
	}
	defer g.Leave()

	s := measure()
	c.newest.Store(&timedStats{s, time.Now()})
	return s
}
