package load

import (
	"context"
	"time"
)

// leastInterval is the shortest interval between two due times. At more than 4,000 requests a
// second several are due at the same time, as if from independent clients. This limits how often
// the process has to wake up.
const leastInterval = 250 * time.Microsecond

// paceRequests calls due at each due time, as precisely as the machine allows, with the number of
// requests that are due. turn numbers the calls. paceRequests returns after the last one.
func paceRequests(
	ctx context.Context, long time.Duration, rate float64, due func(turn int, when time.Time, n int),
) error {
	interval := max(time.Duration(float64(time.Second)/rate), leastInterval)
	clock, err := newTicker(interval)
	if err != nil {
		return err
	}
	defer clock.stop()
	began, given := time.Now(), 0
	for turn := 0; ; turn++ {
		at := time.Duration(turn) * interval
		if at >= long {
			return nil
		}
		for time.Since(began) < at {
			if err := clock.wait(); err != nil {
				return err
			}
		}
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		n := int(rate*(at+interval).Seconds()+0.5) - given
		given += n
		due(turn, began.Add(at), n)
	}
}
