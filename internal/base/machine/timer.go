package machine

import (
	"math"
	"time"
)

// Timer calls a function when a time has passed. The function must not block.
type Timer interface {
	// Set makes the timer call its function once after d, and cancels the previous setting. If d is
	// 0, Set only stops the timer. A call of the function that has begun may end after Set.
	Set(d time.Duration)
	// Close stops the timer and releases it.
	Close()
}

// NewTimer returns a timer of the Go runtime. It can be more than a millisecond late while the
// process is idle.
func NewTimer(f func()) Timer {
	t := time.AfterFunc(math.MaxInt64, f)
	t.Stop()
	return goTimer{t}
}

type goTimer struct{ timer *time.Timer }

func (t goTimer) Set(d time.Duration) {
	if t.timer.Stop(); d > 0 {
		t.timer.Reset(d)
	}
}

func (t goTimer) Close() { t.timer.Stop() }
