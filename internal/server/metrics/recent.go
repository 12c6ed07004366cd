package metrics

import (
	"context"
	"os"
	"sync"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/base/machine"
	"github.com/dolmen-io/dolmen/internal/consensus"
)

const (
	// A recentShare covers between one and two shareIntervals.
	shareInterval = 10 * time.Second
	// minShareEvents keeps a few unlucky events of an idle member from making a high share.
	minShareEvents = 10
)

// eventCounts are the values of two counters. part counts some of the events that all counts.
type eventCounts struct{ part, all int64 }

// recentShare is the share that some events have among the recent ones. `dolmen status` reads the
// metrics only once, so it cannot compute that from counters. The zero value covers all events.
type recentShare struct {
	mu           sync.Mutex
	older, newer eventCounts // at the last two calls of advance
}

// advance begins a new interval, and forgets the events before the previous one.
func (r *recentShare) advance(now eventCounts) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.older, r.newer = r.newer, now
}

// compute returns the share from 0 to 1. It is 0 if there were too few events.
func (r *recentShare) compute(now eventCounts) float64 {
	r.mu.Lock()
	defer r.mu.Unlock()
	events := now.all - r.older.all
	if events < minShareEvents {
		return 0
	}
	// The counters of control groups jump if the process is moved to another group.
	return min(max(float64(now.part-r.older.part)/float64(events), 0), 1)
}

func countSlowWrites(c *consensus.Counters) eventCounts {
	return eventCounts{part: int64(c.SlowWrites.Load()), all: int64(c.TimedWrites.Load())}
}

func countThrottledPeriods() eventCounts {
	throttled, periods := machine.ReadThrottling(os.DirFS("/"))
	return eventCounts{part: throttled, all: periods}
}

// FollowShares returns the background job that limits the shares of slow writes and of throttled
// periods to the recent past.
func (rec *Recorder) FollowShares(c *consensus.Counters) func(context.Context) error {
	return func(ctx context.Context) error {
		advance := func(time.Time) {
			rec.slowWrites.advance(countSlowWrites(c))
			rec.throttledPeriods.advance(countThrottledPeriods())
		}

		// Forget what came before: a control group can be older than the process, and a start uses
		// all the CPU time that it gets.
		advance(time.Time{})
		advance(time.Time{})
		deadline.Every(ctx, shareInterval, advance)
		return nil
	}
}

// addShares adds the metrics that name the disk or a CPU quota as the cause of slow requests.
func (m *metricSet) addShares(rec *Recorder, c *consensus.Counters) {
	m.addGaugeFunc("dolmen_disk_slow_writes_ratio",
		"Share of raft log writes that took more than 25 ms to write and sync. It covers the last 10 to 20 seconds. 0 "+
			"if there were fewer than ten writes, which is too few to judge the disk.",
		func() float64 { return rec.slowWrites.compute(countSlowWrites(c)) })
	m.addGaugeFunc("dolmen_cpu_throttled_ratio",
		"Share of the CPU quota's periods in which the kernel throttled the member. It covers the last 10 to 20 "+
			"seconds. 0 without a CPU quota.",
		func() float64 { return rec.throttledPeriods.compute(countThrottledPeriods()) })
}
