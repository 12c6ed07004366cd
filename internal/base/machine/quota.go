package machine

import (
	"io/fs"
	"path"
)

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
