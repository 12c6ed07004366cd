package machine

import (
	"io/fs"
	"math"
	"path"
	"strconv"
	"strings"
)

// The limits of the machine and the process at which a member ends, besides its disks and its own
// open files.
const (
	SystemMemory = "memory"
	AddressSpace = "address-space"
	Threads      = "threads"
	SystemFiles  = "system-files"
	FileSize     = "file-size"
	CPUTime      = "cpu-time"
)

// ticksPerSecond is the unit of the times in /proc. Linux has 100 on all supported architectures.
const ticksPerSecond = 100

// ReadUsedShares returns the used share, from 0 to 1, of each resource that has a known limit. root
// is as for ReadMemory. largestFile is the size that a file of the member may reach, in bytes.
func ReadUsedShares(root fs.FS, largestFile int64) map[string]float64 {
	shares := map[string]float64{}
	add := func(resource string, used, limit int64) {
		if limit > 0 && used > 0 {
			shares[resource] = max(shares[resource], min(float64(used)/float64(limit), 1))
		}
	}

	if free := ReadFreeMemory(root); free < math.MaxInt64 {
		all := ReadMemory(root).Available()
		add(SystemMemory, all-free, all)
	}

	// An unlimited resource has the word "unlimited", which gives 0.
	status, limits := readLines(root, "proc/self/status"), readLines(root, "proc/self/limits")
	add(AddressSpace, findNumber(status, "VmSize:", 0)<<10, findNumber(limits, "Max address space", 0))
	add(FileSize, largestFile, findNumber(limits, "Max file size", 0))
	add(CPUTime, readCPUTicks(root), findNumber(limits, "Max cpu time", 1)*ticksPerSecond) // Go ignores the soft limit

	if limit := findNumber(limits, "Max processes", 0); limit > 0 && !isMachineRoot(root, status) {
		add(Threads, countUserThreads(root, status, limit), limit)
	}
	for dir := range findGroups(root, "pids") {
		add(Threads, readNumber(root, path.Join(dir, "pids.current")), readNumber(root, path.Join(dir, "pids.max")))
	}

	files := readLines(root, "proc/sys/fs/file-nr") // open, unused, maximum
	add(SystemFiles, findNumber(files, "", 0), findNumber(files, "", 2))
	return shares
}

// isMachineRoot reports whether the process runs as the root user of the machine, to whom the limit
// of processes does not apply. The root of a user namespace is another user outside of it.
func isMachineRoot(root fs.FS, status []string) bool {
	const outside = 1 // the field of uid_map
	return findNumber(status, "Uid:", 0) == 0 && findNumber(readLines(root, "proc/self/uid_map"), "", outside) == 0
}

// countUserThreads returns the threads of all visible processes of the user, which share one limit.
// That takes a read for each process. So it counts only those of this process while the whole
// machine has at most half of the limit.
func countUserThreads(root fs.FS, status []string, limit int64) int64 {
	own := findNumber(status, "Threads:", 0)
	_, all, _ := strings.Cut(strings.Join(readLines(root, "proc/loadavg"), " "), "/") // running/all
	if findNumber([]string{all}, "", 0) <= limit/2 {
		return own
	}

	user, count := findNumber(status, "Uid:", 0), int64(0)
	entries, _ := fs.ReadDir(root, "proc") // after an error, only this process counts
	for _, entry := range entries {
		if _, err := strconv.Atoi(entry.Name()); err != nil {
			continue
		}
		if other := readLines(root, path.Join("proc", entry.Name(), "status")); findNumber(other, "Uid:", 0) == user {
			count += findNumber(other, "Threads:", 0)
		}
	}
	return max(count, own)
}

// findNumber returns a field after the prefix in the first line that has it, or 0 if that is no
// number.
func findNumber(lines []string, prefix string, field int) int64 {
	for _, line := range lines {
		rest, found := strings.CutPrefix(line, prefix)
		if fields := strings.Fields(rest); found && field < len(fields) {
			if n, err := strconv.ParseInt(fields[field], 10, 64); err == nil {
				return n
			}
			break
		}
	}
	return 0
}

// readNumber returns the number with which a file begins, or 0.
func readNumber(root fs.FS, name string) int64 { return findNumber(readLines(root, name), "", 0) }

// readCPUTicks returns the CPU time of the process, or 0 if it is unknown.
func readCPUTicks(root fs.FS) int64 {
	// The name of the program, in parentheses, may have spaces.
	text := strings.Join(readLines(root, "proc/self/stat"), " ")
	fields := []string{text[strings.LastIndex(text, ")")+1:]}
	const user, system = 11, 12
	return findNumber(fields, "", user) + findNumber(fields, "", system)
}
