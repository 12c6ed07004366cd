package machine

import (
	"math"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"sync"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
)

// Heap is the state of Go's heap after the last garbage collection. Sizes are in bytes.
type Heap struct {
	Collections uint64 // the number of collections so far
	Live        uint64 // the memory that was not garbage at the last collection; 0 before the first one
	Limit       uint64 // the soft limit of Go's memory, math.MaxInt64 for none
}

// ReadHeap returns the state of this process's heap.
func ReadHeap() Heap {
	sample := []metrics.Sample{
		{Name: "/gc/cycles/total:gc-cycles"},
		{Name: "/gc/heap/live:bytes"},
		{Name: "/gc/gomemlimit:bytes"},
	}
	metrics.Read(sample)
	return Heap{Collections: sample[0].Value.Uint64(), Live: sample[1].Value.Uint64(), Limit: sample[2].Value.Uint64()}
}

// SetMinGarbage makes Go's garbage collector wait for a minimum of garbage: the live memory minus
// 1.5 times low, but between low and high bytes. By default the collector starts when there is as
// much garbage as live memory. With a small store under load, it would then run many times a second
// and take a third of the CPU time of a put. The soft limit of Go's memory still takes precedence.
//
// With a large store, the garbage is at most maxPercent of the live memory. The cost of a
// collection depends on the memory with pointers, and values have none. So the garbage is also
// limited to maxScanShare times the memory with pointers, which depends on the number of keys and
// not on the size of their values. Above high bytes, the factor is largeScanShare.
//
// A collection delays requests while it runs. So under load, the garbage rises up to peak bytes,
// until collections take only a hundredth of the time.
//
// The setting holds until stop is called. It changes the whole process, so only the program's main
// function and its commands should call SetMinGarbage.
func SetMinGarbage(low, high, peak int64) (stop func()) {
	g := &gcTuner{low: uint64(low), high: uint64(high), peak: uint64(peak)}
	g.adjustPercent()
	return func() {
		g.mu.Lock()
		defer g.mu.Unlock()
		g.mu.stopped = true
		debug.SetGCPercent(defaultGCPercent)
	}
}

const (
	defaultGCPercent = 100 // Go's default
	// minChangeShare limits how often the percentage is set, because setting it stops the program
	// for a moment. It is set only if it changes by more than an eighth.
	minChangeShare = 8
	// maxPercent and maxScanShare: with a million keys, the collector runs about once in 100,000
	// puts. That costs a microsecond per put. Most live memory of such a store is its key index.
	maxPercent   = 100
	maxScanShare = 2
	// largeScanShare matters for many large values, whose cached checksums have pointers too.
	largeScanShare = 1.5
	// collectionsShare is the part of the available CPU time that collections may take under load.
	// It keeps them out of the 99th percentile of latencies.
	collectionsShare = 0.008
)

// gcTuner adjusts the garbage collector's percentage (GOGC) to the live memory after each
// collection.
type gcTuner struct {
	low, high, peak uint64 // the arguments of SetMinGarbage

	// mu is held while the percentage is set, so that no adjustment follows the stop.
	mu struct {
		sync.Mutex
		percent int // the percentage that was set last, or 0 before the first
		stopped bool
		last    gcTotals // at the previous collection
	}
}

// gcTotals are sums since the start of the process.
type gcTotals struct {
	allocated            uint64
	collecting, capacity float64 // CPU seconds: used by collections, and available
}

// garbageForShare returns the garbage with which collections would take collectionsShare of the CPU
// time, if the process went on as it did between two collections.
func garbageForShare(before, after gcTotals) uint64 {
	if after.capacity <= before.capacity || before.capacity == 0 {
		return 0
	}
	share := (after.collecting - before.collecting) / (after.capacity - before.capacity)
	return uint64(float64(after.allocated-before.allocated) * max(share, 0) / collectionsShare)
}

// gcSentinel is an unreferenced object. The next collection frees it, and the Go runtime then calls
// its cleanup function. Its pointer field prevents Go from allocating it in one block with other
// small objects.
type gcSentinel struct{ _ *gcTuner }

// adjustPercent computes the garbage collector's percentage (GOGC) for the current heap, and sets
// it if it has changed enough. It arranges to be called again after the next collection.
func (g *gcTuner) adjustPercent() {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.mu.stopped {
		return
	}

	// The next collection frees the unreferenced sentinel, and the runtime then calls its cleanup.
	runtime.AddCleanup(&gcSentinel{}, (*gcTuner).adjustPercent, g)

	sample := []metrics.Sample{
		{Name: "/gc/heap/live:bytes"},
		{Name: "/gc/scan/heap:bytes"},
		{Name: "/gc/heap/allocs:bytes"},
		{Name: "/cpu/classes/gc/total:cpu-seconds"},
		{Name: "/cpu/classes/total:cpu-seconds"},
	}
	metrics.Read(sample)
	live, scanned := sample[0].Value.Uint64(), sample[1].Value.Uint64()
	totals := gcTotals{sample[2].Value.Uint64(), sample[3].Value.Float64(), sample[4].Value.Float64()}
	forLoad := min(garbageForShare(g.mu.last, totals), g.peak)
	g.mu.last = totals
	percent := max(gcPercentFor(g.low, g.high, live, scanned), int(100*forLoad/max(live, minLiveHeap)))

	// Setting the percentage stops the program for a moment, so small changes are skipped.
	if change := percent - g.mu.percent; max(change, -change) > g.mu.percent/minChangeShare {
		g.mu.percent = percent
		debug.SetGCPercent(percent)
	}
}

