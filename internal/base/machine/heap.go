package machine

import (
	"runtime/debug"
	"runtime/metrics"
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
	scanned   uint64 // the part of live that has pointers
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
		{Name: "/gc/scan/heap:bytes"},
		{Name: "/memory/classes/heap/objects:bytes"},
		{Name: "/memory/classes/heap/unused:bytes"},
		{Name: "/memory/classes/heap/free:bytes"},
	}
	metrics.Read(sample)
	n := func(i int) uint64 { return sample[i].Value.Uint64() }
	return heapUse{allocated: n(0), live: n(1), scanned: n(2), resident: n(3) + n(4) + n(5)}
}
