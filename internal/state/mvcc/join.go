package mvcc

import (
	"bytes"
	"iter"
	"slices"
	"sort"
)

// bulkNodeItems is the number of items per node in a tree that is built as a whole. Nodes are about
// this full when keys are inserted in random order. The free room keeps the next insertions from
// splitting every node.
const bulkNodeItems = 48

// joinParts builds the tree from the parts of the history, which are given oldest first. It also
// returns the items of the existing keys with a lease, in order. It divides the key space into key
// ranges (stretches), and joins the stretches in parallel.
func (l *loader) joinParts(parts []*part) (*tree, []*item) {
	anyLease := slices.ContainsFunc(parts, func(p *part) bool { return p.hasLeases })

	// A single part already has the whole tree.
	if len(parts) == 1 {
		t := parts[0].tree
		existing := func(yield func(*item) bool) { t.root.ascend(span{open: true}, skipDeleted, yield) }
		return t, l.leasedItems(anyLease, existing)
	}

	l.run(partTasks(parts, (*part).flattenTree))
	sourcesByStretch := divideItems(parts, keyBounds(parts))

	type stretch struct {
		leaves []*node
		leased []*item
	}
	stretches := make([]stretch, len(sourcesByStretch))
	tasks := make([]func(), len(stretches))
	for i, sources := range sourcesByStretch {
		tasks[i] = func() {
			items := l.joinItems(parts, sources)
			stretches[i].leaves = buildLeaves(items)
			stretches[i].leased = l.leasedItems(anyLease, slices.Values(items))
		}
	}
	l.run(tasks)

	var leaves []*node
	var leased []*item
	for _, s := range stretches {
		leaves = append(leaves, s.leaves...)
		leased = append(leased, s.leased...)
	}
	return buildTree(leaves), leased
}

// divideItems divides the items of each part at the keys in bounds, into len(bounds)+1 stretches
// (key ranges). bounds must be ascending. Stretch i ends before bounds[i]. sources[i][j] has the
// items of part j that belong to stretch i.
func divideItems(parts []*part, bounds [][]byte) (sources [][][]*item) {
	sources = make([][][]*item, len(bounds)+1)
	from := make([]int, len(parts)) // from[j] is the first item of part j that is in no stretch yet
	for i := range sources {
		sources[i] = make([][]*item, len(parts))
		for j, p := range parts {
			to := len(p.items) // the last stretch has no upper bound
			if i < len(bounds) {
				// With ascending bounds, countBelow is never less than from[j]. max is only a
				// guard.
				to = max(from[j], p.countBelow(bounds[i]))
			}
			sources[i][j] = p.items[from[j]:to]
			from[j] = to
		}
	}
	return sources
}

// partTasks returns a task for each part, which calls do with the part.
func partTasks(parts []*part, do func(*part)) (tasks []func()) {
	for _, p := range parts {
		tasks = append(tasks, func() { do(p) })
	}
	return tasks
}

// leasedItems returns the items that exist and have a lease. If anyLease is false, no version has a
// lease, and the items need not be read.
func (l *loader) leasedItems(anyLease bool, items iter.Seq[*item]) (leased []*item) {
	if !anyLease {
		return nil
	}
	for it := range items {
		if it.exists() && l.log.newest(it).summary().lease != 0 {
			leased = append(leased, it)
		}
	}
	return leased
}

// keyBounds returns the keys that divide the key space into as many stretches as there are parts.
// It takes them evenly from the largest part, and returns none if that is too small.
func keyBounds(parts []*part) (bounds [][]byte) {
	largest := slices.MaxFunc(parts, func(a, b *part) int { return len(a.items) - len(b.items) }).items
	for i := 1; i < len(parts) && len(largest) >= len(parts); i++ {
		bounds = append(bounds, largest[len(largest)*i/len(parts)].key())
	}
	return bounds
}

// countBelow returns how many of the part's keys are below key.
func (p *part) countBelow(key []byte) int {
	return sort.Search(len(p.items), func(i int) bool { return bytes.Compare(p.items[i].key(), key) >= 0 })
}

