package measure

import (
	"fmt"
	"io/fs"
	"path"
	"strconv"
	"strings"
	"time"
)

// KernelThreads has the CPU time that each of the kernel's threads has used, by its ID.
type KernelThreads map[string]time.Duration

// ReadKernelThreads reads the CPU time of the kernel's threads from proc, which is /proc outside
// tests. It finds none in a PID namespace, or on systems without /proc.
func ReadKernelThreads(proc fs.FS) KernelThreads {
	threads := KernelThreads{}
	paths, _ := fs.Glob(proc, "[0-9]*/stat") // the pattern is valid
	for _, name := range paths {
		if stat, err := fs.ReadFile(proc, name); err != nil || !isKernelWorker(string(stat)) {
			continue
		}

		// schedstat counts nanoseconds. The ticks of stat would lose most of the time, which is
		// spread over dozens of threads.
		id := path.Dir(name)
		text, _ := fs.ReadFile(proc, id+"/schedstat") // empty if the thread has ended
		var nanoseconds int64
		if _, err := fmt.Sscan(string(text), &nanoseconds); err == nil {
			threads[id] = time.Duration(nanoseconds)
		}
	}
	return threads
}

// isKernelWorker reports whether the text of /proc/PID/stat is that of a kernel thread that works
// for processes. DAMON's threads do not: they sample the machine's memory at their own pace.
func isKernelWorker(stat string) bool {
	const (
		flagsField   = 6        // counted from the end of the name, which may contain any character
		kernelThread = 0x200000 // PF_KTHREAD
	)
	fields := strings.Fields(stat[strings.LastIndexByte(stat, ')')+1:])
	if len(fields) <= flagsField || strings.Contains(stat, "(kdamond.") {
		return false
	}
	flags, err := strconv.ParseUint(fields[flagsField], 10, 64)
	return err == nil && flags&kernelThread != 0
}

// Since returns the CPU time that the threads have used since an earlier reading. It misses threads
// that have ended meanwhile. That loses little: a kworker ends only after five idle minutes.
func (k KernelThreads) Since(earlier KernelThreads) (sum time.Duration) {
	for id, used := range k {
		if used >= earlier[id] { // otherwise a new thread has the ID of one that has ended
			used -= earlier[id]
		}
		sum += used
	}
	return sum
}
