// Package machine finds out which resources a process may use, and configures the process for them.
// It reads the files of a Linux system, such as /proc/meminfo, or a copy of them. On other systems
// the resources are unknown.
package machine

import (
	"context"
	"io/fs"
	"math"
	"os"
	"path"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
)

// Memory is how much memory a process may use, in bytes. A field is 0 if its value is unknown.
type Memory struct {
	// Total is the memory of the machine.
	Total int64

	// Limit is the lowest limit of the control groups of the process. It is 0 if no limit is below
	// Total.
	Limit int64

	// GoLimit is the value of GOMEMLIMIT. It is a soft limit, so Available ignores it.
	GoLimit int64
}

// initialGoLimit is the soft limit of Go's memory before the program has changed it.
var initialGoLimit = debug.SetMemoryLimit(-1)

// ProcessMemory returns the memory of this process: that of ReadMemory, and GOMEMLIMIT.
func ProcessMemory() Memory {
	m := ReadMemory(os.DirFS("/"))
	if initialGoLimit < math.MaxInt64 {
		m.GoLimit = initialGoLimit
	}
	return m
}

// Available returns the memory that the process can use at most: the limit of its control groups,
// or without a limit the memory of the machine. It is 0 if both are unknown.
func (m Memory) Available() int64 {
	if m.Limit > 0 {
		return m.Limit
	}
	return m.Total
}

// ReadMemory reads the memory of the machine and the limit of the process from the files of a
// system. root is the root of its file system, for example os.DirFS("/"). A file that cannot be
// read counts as no limit.
//
// Control groups of version 2 have two limits: above memory.max the process is killed, and above
// memory.high it is slowed down until it hardly makes progress. Version 1 has
// memory.limit_in_bytes. The limits of a group also apply to the groups below it.
func ReadMemory(root fs.FS) Memory {
	m := Memory{Total: readMeminfo(root, "MemTotal:")}
	limit := int64(math.MaxInt64)
	for _, g := range memoryGroups(root) {
		limit = min(limit, g.readLimit(root))
	}
	if limit < math.MaxInt64 && (m.Total == 0 || limit < m.Total) {
		m.Limit = limit
	}
	return m
}

// readLines returns the lines of a file, or nil if the file cannot be read.
func readLines(root fs.FS, name string) []string {
	content, err := fs.ReadFile(root, name)
	if err != nil {
		return nil
	}
	return strings.Split(string(content), "\n")
}

// readMeminfo returns a value in /proc/meminfo in bytes, or 0 if there is none. The lines have the
// form "MemTotal: 24538172 kB".
func readMeminfo(root fs.FS, key string) int64 {
	for _, line := range readLines(root, "proc/meminfo") {
		if fields := strings.Fields(line); len(fields) == 3 && fields[0] == key {
			if kib, err := strconv.ParseInt(fields[1], 10, 64); err == nil && kib <= math.MaxInt64>>10 {
				return kib << 10
			}
		}
	}
	return 0
}

// processCgroups returns the control group of the process for each controller. Version 2 has one
// group for all controllers, under the name "". The lines of the file have the form "4:memory:/a/b"
// in version 1, and "0::/a/b" in version 2.
func processCgroups(root fs.FS) map[string]string {
	groups := map[string]string{}
	for _, line := range readLines(root, "proc/self/cgroup") {
		parts := strings.SplitN(line, ":", 3)
		if len(parts) != 3 {
			continue
		}
		for controller := range strings.SplitSeq(parts[1], ",") {
			groups[controller] = parts[2]
		}
	}
	return groups
}

// cgroupMount is a mounted hierarchy of control groups.
type cgroupMount struct {
	kind    string // "cgroup" for version 1, "cgroup2" for version 2
	root    string // the group at the top of the mount
	at      string // the path of the mount point, without the leading slash
	options string
}

// ownCgroupMounts is read only once. A node of Kubernetes has hundreds of mounts, and each scrape
// of the metrics asks three times.
var ownCgroupMounts = sync.OnceValue(func() []cgroupMount { return readCgroupMounts(os.DirFS("/")) })

// cgroupMounts returns the mounted hierarchies of control groups.
func cgroupMounts(fsys fs.FS) []cgroupMount {
	if fsys == os.DirFS("/") {
		return ownCgroupMounts()
	}
	return readCgroupMounts(fsys)
}

func readCgroupMounts(fsys fs.FS) (all []cgroupMount) {
	for _, m := range readMounts(fsys) {
		if m.kind == "cgroup" || m.kind == "cgroup2" {
			at := strings.TrimPrefix(m.at, "/")
			all = append(all, cgroupMount{kind: m.kind, root: m.root, at: at, options: m.options})
		}
	}
	return all
}

