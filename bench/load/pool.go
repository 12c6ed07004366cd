package load

import (
	"context"
	"sync"
	"time"

	"github.com/dolmen-io/dolmen/bench/measure"
)

// Pool makes requests by calling functions, for other clients than this package's. Each call of a
// function is one request. A function is never called concurrently with itself.
type Pool struct {
	ctx   context.Context
	calls []func(context.Context) error
}

// NewPool returns a Pool whose requests are cancelled with ctx.
func NewPool(ctx context.Context, calls ...func(context.Context) error) *Pool {
	return &Pool{ctx, calls}
}

// Run makes requests for some time, as Load.Run does.
func (p *Pool) Run(long time.Duration, rate float64) (r Result, err error) {
	ctx, fail := context.WithCancelCause(p.ctx)
	defer fail(nil)
	began := time.Now()
	// next returns the time at which the next request is due. more is false if there is none.
	next := func() (time.Time, bool) {
		now := time.Now()
		return now, now.Sub(began) < long
	}
	// has room for all requests, since the workers may have failed and read nothing
	due := make(chan time.Time, int(rate*(long.Seconds()+1))+1)
	if rate > 0 {
		next = func() (time.Time, bool) {
			when, more := <-due
			return when, more
		}
	}
	all := make([]worker, len(p.calls))
	var working sync.WaitGroup
	for i, call := range p.calls {
		working.Go(func() {
			if err := all[i].callRepeatedly(ctx, call, next, began.Add(long)); err != nil {
				fail(err)
			}
		})
	}
	if rate > 0 {
		err = paceRequests(ctx, long, rate, func(_ int, when time.Time, n int) {
			for range n {
				due <- when
			}
		})
	}
	close(due)
	working.Wait()
	for i := range all {
		r.Rate += all[i].answered / long.Seconds()
		r.Latencies.Merge(&all[i].latencies)
	}
	if cause := context.Cause(ctx); cause != nil {
		err = cause
	}
	return r, err
}

// worker calls one function repeatedly.
type worker struct {
	answered  float64
	latencies measure.Histogram
}

// callRepeatedly makes requests until next returns false. It counts the responses until end.
func (w *worker) callRepeatedly(
	ctx context.Context, call func(context.Context) error, next func() (time.Time, bool), end time.Time,
) error {
	for {
		since, more := next()
		if !more || ctx.Err() != nil {
			return nil
		}
		if err := call(ctx); err != nil {
			return err
		}
		now := time.Now()
		w.answered += fractionWithin(since, now, end)
		w.latencies.Add(now.Sub(since))
	}
}
