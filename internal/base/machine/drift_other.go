//go:build !linux

package machine

import "time"

// NewClockDrift returns a function that always returns 0. On this system, a clock that was set
// forward looks like a machine that has slept.
func NewClockDrift() func(now time.Time) time.Duration {
	return func(time.Time) time.Duration { return 0 }
}
