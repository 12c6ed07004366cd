package mvcc

import (
	"iter"
	"math"
	"slices"
	"sync"
	"sync/atomic"
)

// versionLog has the versions of all keys, in chunks without pointers. A version is addressed by
// its position, which is never used again. Reading takes no lock.
//
// Invariant: at any time, the table has all versions that the head of any item leads to.
type versionLog struct {
	table atomic.Pointer[chunkTable]

	// mu is held to replace the table, because the tasks of Load add chunks in parallel.
	mu sync.Mutex

	// newestRoot is where readers look up the keys of moved items.
	newestRoot atomic.Pointer[node]
}

const chunkBytes = 32 << 10

// chunkTable is an immutable list of consecutive chunks. A reader keeps them alive by holding it.
type chunkTable struct {
	begin  uint64 // the position of the first chunk; a multiple of chunkBytes
	chunks []*[chunkBytes]byte
}

func newVersionLog() *versionLog {
	l := &versionLog{}
	l.table.Store(&chunkTable{begin: chunkBytes}) // position 0 means no version
	return l
}

// addChunk appends an empty chunk, and returns it with its position.
func (l *versionLog) addChunk() (_ []byte, position uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	t, chunk := l.table.Load(), new([chunkBytes]byte)
	l.table.Store(&chunkTable{t.begin, append(t.chunks, chunk)})
	return chunk[:], t.begin + uint64(len(t.chunks))*chunkBytes
}

// dropBefore drops the chunks before the one at a position. No head may lead into them.
func (l *versionLog) dropBefore(position uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	t := l.table.Load()
	l.table.Store(&chunkTable{position, slices.Clone(t.chunks[(position-t.begin)/chunkBytes:])})
}

// cursor is a place in the versions of a key. Later changes of the store do not affect it.
type cursor struct {
	table    *chunkTable
	position uint64 // 0 after the oldest version
}

// seek returns a cursor at the newest version of a key. A nil item has no versions.
func (l *versionLog) seek(it *item) cursor {
	for it != nil {
		head := it.head.Load()
		if head == movedHead {
			it = l.findMoved(it)
			continue
		}

		// An unchanged head proves that the head and the table were current at the same time.
		if table := l.table.Load(); it.head.Load() == head {
			return cursor{table, head >> 1}
		}
	}
	return cursor{}
}

// findMoved returns a newer item with the key of a moved one, nil if the key has left the index.
func (l *versionLog) findMoved(it *item) *item { return l.newestRoot.Load().get(it.key()) }

// version returns the version at the cursor, nil after the oldest one.
func (c cursor) version() *version {
	if c.position == 0 {
		return nil
	}
	chunk := c.table.chunks[(c.position-c.table.begin)/chunkBytes]
	return (*version)(chunk[c.position%chunkBytes:])
}

// follow returns a cursor at the other end of a link of the version at c.
func (c cursor) follow(distance uint64) cursor {
	if distance == 0 {
		return cursor{}
	}
	return cursor{c.table, c.position - distance}
}

// next moves to the next older version, and returns it.
func (c *cursor) next() *version {
	l, _ := c.version().links()
	*c = c.follow(l.previous)
	return c.version()
}

// skipTo moves to the newest version at or before main, and returns it.
func (c *cursor) skipTo(main int64) *version {
	v := c.version()
	for v != nil && v.main() > main {
		l, _ := v.links()
		if far := c.follow(l.skip); l.rank > 0 && far.version().main() > main {
			*c = far
		} else {
			*c = c.follow(l.previous)
		}
		v = c.version()
	}
	return v
}

// linksTo returns the links of a new version at a position, which follows the version at c.
func (c cursor) linksTo(position uint64) links {
	previous := position - c.position

	// Two skips of the same rank in a row merge into one of the next rank.
	if first, _ := c.version().links(); first.skip != 0 {
		second, _ := c.follow(first.skip).version().links()
		if second.skip != 0 && second.rank == first.rank {
			return links{previous: previous, skip: previous + first.skip + second.skip, rank: first.rank + 1}
		}
	}
	return links{previous: previous, skip: previous}
}

// newest returns the newest version of a key, nil if it has none.
func (l *versionLog) newest(it *item) *version { return l.seek(it).version() }

// versions returns the versions of a key, newest first.
func (l *versionLog) versions(it *item) iter.Seq[*version] { return l.versionsUpTo(it, math.MaxInt64) }

// versionsUpTo returns the versions of a key at or before main, newest first.
func (l *versionLog) versionsUpTo(it *item, main int64) iter.Seq[*version] {
	return func(yield func(*version) bool) {
		c := l.seek(it)
		for v := c.skipTo(main); v != nil && yield(v); {
			v = c.next()
		}
	}
}

// at returns the newest version at or before main, nil if there is none. It may be a tombstone.
func (l *versionLog) at(it *item, main int64) *version {
	c := l.seek(it)
	if v := c.version(); v == nil || v.main() <= main { // the usual case needs no call
		return v
	}
	return c.skipTo(main)
}

// liveAt is like at, but returns nil for a tombstone.
func (l *versionLog) liveAt(it *item, main int64) *version {
	if v := l.at(it, main); v != nil && !v.tombstone() {
		return v
	}
	return nil
}

// keyWriter creates items, and appends their versions to a log. The owner of the store has one, and
// so has each task of Load.
type keyWriter struct {
	slab
	log *versionLog

	free     []byte // the rest of the writer's chunk
	position uint64 // of free
}

// beginChunk continues in a new chunk, and returns its position.
func (w *keyWriter) beginChunk() uint64 {
	w.free, w.position = w.log.addChunk()
	return w.position
}

// addVersion gives a key a new newest version, and returns it.
func (w *keyWriter) addVersion(it *item, info *versionInfo) *version {
	v, head := w.write(it.head.Load(), info)
	it.head.Store(head)
	return v
}

// setVersions replaces all versions of a key. They are given newest first.
func (w *keyWriter) setVersions(it *item, versions []versionInfo) {
	var head uint64
	for i := range slices.Backward(versions) {
		_, head = w.write(head, &versions[i])
	}
	it.head.Store(head) // only now, so that readers find all versions or the old ones
}

// write appends a version that follows those of an item.head, and returns it with the new head.
func (w *keyWriter) write(previousHead uint64, info *versionInfo) (v *version, head uint64) {
	if len(w.free) < len(version{}) {
		w.beginChunk()
	}

	var l links
	if previousHead != 0 {
		l = cursor{w.log.table.Load(), previousHead >> 1}.linksTo(w.position)
	}
	v, head = (*version)(w.free), w.position<<1
	n := v.encode(info, l)
	w.free, w.position = w.free[n:], w.position+uint64(n)

	if v.hasValue() {
		head++
	}
	return v, head
}