// minLiveHeap is the smallest size of the live memory, in bytes, that the Go runtime assumes.
// Before the first collection the runtime reports 0.
const minLiveHeap = 4 << 20

// gcPercentFor returns how much garbage there should be before the next collection, in percent of
// the live memory. SetMinGarbage describes the rule. scanned is the size of the live memory that
// has pointers.
func gcPercentFor(low, high, live, scanned uint64) int {
	live = max(live, minLiveHeap)

	// Large values cause more garbage for each write than small ones, and they also take more live
	// memory. So the minimum grows with the live memory.
	least := min(max(live-min(live, low*3/2), low), high)
	forPointers := max(min(maxScanShare*scanned, high), uint64(largeScanShare*float64(scanned)))
	garbage := max(least, min(live/100*maxPercent, forPointers))
	return int(min(max(100*garbage/live, 1), math.MaxInt32))
}

// Trimmer returns unused memory to the operating system once the process has become idle. Go does
// so by itself only after the next collection, and an idle process has none for two minutes.
//
// Use NewTrimmer to make one. It affects the whole process. So Dolmen's program runs one Trimmer,
// but a member that is embedded in another program runs none.
type Trimmer struct {
	readHeap   func() heapUse
	freeMemory func()

	// Only Run's goroutine uses the following fields.
	allocated uint64 // heapUse.allocated at the last check
	trimmedAt uint64 // heapUse.allocated when memory was last returned
}

// heapUse is the state of Go's heap, in bytes.
type heapUse struct {
	allocated uint64 // all allocations since the start, including freed memory
	live      uint64 // the live memory at the last collection
	resident  uint64 // the heap's memory that was not returned to the operating system
}

const (
	// A process is idle if it has allocated at most quietBytes within checkInterval. Some hundred
	// requests a second allocate that much. The interval evens out periodic work, such as a backup.
	checkInterval = 5 * time.Second
	quietBytes    = 5 << 20
	// minUnusedBytes is the minimum of unused memory for which a collection is worthwhile. With
	// much live memory, a collection costs more, and the minimum is a quarter of the live memory.
	// A member of a small Kubernetes cluster is then trimmed one to three times a minute.
	minUnusedBytes = 6 << 20
	minUnusedShare = 4
)

// NewTrimmer returns a trimmer of this process.
func NewTrimmer() *Trimmer { return &Trimmer{readHeap: readHeapUse, freeMemory: debug.FreeOSMemory} }

// Run returns unused memory whenever the process has become idle, until done is closed.
func (t *Trimmer) Run(done <-chan struct{}) {
	tick := deadline.NewTicker(checkInterval)
	defer tick.Stop()
	for {
		select {
		case <-done:
			return
		case <-tick.C:
			t.check()
		}
	}
}

// check returns unused memory to the operating system if the process is idle, and if there is
// enough unused memory to be worth a collection.
func (t *Trimmer) check() {
	use := t.readHeap()

	allocatedSinceCheck := use.allocated - t.allocated
	t.allocated = use.allocated
	if allocatedSinceCheck > quietBytes {
		return
	}

	// A collection is worthwhile only if enough resident memory is not live. The process must also
	// have allocated enough since the last trim. Otherwise memory that a trim cannot return would
	// cause one collection after another.
	threshold := max(minUnusedBytes, use.live/minUnusedShare)
	hasAllocatedEnough := use.allocated-t.trimmedAt >= threshold
	hasEnoughUnused := use.resident >= use.live+threshold
	if !hasAllocatedEnough || !hasEnoughUnused {
		return
	}

	t.trimmedAt = use.allocated
	t.freeMemory()
}

// readHeapUse returns the current state of Go's heap.
func readHeapUse() heapUse {
	sample := []metrics.Sample{
		{Name: "/gc/heap/allocs:bytes"},
		{Name: "/gc/heap/live:bytes"},
		{Name: "/memory/classes/heap/objects:bytes"},
		{Name: "/memory/classes/heap/unused:bytes"},
		{Name: "/memory/classes/heap/free:bytes"},
	}
	metrics.Read(sample)
	n := func(i int) uint64 { return sample[i].Value.Uint64() }
	return heapUse{allocated: n(0), live: n(1), resident: n(2) + n(3) + n(4)}
}
