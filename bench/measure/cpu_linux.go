package measure

import (
	"fmt"
	"io/fs"
	"time"

	"golang.org/x/sys/unix"
)

// ProcessCPU returns the CPU time that a process has used.
func ProcessCPU(pid int) (time.Duration, error) {
	// This is the clock of clock_getcpuclockid(3). /proc would count only whole ticks.
	const schedulerClock, maxPID = 2, 1 << 22
	pid = min(pid, maxPID+1) // a greater number would overflow to that of another process
	var used unix.Timespec
	if err := unix.ClockGettime(int32(^pid<<3|schedulerClock), &used); err != nil {
		// The clock is invalid only if there is no such process.
		return 0, fmt.Errorf("read the CPU time of process %d: %w: %w", pid, fs.ErrNotExist, err)
	}
	return time.Duration(used.Nano()), nil
}