// hasController reports whether a hierarchy of version 1 belongs to the controller.
func (m cgroupMount) hasController(controller string) bool {
	return slices.Contains(strings.Split(m.options, ","), controller)
}

// relativePath returns the path of the process's group relative to the top of the mount, which is
// m.root.
//
// In a container, the top is often the process's group itself. It can also be a group to which the
// path in /proc/self/cgroup does not lead. In both cases the process sees only the group at the
// top, and relativePath returns "/" or "".
func (m cgroupMount) relativePath(group string) string {
	if m.root == "/" {
		return group
	}
	if rest, found := strings.CutPrefix(group, m.root); found && (rest == "" || rest[0] == '/') {
		return rest
	}
	return "/"
}

// memoryFiles has the names of the files in which a control group reports its memory.
type memoryFiles struct {
	limits []string // the files with limits
	usage  string   // the file with the memory in use
	cached []string // the fields of the file memory.stat that have the size of cached files
}

var (
	memoryFiles1 = memoryFiles{
		[]string{"memory.limit_in_bytes"},
		"memory.usage_in_bytes",
		[]string{"total_inactive_file", "total_active_file"},
	}
	memoryFiles2 = memoryFiles{
		[]string{"memory.max", "memory.high"},
		"memory.current",
		[]string{"inactive_file", "active_file"},
	}
)

// memoryGroup is a control group that limits the memory of the process.
type memoryGroup struct {
	dir string
	memoryFiles
}

// memoryGroups returns the control groups that limit the memory of the process.
func memoryGroups(fsys fs.FS) (all []memoryGroup) {
	for dir, isVersion1 := range findGroups(fsys, "memory") {
		files := memoryFiles2
		if isVersion1 {
			files = memoryFiles1
		}
		all = append(all, memoryGroup{dir, files})
	}
	return all
}

// findGroups returns the directories of the control groups in which a controller limits the
// process: its own group and all visible groups above it. The values say whether a group is of
// version 1. It searches all mounts, because both versions can be mounted at the same time.
func findGroups(fsys fs.FS, controller string) map[string]bool {
	groups, dirs := processCgroups(fsys), map[string]bool{}
	for _, mount := range cgroupMounts(fsys) {
		// Version 1 has a hierarchy for each controller. Version 2 has one, which processCgroups
		// names "".
		isVersion1 := mount.kind == "cgroup"
		group, found := groups[""]
		if isVersion1 {
			group, found = groups[controller]
		}
		if !found || isVersion1 && !mount.hasController(controller) {
			continue
		}

		// Walk up from the group of the process to the top of the mount.
		for dir := path.Clean("/" + mount.relativePath(group)); dir != "/"; dir = path.Dir(dir) {
			dirs[path.Join(mount.at, dir)] = isVersion1
		}
		dirs[mount.at] = isVersion1
	}
	return dirs
}

// readLimit returns the lowest limit of the group, math.MaxInt64 if it has none.
func (g *memoryGroup) readLimit(root fs.FS) int64 {
	lowest := int64(math.MaxInt64)
	for _, name := range g.limits {
		// Without a limit, the file contains "max" in version 2, which readNumber returns as 0, and
		// a number close to the largest int64 in version 1.
		if n := readNumber(root, path.Join(g.dir, name)); n > 0 {
			lowest = min(lowest, n)
		}
	}

	// Only version 1 also reports the lowest limit of the groups above, which a container cannot see.
	if n := findNumber(readLines(root, path.Join(g.dir, "memory.stat")), "hierarchical_memory_limit ", 0); n > 0 {
		lowest = min(lowest, n)
	}
	return lowest
}

// readFree returns the difference between the group's limit and its memory in use, math.MaxInt64 if
// one of them is not known. Cached files do not count as in use, because the system drops them when
// it needs memory.
func (g *memoryGroup) readFree(root fs.FS) int64 {
	limit, usage := g.readLimit(root), readNumber(root, path.Join(g.dir, g.usage))
	if limit == math.MaxInt64 || usage == 0 {
		return math.MaxInt64
	}

	knowsCache := false
	for _, line := range readLines(root, path.Join(g.dir, "memory.stat")) {
		name, value, _ := strings.Cut(line, " ")
		if n, err := strconv.ParseInt(value, 10, 64); err == nil && (name == g.cached[0] || name == g.cached[1]) {
			usage -= n
			knowsCache = true
		}
	}
	if !knowsCache {
		// Cached files fill a group up to its limit, so the usage alone says nothing.
		return limit
	}
	return limit - usage
}

