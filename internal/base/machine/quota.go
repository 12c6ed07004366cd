package machine

import (
	"io/fs"
	"path"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// Quota is a limit of CPU time. The zero value is no limit.
type Quota struct {
	// In each Period, a control group may use the time of so many Cores.
	Cores  float64
	Period time.Duration
}

// ReadQuota returns the lowest CPU quota of the process's control groups. It ignores a quota that
// the process cannot reach with its number of processors. root is as for ReadMemory.
func ReadQuota(root fs.FS, processors int) (lowest Quota) {
	for dir, isVersion1 := range findGroups(root, "cpu") {
		// The times are in microseconds. No quota is -1 in version 1, and "max" in version 2.
		var quota, period int64
		if isVersion1 {
			quota = readNumber(root, path.Join(dir, "cpu.cfs_quota_us"))
			period = readNumber(root, path.Join(dir, "cpu.cfs_period_us"))
		} else {
			lines := readLines(root, path.Join(dir, "cpu.max"))
			quota, period = findNumber(lines, "", 0), findNumber(lines, "", 1)
		}
		if quota <= 0 || period <= 0 {
			continue
		}

		cores := float64(quota) / float64(period)
		if cores < float64(processors) && (lowest.Cores == 0 || cores < lowest.Cores) {
			lowest = Quota{cores, time.Duration(period) * time.Microsecond}
		}
	}
	return lowest
}

// ReadCPUTime returns the CPU time of the process. The call wakes no other thread.
func ReadCPUTime() time.Duration {
	var usage syscall.Rusage
	_ = syscall.Getrusage(syscall.RUSAGE_SELF, &usage) // fails only for invalid arguments
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}

// ReadCPUTimeOf returns the CPU time of another process on Linux, or 0 if that process has ended.
func ReadCPUTimeOf(pid int) time.Duration {
	// This is the clock of clock_getcpuclockid(3). The files in /proc count only hundredths of a second.
	const schedulerClock = 2
	var used unix.Timespec
	_ = unix.ClockGettime(^int32(pid)<<3|schedulerClock, &used)
	return time.Duration(used.Nano())
}

// ReadThrottling returns in how many periods of a CPU quota the control groups of the process have
// run, and in how many of them the kernel has stopped a group because it had used up its quota.
// Both are 0 without a quota. root is as for ReadMemory.
func ReadThrottling(root fs.FS) (throttled, periods int64) {
	for dir := range findGroups(root, "cpu") {
		// Both versions have these lines. A stop counts only in the group whose quota caused it.
		lines := readLines(root, path.Join(dir, "cpu.stat"))
		throttled += findNumber(lines, "nr_throttled ", 0)
		periods = max(periods, findNumber(lines, "nr_periods ", 0))
	}
	return throttled, periods
}