// joinItems merges the sorted items of several parts into one sorted list with one item per key.
// sources[i] has the items of parts[i]. The items of the oldest part stay. Keys and versions of the
// others are copied, so that their slabs and logs become garbage as a whole.
func (l *loader) joinItems(parts []*part, sources [][]*item) []*item {
	total := 0
	for _, items := range sources {
		total += len(items)
	}

	joined := make([]*item, 0, total)
	w := keyWriter{log: l.log}
	var versions []versionInfo
	for oldest := findLowestKey(sources); oldest >= 0; oldest = findLowestKey(sources) {
		it := sources[oldest][0]
		if oldest == 0 {
			sources[0] = sources[0][1:]
		} else {
			it = w.newItem(it.key())
		}
		joined = append(joined, it)

		for i := max(oldest, 1); i < len(sources); i++ {
			if len(sources[i]) == 0 || !bytes.Equal(sources[i][0].key(), it.key()) {
				continue
			}
			newer := sources[i][0]
			sources[i] = sources[i][1:]

			if l.values.stable {
				l.values.evict(it, l.log.newest(it))
				it.slot.Store(newer.slot.Load())
			}
			versions = versions[:0]
			for v := range parts[i].writer.log.versions(newer) {
				versions = append(versions, v.info())
			}
			for j := range slices.Backward(versions) {
				w.addVersion(it, &versions[j])
			}
		}
	}
	return joined
}

// findLowestKey returns the first of the sources that begin with the lowest key, -1 if all are empty.
func findLowestKey(sources [][]*item) int {
	lowest := -1
	for i, items := range sources {
		if len(items) > 0 && (lowest < 0 || bytes.Compare(items[0].key(), sources[lowest][0].key()) < 0) {
			lowest = i
		}
	}
	return lowest
}

// splitEvenly divides 0..n into ranges of equal length, none longer than bulkNodeItems, and calls
// fn for each.
func splitEvenly(n int, fn func(from, to int)) {
	groups := (n + bulkNodeItems - 1) / bulkNodeItems
	for i := range groups {
		fn(n*i/groups, n*(i+1)/groups)
	}
}

// buildLeaves builds the leaves of a tree from sorted items. The leaves have generation 1, which is
// that of a new tree.
func buildLeaves(items []*item) (leaves []*node) {
	splitEvenly(len(items), func(from, to int) {
		n := &node{gen: 1, items: slices.Clone(items[from:to]), hints: make([]uint32, to-from)}
		for i, it := range n.items {
			if it.exists() {
				n.live++
				n.bits |= 1 << i
			}
		}

		// The keys are sorted, so all of them share the common prefix of the first and the last.
		low, high := n.items[0].key(), n.items[len(n.items)-1].key()
		n.setPrefix(string(low[:commonPrefixLen(low, high)]))
		leaves = append(leaves, n)
	})
	return leaves
}

// buildTree builds a tree above sorted leaves, one level after the other.
func buildTree(leaves []*node) *tree {
	t := newTree()
	if len(leaves) == 0 {
		return t
	}

	seps := make([]string, len(leaves)-1) // seps[i] separates the nodes i and i+1 of the current level
	for i, n := range leaves {
		t.size += len(n.items)
		if i > 0 {
			before := leaves[i-1].items
			seps[i-1] = separator(before[len(before)-1].key(), n.items[0].key())
		}
	}

	level := leaves
	for len(level) > 1 {
		// Each parent gets a group of nodes and the separators within the group. A separator
		// between two groups moves up, and separates their parents.
		var parents []*node
		var parentSeps []string
		splitEvenly(len(level), func(from, to int) {
			n := &node{gen: t.gen, children: slices.Clone(level[from:to])}
			n.setSeps(slices.Clone(seps[from : to-1]))
			n.live = n.sumLive()
			parents = append(parents, n)
			if to < len(level) {
				parentSeps = append(parentSeps, seps[to-1])
			}
		})
		level, seps = parents, parentSeps
	}
	t.root = level[0]
	return t
}
