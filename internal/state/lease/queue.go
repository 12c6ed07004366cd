package lease

import "time"

// The queues of an Expiry. An item may be in both.
const (
	expiryQueue = iota
	checkpointQueue
	queueCount
)

// item is a lease in an Expiry. Its times count from the Expiry's base.
type item struct {
	Lease

	// expiry is the time at which the lease expires. It is valid only while this member leads.
	expiry time.Duration

	// dueAt is the time at which the item is due in each queue. In expiryQueue it equals expiry
	// until ExpiredLeases has returned the lease. Then it is the time at which ExpiredLeases
	// returns the lease again.
	dueAt [queueCount]time.Duration

	// pos is the item's index in the heap of each queue, if the heap has the item there. Otherwise
	// the item is not queued, and pos is meaningless. So a queue can be emptied without a visit to
	// each of its items.
	pos [queueCount]int32

	// pendingCheckpoints is the number of checkpoints with a remaining time that are in flight.
	pendingCheckpoints int32

	// clearing says that a checkpoint of 0 seconds is in flight, or about to be proposed.
	clearing bool

	// wasRenewed is true if a client has got or renewed the lease while this member has led.
	wasRenewed bool
}

// checkpointEnded records that a checkpoint is no longer in flight: it is applied or lost.
// remaining is its time in seconds.
func (it *item) checkpointEnded(remaining int64) {
	if remaining == 0 {
		it.clearing = false
		return
	}
	it.pendingCheckpoints = max(it.pendingCheckpoints-1, 0)
}

// hasCheckpoint reports whether a checkpoint with a remaining time is stored or in flight.
func (it *item) hasCheckpoint() bool { return it.RemainingTTL > 0 || it.pendingCheckpoints > 0 }

// isBeingRevoked reports whether ExpiredLeases has returned the lease since its expiry was last
// set. The lease is then being revoked.
func (it *item) isBeingRevoked() bool { return it.dueAt[expiryQueue] > it.expiry }

// itemIndex is the position of an item in the arena.
type itemIndex int32

// itemArena allocates items in chunks that do not move. The queues refer to items by their indexes,
// and items contain no pointers. So the garbage collector does not scan them, even if there are a
// million. An item takes 64 bytes. The memory of removed items is reused but not released.
type itemArena struct {
	chunks []*[chunkItems]item
	free   []itemIndex // of removed items
	next   itemIndex   // the first index that was never used
}

// chunkItems is how many items are allocated together: 64 KiB.
const chunkItems = 1024

func (a *itemArena) itemAt(p itemIndex) *item { return &a.chunks[p/chunkItems][p%chunkItems] }

// add stores an item and returns its index. It uses the place of a removed item if there is one.
func (a *itemArena) add(it item) itemIndex {
	var p itemIndex
	if last := len(a.free) - 1; last >= 0 {
		p, a.free = a.free[last], a.free[:last]
	} else {
		p = a.next
		a.next++
		if int(p/chunkItems) == len(a.chunks) {
			a.chunks = append(a.chunks, new([chunkItems]item))
		}
	}

	*a.itemAt(p) = it
	return p
}

// remove removes an item that is in no queue.
func (a *itemArena) remove(p itemIndex) {
	*a.itemAt(p) = item{}
	a.free = append(a.free, p)
}

// queue is a binary heap of items, ordered by the time at which they are due in this queue, then by
// ID. Expiry.mu guards the queue and its arena.
type queue struct {
	kind  int // expiryQueue or checkpointQueue
	items []itemIndex
	arena *itemArena
}

func (q *queue) contains(p itemIndex) bool {
	i := int(q.arena.itemAt(p).pos[q.kind])
	return i < len(q.items) && q.items[i] == p
}

func (q *queue) less(a, b *item) bool {
	if a.dueAt[q.kind] != b.dueAt[q.kind] {
		return a.dueAt[q.kind] < b.dueAt[q.kind]
	}
	return a.ID < b.ID
}

// scheduleItem sets the time at which an item is due, and adds the item to the queue if necessary.
func (q *queue) scheduleItem(p itemIndex, due time.Duration) {
	it := q.arena.itemAt(p)
	it.dueAt[q.kind] = due
	if !q.contains(p) {
		it.pos[q.kind] = int32(len(q.items))
		q.items = append(q.items, p)
	}
	q.fix(int(it.pos[q.kind]))
}

// remove removes an item from the queue, if it is there. The last item of the heap takes its place.
func (q *queue) remove(p itemIndex) {
	if !q.contains(p) {
		return
	}
	i, last := int(q.arena.itemAt(p).pos[q.kind]), len(q.items)-1
	moved := q.items[last]
	q.items = q.items[:last]
	if i < last {
		q.placeItem(moved, i)
		q.fix(i)
	}
}

func (q *queue) placeItem(p itemIndex, i int) {
	q.items[i] = p
	q.arena.itemAt(p).pos[q.kind] = int32(i)
}

// fix moves the item at i up or down to its place in the heap, after the item or its time has
// changed.
func (q *queue) fix(i int) {
	p := q.items[i]
	it := q.arena.itemAt(p)
	itemInHeap := func(pos int) *item { return q.arena.itemAt(q.items[pos]) }

	// Move up while the item is due before its parent. The loops move only the other items. The
	// item itself is stored once, at its final position.
	for i > 0 {
		parent := (i - 1) / 2
		if !q.less(it, itemInHeap(parent)) {
			break
		}
		q.placeItem(q.items[parent], i)
		i = parent
	}

	// Move down while the earlier of the two children is due before the item.
	for {
		child := 2*i + 1
		if child >= len(q.items) {
			break
		}
		if right := child + 1; right < len(q.items) && q.less(itemInHeap(right), itemInHeap(child)) {
			child = right
		}
		if !q.less(itemInHeap(child), it) {
			break
		}
		q.placeItem(q.items[child], i)
		i = child
	}

	q.placeItem(p, i)
}
