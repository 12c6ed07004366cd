package measure

import (
	"context"
	"math"
	"slices"
	"time"
)

// Latencies collects the latency of each request.
type Latencies struct{ took []time.Duration }

// Add adds the latency of a request.
func (l *Latencies) Add(d time.Duration) { l.took = append(l.took, d) }

// Count returns the number of requests.
func (l *Latencies) Count() int { return len(l.took) }

// Quantile returns the q-quantile of the latencies in microseconds, 0 if there are none.
func (l *Latencies) Quantile(q float64) float64 {
	if len(l.took) == 0 {
		return 0
	}
	sorted := slices.Sorted(slices.Values(l.took))
	i := int(math.Ceil(q*float64(len(sorted)))) - 1
	return float64(sorted[min(max(i, 0), len(sorted)-1)].Nanoseconds()) / 1000
}

// MeasurePaced calls fn at a fixed interval until ctx ends or fn fails. It measures each call from
// the time at which it was due, so a slow call also adds to the latency of the calls that it
// delays. between, unless it is nil, is called after each call of fn; its duration counts only for
// the calls that it delays.
func MeasurePaced(ctx context.Context, interval time.Duration, fn, between func() error) (l Latencies, err error) {
	timer := time.NewTimer(0)
	defer timer.Stop()
	for due := time.Now(); ; due = due.Add(interval) {
		if wait := time.Until(due); wait > 0 {
			timer.Reset(wait)
			select {
			case <-ctx.Done():
				return l, nil
			case <-timer.C:
			}
		} else if ctx.Err() != nil {
			return l, nil
		}
		if err := fn(); err != nil {
			return l, err
		}
		l.Add(time.Since(due))
		if between == nil {
			continue
		}
		if err := between(); err != nil {
			return l, err
		}
	}
}

// Clock returns the time that has passed since a fixed moment.
type Clock func() time.Duration

// WallClock returns a clock of elapsed time. SelfCPU, in contrast, is a clock of this process's
// CPU time.
func WallClock() Clock {
	began := time.Now()
	return func() time.Duration { return time.Since(began) }
}

// MeasureCall returns the mean duration of a call of fn in microseconds. It repeats fn for at least
// the given time, after one call that does not count.
func MeasureCall(clock Clock, least time.Duration, fn func() error) (float64, error) {
	if err := fn(); err != nil {
		return 0, err
	}
	start := clock()
	// in groups, because reading the clock may take longer than a call
	for calls, group := 0, 1; ; group = min(2*group, 1000) {
		for range group {
			if err := fn(); err != nil {
				return 0, err
			}
		}
		calls += group
		if took := clock() - start; took >= least {
			return float64(took.Nanoseconds()) / 1000 / float64(calls), nil
		}
	}
}
