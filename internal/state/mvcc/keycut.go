package mvcc

// keyCut removes the compacted versions of one key. A key can have millions of versions, so each of
// the three phases takes steps:
//
//  1. It sums the sizes of the compacted versions.
//  2. It copies the surviving ones, so that the old chunks can go, and then gives the key the copies.
//     Until then, reads and writes use the old versions.
//  3. The store deletes the compacted versions from the engine.
type keyCut struct {
	item *item // nil in the third phase

	// unsummed is the newest compacted version that is not part of freed, which is negative.
	unsummed cursor
	freed    Usage

	// surviving has the versions that are still to be copied. head leads to the copies, like
	// item.head.
	surviving ascent
	head      uint64

	// revisions is Store.revisions after the last step.
	revisions int64

	// removed has the compacted versions that are still in the engine. The oldest goes first. If a
	// delete were removed before the versions that it deleted, a crash in between would bring the key
	// back.
	removed ascent
}

// versionsPerWork is about how many versions can be copied in the time of a delete in the engine.
const versionsPerWork = 8

// beginCut begins the work on a key, and advances removal.nextKey beyond it.
func (s *Store) beginCut(it *item) {
	r, cut := &s.removal, &s.removal.cut
	r.nextKey = append(append(r.nextKey[:0], it.key()...), 0) // the smallest key after this one

	// All versions after the compaction survive, and at most one other.
	compacted := s.log.seek(it)
	if v := compacted.skipTo(r.Revision); v != nil {
		filter := compactionFilter{revision: r.Revision}
		if filter.keeps(&versionInfo{rev: Revision{Main: v.main()}, tombstone: v.tombstone()}) {
			compacted.next()
		}
	}

	cut.item, cut.unsummed, cut.freed, cut.head, cut.revisions = it, compacted, Usage{}, 0, s.revisions
	cut.removed.begin(Revision{}, compacted)

	var newestCompacted Revision
	if v := compacted.version(); v != nil {
		newestCompacted = v.rev()
	}
	cut.surviving.begin(newestCompacted, s.log.seek(it))
}

// continueCut performs a step of the first two phases, and returns its work, from 1 to limit. The
// step is longer by the number of versions that were written since the last one, so that writes
// cannot outrun the copy.
func (s *Store) continueCut(limit int) (work int) {
	cut := &s.removal.cut
	allowed := int64(limit)*versionsPerWork + s.revisions - cut.revisions
	cut.revisions = s.revisions

	for done := range allowed {
		if v := cut.unsummed.version(); v != nil {
			size := engineBytes(v.size(), v.tombstone())
			cut.freed.Bytes -= size
			if !v.tombstone() { // a compacted version is never the value of an existing key
				cut.freed.OldBytes -= size
			}
			cut.unsummed.next()
			continue
		}

		v := cut.surviving.next()
		if v == nil { // the key may have got further versions
			cut.surviving.begin(cut.surviving.after, s.log.seek(cut.item))
			v = cut.surviving.next()
		}
		if v == nil {
			s.replaceVersions()
			return min(1+int(done/versionsPerWork), limit)
		}
		info := v.info()
		_, cut.head = s.writer.write(cut.head, &info)
	}
	return limit
}

// replaceVersions ends the second phase of a cut.
func (s *Store) replaceVersions() {
	r, it := &s.removal, s.removal.cut.item
	r.cut.item = nil
	it.head.Store(r.cut.head)
	if r.cut.freed != (Usage{}) {
		s.counters.count(it.key(), r.cut.freed, 0)
	}

	if r.cut.head == 0 {
		s.tree.remove(it.key())
		if !r.movesItems {
			s.removedItems++
		}
	} else if r.movesItems {
		r.unmoved = append(r.unmoved, it)
	}
}

// ascent visits versions of a key from the oldest to the newest, against the direction of their
// links. Because of the skips, n versions take O(n) steps and O(log n) memory. The zero value has no
// versions.
type ascent struct {
	// after is the revision of the last visited version.
	after Revision

	// path has unvisited versions, each older than the one before.
	path []cursor
}

// begin starts a visit of the versions that are newer than a revision, up to the one at newest.
func (a *ascent) begin(after Revision, newest cursor) {
	a.after, a.path = after, a.path[:0]
	a.push(newest)
}

// push adds a version to the path if it is still to be visited, and reports whether it is.
func (a *ascent) push(c cursor) bool {
	v := c.version()
	if v == nil || v.main() < a.after.Main || v.main() == a.after.Main && v.rev().Sub <= a.after.Sub {
		return false
	}
	a.path = append(a.path, c)
	return true
}

// next returns the next version, nil after the newest one.
func (a *ascent) next() *version {
	for len(a.path) > 0 {
		c := a.path[len(a.path)-1]
		l, _ := c.version().links()
		if l.rank > 0 && a.push(c.follow(l.skip)) || a.push(c.follow(l.previous)) {
			continue
		}
		a.path, a.after = a.path[:len(a.path)-1], c.version().rev()
		return c.version()
	}
	return nil
}
