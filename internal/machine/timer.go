package machine

import (
	"math"
	"time"
)

// Timer calls a function when a time has passed. The function must not block.
type Timer interface {
	// Set makes the timer call its function once after d, and not at the time that was set before.
	// 0 only stops the timer. A call that has begun may end after Set.
	Set(d time.Duration)
	// Close stops the timer and releases it.
	Close()
}

// NewTimer returns a timer of Go. It can be more than a millisecond late while the process is idle.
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
