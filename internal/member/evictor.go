package member

import (
	"context"
	"math"
	"time"

	"github.com/dolmen-io/dolmen/internal/machine"
	"github.com/dolmen-io/dolmen/internal/state"
)

// Evictor evicts values when the memory for them runs out, those first that were not used for the
// longest time. The memory runs out when little is left of their share of the memory budget, or of
// Go's memory limit.
//
// It goes through the keys in rounds, like the hand of a clock. The hand removes the mark of use
// from each value that it passes, and a value that has none when the hand comes back was not used
// for a round. Such values are evicted if there is little room left.
type Evictor struct {
	state    *state.State
	readHeap func() machine.Heap
	nextKey  []byte // the position of the hand, nil for the first key

	// heapBound is how many bytes of values the heap had room for after its last garbage
	// collection, and collections the number of that.
	heapBound   int64
	collections uint64
}

const (
	evictInterval = time.Second
	// The hand stands still while less than one part in restShare of the memory for values is in
	// use. Above it a round takes about roundSteps intervals. If the memory runs out earlier, the
	// hand goes on as fast as need be.
	restShare  = 2
	roundSteps = 60
	// maxScannedKeys is the most keys scanned in an interval, which takes about 20 ms.
	// lowMemoryKeys is how many are scanned at a time before the room is looked at again: each may
	// free more than a MiB.
	maxScannedKeys = 250_000
	lowMemoryKeys  = 16
	// spareShare is the part of the memory for values that is kept free for new ones.
	spareShare = 8
	// garbageShare is the part of Go's memory limit that is kept free for garbage. With less the
	// collector runs ever more often.
	garbageShare = 4
	// heapStepShare is the part of the values that may be evicted for the heap after a collection.
	// Only the next one shows what that has freed. minValuesShare of the memory for values is
	// theirs even if the heap stays too large, because then other data fills it.
	heapStepShare  = 8
	minValuesShare = 8
)

// NewEvictor returns an evictor. Run starts it.
func NewEvictor(s *state.State) *Evictor {
	return &Evictor{state: s, readHeap: machine.ReadHeap, heapBound: math.MaxInt64}
}

// Run evicts values until ctx ends.
func (c *Evictor) Run(ctx context.Context) error {
	Every(ctx, evictInterval, func(time.Time) { c.advance() })
	return nil
}

// advance moves the hand on by as many keys as are due, and evicts unused values until there is
// room.
func (c *Evictor) advance() {
	v := c.state.AcquireView()
	defer v.Release()
	resident, limit := v.KV.ResidentBytes()
	if limit == 0 {
		return // the memory for values is not limited
	}
	bound := min(limit-limit/spareShare, c.boundByHeap(resident, limit))
	switch {
	case resident > bound:
		for seen := 0; seen < maxScannedKeys && resident > bound; seen += lowMemoryKeys {
			c.nextKey, _ = v.KV.EvictUnread(c.nextKey, lowMemoryKeys)
			resident, _ = v.KV.ResidentBytes()
		}
	case resident > limit/restShare:
		c.nextKey = v.KV.MarkUnread(c.nextKey, min(maxScannedKeys, int(v.KV.KeyCount()/roundSteps)+1))
	}
}

// boundByHeap returns how many bytes of values may stay in memory so that Go's memory limit leaves
// room for garbage. resident is the size of the values in memory, and limit the memory for values.
// The bound changes only after a garbage collection, which shows what earlier evictions have freed.
func (c *Evictor) boundByHeap(resident, limit int64) int64 {
	heap := c.readHeap()
	if heap.Collections == c.collections {
		return c.heapBound
	}
	c.collections, c.heapBound = heap.Collections, math.MaxInt64
	if heap.Live > heap.Limit-heap.Limit/garbageShare {
		c.heapBound = max(resident-resident/heapStepShare, limit/minValuesShare)
	}
	return c.heapBound
}