// ReadFreeMemory returns how many bytes the process and its children can still allocate, within the
// memory of the machine and the limits of their control groups. The memory of cached files counts
// as free. The result is math.MaxInt64 if nothing is known.
func ReadFreeMemory(root fs.FS) int64 {
	free := int64(math.MaxInt64)
	if available := readMeminfo(root, "MemAvailable:"); available > 0 {
		free = available
	}
	for _, g := range memoryGroups(root) {
		free = min(free, g.readFree(root))
	}
	return free
}

// spareShare is the part of the free memory that SpareMemory leaves to other requests: a quarter.
// Without this reserve the process could come close to its soft memory limit, where the garbage
// collector runs all the time.
const spareShare = 4

// SpareMemory returns how many bytes one request may allocate, so that the process stays below the
// soft limit of Go's memory, the limits of its control groups, and the memory of the machine.
//
// Garbage counts as memory in use. With collect, SpareMemory first runs a garbage collection, for
// which the caller may have to wait some seconds. If ctx ends before the collection begins,
// SpareMemory returns the context's error.
func SpareMemory(ctx context.Context, collect bool) (int64, error) {
	if collect {
		if err := requested.collect(ctx); err != nil {
			return 0, err
		}
	}
	return readSpareMemory(os.DirFS("/"), readGoMemory(), debug.SetMemoryLimit(-1)), nil
}

// requested runs the garbage collections of SpareMemory. It is a global variable because the
// process has only one garbage collector.
var requested = newCollector(runtime.GC)

const (
	// collectorShare limits requested collections to a tenth of the time. With ten million keys, a
	// collection takes a second.
	collectorShare = 10
	// maxCollectorPause is the maximum pause between two requested collections.
	maxCollectorPause = 10 * time.Second
)

// collector runs garbage collections that requests need. It pauses between two of them, so that
// many such requests do not slow down all others.
type collector struct {
	run   func()
	begun atomic.Uint64 // the number of collections that have begun

	// lock is a semaphore of size 1 for running a collection. Only its holder uses next, the
	// earliest time for another collection.
	lock chan struct{}
	next time.Time
}

func newCollector(run func()) *collector { return &collector{run: run, lock: make(chan struct{}, 1)} }

// collect waits for a garbage collection that begins after the call. Goroutines that call it at the
// same time share one collection. If ctx ends first, collect returns the context's error.
func (c *collector) collect(ctx context.Context) error {
	before := c.begun.Load()
	select {
	case c.lock <- struct{}{}:
	case <-ctx.Done():
		return ctx.Err()
	}
	defer func() { <-c.lock }()

	// Another call may have run a whole collection while this one waited for the lock.
	if c.begun.Load() > before {
		return nil
	}

	// Wait out the pause after the previous collection.
	if !deadline.Sleep(ctx, time.Until(c.next)) {
		return ctx.Err()
	}

	// Run the collection, and set the earliest time for the next one. The pause between them is
	// nine times the duration of this one (see collectorShare), but at most maxCollectorPause.
	c.begun.Add(1)
	begin := time.Now()
	c.run()
	end := time.Now()
	c.next = end.Add(min((collectorShare-1)*end.Sub(begin), maxCollectorPause))
	return nil
}

// goMemory is the memory of the Go runtime, in bytes.
type goMemory struct {
	used   int64 // including garbage
	unused int64 // free memory that the runtime has not returned to the operating system
}

// readGoMemory returns the current memory of the Go runtime.
func readGoMemory() goMemory {
	sample := []metrics.Sample{
		{Name: "/memory/classes/total:bytes"},
		{Name: "/memory/classes/heap/released:bytes"},
		{Name: "/memory/classes/heap/unused:bytes"},
		{Name: "/memory/classes/heap/free:bytes"},
	}
	metrics.Read(sample)
	n := func(i int) int64 { return int64(sample[i].Value.Uint64()) }
	return goMemory{used: n(0) - n(1) - n(2) - n(3), unused: n(2) + n(3)}
}

// readSpareMemory computes the result of SpareMemory. limit is the soft limit of Go's memory. The
// runtime's unused memory is free for Go, although the operating system counts it as in use.
func readSpareMemory(root fs.FS, has goMemory, limit int64) int64 {
	spare := limit - has.used
	if free := ReadFreeMemory(root); free < math.MaxInt64-has.unused {
		spare = min(spare, free+has.unused)
	}
	return max(spare-spare/spareShare, 0)
}
