package member

import (
	"context"
	"math"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/base/machine"
	"github.com/dolmen-io/dolmen/internal/state"
)

// Evictor evicts values that clients no longer read.
//
// It uses the clock algorithm: a hand sweeps over the keys in rounds, and clears the mark that a
// read has left on a value. A value that is still unmarked when the hand returns was not read for a
// whole round, and is evicted. The hand moves faster while memory is low. Memory is low when the
// values have nearly used up their share of the memory budget, or when the heap is close to Go's
// memory limit.
//
// Only the goroutine of Run uses the fields.
type Evictor struct {
	state    *state.State
	readHeap func() machine.Heap
	nextKey  []byte // the position of the hand, nil for the first key

	// heapBound is how many bytes of values the heap had room for after its last garbage
	// collection. collections is the number of that collection.
	heapBound   int64
	collections uint64
}

const (
	evictInterval = time.Second

	// The hand rests while the values take at most restBytes, and at most 1/restShare of the memory
	// for values. Evicting them would save little.
	restBytes = 64 << 20
	restShare = 2

	// roundSteps is the number of intervals that a round takes while memory is not low. A value
	// stays for one to two rounds after its last read, so clients that poll every few minutes find
	// it in memory.
	roundSteps = 300

	// maxScannedKeys is the maximum number of keys scanned in an interval, which takes about 20 ms.
	// lowMemoryKeys is the number scanned between two checks of the free memory. It is small
	// because each key may free more than a MiB.
	maxScannedKeys = 250_000
	lowMemoryKeys  = 16

	// 1/spareShare of the memory for values is kept free for new values.
	spareShare = 8

	// 1/garbageShare of Go's memory limit is kept free for garbage. With less, the collector runs
	// more and more often.
	garbageShare = 4

	// To shrink the heap, at most 1/heapStepShare of the values is evicted after a collection. Only
	// the next collection shows how much that has freed. The values keep 1/minValuesShare of their
	// memory even if the heap stays too large, because other data fills it then.
	heapStepShare  = 8
	minValuesShare = 8
)

// NewEvictor returns an evictor. Run starts it.
func NewEvictor(s *state.State) *Evictor {
	return &Evictor{state: s, readHeap: machine.ReadHeap, heapBound: math.MaxInt64}
}

// Run evicts values until ctx ends.
func (e *Evictor) Run(ctx context.Context) error {
	deadline.Every(ctx, evictInterval, func(time.Time) { e.advance() })
	return nil
}

// advance does the work of one evictInterval. It moves the hand of the clock algorithm (e.nextKey)
// over some keys, and evicts the values that were not read since the hand last passed them.
//
// If memory is low, it continues until there is room, or until it has scanned maxScannedKeys.
// Otherwise it scans a small share of the keys, or none if the values take little memory (see
// restBytes).
func (e *Evictor) advance() {
	v := e.state.AcquireView()
	defer v.Release()

	resident, limit := v.KV.ResidentBytes()
	if limit == 0 {
		return // the memory for values is not limited
	}

	// Memory is low if the values take more than bound. bound is below limit, to leave room for new
	// values. It may be lower still if the heap is close to Go's own memory limit.
	bound := min(limit-limit/spareShare, e.boundByHeap(resident, limit))
	isWorthEvicting := resident > min(restBytes, limit/restShare)
	switch {
	case resident > bound: // memory is low
		for scanned := 0; scanned < maxScannedKeys && resident > bound; scanned += lowMemoryKeys {
			e.nextKey, _ = v.KV.EvictUnread(e.nextKey, lowMemoryKeys)
			resident, _ = v.KV.ResidentBytes()
		}
	case isWorthEvicting:
		// At the normal pace, a round over all keys takes roundSteps intervals. The added 1 keeps
		// the hand moving if there are fewer keys than that.
		dueKeys := min(maxScannedKeys, int(v.KV.KeyCount()/roundSteps)+1)
		e.nextKey, _ = v.KV.EvictUnread(e.nextKey, dueKeys)
	}
}

// boundByHeap returns how many bytes of values may stay in memory so that Go's memory limit leaves
// room for garbage. resident is the size of the values in memory, and limit the memory for values.
// The bound changes only after a garbage collection, which shows what earlier evictions have freed.
func (e *Evictor) boundByHeap(resident, limit int64) int64 {
	heap := e.readHeap()
	if heap.Collections == e.collections {
		return e.heapBound
	}

	e.collections, e.heapBound = heap.Collections, math.MaxInt64
	if heap.Live > heap.Limit-heap.Limit/garbageShare {
		e.heapBound = max(resident-resident/heapStepShare, limit/minValuesShare)
	}
	return e.heapBound
}
