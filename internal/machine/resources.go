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
	add(CPUTime, readCPUSeconds(root), findNumber(limits, "Max cpu time", 1)) // Go ignores the soft limit's signal

	// The user's other processes count towards "Max processes" too, but are not known here.
	add(Threads, findNumber(status, "Threads:", 0), findNumber(limits, "Max processes", 0))
	for dir := range findGroups(root, "pids") {
		add(Threads, readNumber(root, path.Join(dir, "pids.current")), readNumber(root, path.Join(dir, "pids.max")))
	}

	files := readLines(root, "proc/sys/fs/file-nr") // open, unused, maximum
	add(SystemFiles, findNumber(files, "", 0), findNumber(files, "", 2))
	return shares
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

// readCPUSeconds returns the CPU time of the process, or 0 if it is unknown.
func readCPUSeconds(root fs.FS) int64 {
	// The name of the program, in parentheses, may have spaces.
	text := strings.Join(readLines(root, "proc/self/stat"), " ")
	fields := []string{text[strings.LastIndex(text, ")")+1:]}
	const user, system = 11, 12
	return (findNumber(fields, "", user) + findNumber(fields, "", system)) / ticksPerSecond
}
