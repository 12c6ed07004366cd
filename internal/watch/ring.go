package watch

import (
	"sort"
	"sync"
)

// eventOverhead is the memory of an event besides its bytes: the struct and its share of a group.
const eventOverhead = 128

// eventBytes returns the memory that events retain, in bytes.
func eventBytes(events []Event) int {
	n := 0
	for i := range events {
		e := &events[i]
		n += len(e.Key) + len(e.KV) + len(e.Prev) + eventOverhead
	}
	return n
}

// revisionEvents holds all events of one revision. It is immutable and shared.
type revisionEvents struct {
	rev    int64
	bytes  int
	events []Event
}

// newRevisionEvents returns the group for events of one revision, of which there is at least one.
func newRevisionEvents(events []Event) revisionEvents {
	return revisionEvents{rev: events[0].Main, bytes: eventBytes(events), events: events}
}

// ring has the events of the newest revisions, as many as fit into its limit of bytes. It has every
// revision from low to high, each with all its events. The applier appends revisions. The hub, and
// watchers that are slightly behind, read them.
type ring struct {
	limit int

	mu struct {
		sync.Mutex

		groups []revisionEvents // groups[head:] are in the ring, ascending
		head   int
		bytes  int // of the groups in the ring; at most limit whenever mu is free

		// The ring has one group for each revision in [low, high]. If it is empty, low is high+1.
		low  int64
		high int64
	}
}

func newRing(limit int, high int64) *ring {
	r := &ring{limit: limit}
	r.mu.low, r.mu.high = high+1, high
	return r
}

// append adds the events of one call of Hub.Publish, and then drops the oldest revisions until the
// ring fits into its limit. high is the member's newest revision.
//
// events may lack revisions up to high: those that this member has received in a snapshot, and
// those of transactions that were too large to keep their events. The ring must have no gap, so it
// then drops its contents and restarts after the gap. Watchers read the missing events from the
// history.
func (r *ring) append(events []Event, high int64) {
	r.mu.Lock()
	defer r.mu.Unlock()

	for len(events) > 0 {
		// Take the events of the next revision.
		n := 1
		for n < len(events) && events[n].Main == events[0].Main {
			n++
		}
		g := newRevisionEvents(events[:n:n])
		events = events[n:]

		if g.rev <= r.mu.high {
			continue // the ring is already past this revision
		}
		if g.rev != r.mu.high+1 { // there is a gap
			r.dropAll()
			r.mu.low = g.rev
		}
		r.mu.groups = append(r.mu.groups, g)
		r.mu.bytes += g.bytes
		r.mu.high = g.rev
	}

	// If events ends before high, the gap is at the end. The ring is then empty, and restarts after
	// high.
	if high > r.mu.high {
		r.dropAll()
		r.mu.low, r.mu.high = high+1, high
	}

	for r.mu.bytes > r.limit {
		r.dropOldest(1)
	}
}

// restart empties the ring, which then continues after high.
func (r *ring) restart(high int64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.dropAll()
	r.mu.low, r.mu.high = high+1, high
}

// newest returns the newest published revision.
func (r *ring) newest() int64 {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.mu.high
}

// shrink removes the oldest revisions until at most the given numbers of revisions and bytes are
// left. It keeps all revisions from needed on.
func (r *ring) shrink(needed, revisions int64, bytes int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for r.mu.low < min(needed, r.mu.high+1) && (r.mu.high-r.mu.low >= revisions || r.mu.bytes > bytes) {
		r.dropOldest(1)
	}
}

// dropAll removes all groups. ring.mu is held.
func (r *ring) dropAll() { r.dropOldest(len(r.mu.groups) - r.mu.head) }

// dropOldest removes the oldest n groups. ring.mu is held.
func (r *ring) dropOldest(n int) {
	for i := r.mu.head; i < r.mu.head+n; i++ {
		g := &r.mu.groups[i]
		r.mu.bytes -= g.bytes
		r.mu.low = g.rev + 1
		*g = revisionEvents{}
	}
	r.mu.head += n

	// Move the remaining groups to the front only when more than half of the slice is free. Each
	// dropped group then costs at most one move on average.
	if 2*r.mu.head > len(r.mu.groups) {
		kept := copy(r.mu.groups, r.mu.groups[r.mu.head:])
		clear(r.mu.groups[kept:])
		r.mu.groups, r.mu.head = r.mu.groups[:kept], 0
	}
}

// read appends up to limit groups, from revision from on, to buf. low and high are the first and
// the last revision in the ring. If from is below low, read appends nothing.
func (r *ring) read(from int64, limit int, buf []revisionEvents) (groups []revisionEvents, low, high int64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	low, high = r.mu.low, r.mu.high
	if from < low || from > high {
		return buf, low, high
	}

	live := r.mu.groups[r.mu.head:]
	i := sort.Search(len(live), func(i int) bool { return live[i].rev >= from })
	return append(buf, live[i:min(i+limit, len(live))]...), low, high
}
