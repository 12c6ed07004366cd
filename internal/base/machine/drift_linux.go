package machine

import (
	"time"

	"golang.org/x/sys/unix"
)

// NewClockDrift returns a function that tells by how much the wall clock was set forward since this
// call, or back if the result is negative. Its argument must come from a recent time.Now.
func NewClockDrift() func(now time.Time) time.Duration {
	began, suspendedBefore := time.Now(), suspendedTime()
	return func(now time.Time) time.Duration {
		wall, monotonic := now.Round(0).Sub(began.Round(0)), now.Sub(began)
		return wall - monotonic - (suspendedTime() - suspendedBefore)
	}
}

// suspendedTime returns how long the machine has slept since its boot. Go's monotonic clock lacks
// that time.
func suspendedTime() time.Duration {
	// The thread may be interrupted between two readings. That only makes a difference larger.
	const readings = 3
	var least time.Duration
	for i := range readings {
		var awake, all unix.Timespec
		if unix.ClockGettime(unix.CLOCK_MONOTONIC, &awake) != nil ||
			unix.ClockGettime(unix.CLOCK_BOOTTIME, &all) != nil {
			return 0
		}
		if d := time.Duration(all.Nano() - awake.Nano()); i == 0 || d < least {
			least = d
		}
	}
	return least
}
