package memory

import (
	"bytes"
	"slices"
	"sort"
	"unsafe"
)

// A version is an immutable tree.
type version struct {
	root *node

	// seq counts the commits since Open. It orders the versions of one engine.
	seq uint64

	// count is the number of entries, size the bytes of their keys and values.
	count int
	size  int64

	// garbageBytes is the memory of all entries that commits since Open have removed or
	// overwritten, in bytes.
	garbageBytes int64
}

// memoryBytes returns the approximate memory of the version, in bytes.
func (v *version) memoryBytes() int64 { return v.size + int64(v.count)*entryOverhead }

// An edit builds the next version from the current one. It copies each node that it changes, once.
type edit struct {
	version

	// gen is the generation of the nodes that the edit owns and may change in place.
	gen uint64
}

// beginEdit begins an edit of v. An engine may have only one edit in progress.
func (v *version) beginEdit() *edit {
	e := &edit{version: *v}
	e.seq++
	e.gen = e.seq
	return e
}

// publish ends the edit and returns the new version, which is immutable from then on.
func (e *edit) publish() *version {
	v := e.version
	return &v
}

// mutableNode returns n itself if the edit has made it, otherwise a copy that the edit may change.
// The copy of an inner node always has capacity for maxEntries children. The copy of a leaf gets
// spare capacity only if willGrow is set: maxEntries slots, and keyCapacity(n) bytes for keys.
func (e *edit) mutableNode(n *node, willGrow bool) *node {
	if n.gen == e.gen {
		return n
	}

	c := &node{gen: e.gen, insertHint: n.insertHint}
	if !n.leaf() {
		c.children = append(make([]child, 0, maxEntries), n.children...)
		return c
	}

	keysCap, slotsCap := len(n.keys), len(n.slots)
	if willGrow {
		keysCap, slotsCap = keyCapacity(n), maxEntries
	}
	c.keys = append(make([]byte, 0, keysCap), n.keys...)
	c.slots = append(make([]slot, 0, slotsCap), n.slots...)
	return c
}

// longKey is the average length of keys, in bytes, above which a leaf allocates no room for further
// keys, because this could waste much memory. Keys of revisions have 17 or 18 bytes.
const longKey = 64

// keyCapacity returns the capacity for the keys of a leaf that will grow. It assumes that further
// keys are as long as those in n, as keys of revisions are.
func keyCapacity(n *node) int {
	average := (len(n.keys) + max(0, len(n.slots)-1)) / max(1, len(n.slots))
	if average > longKey {
		return len(n.keys)
	}
	return average * maxEntries
}

// put stores value under key. The key is copied, the value is kept.
func (e *edit) put(key, value []byte) {
	e.root = e.mutableNode(e.root, true)
	right, bound := e.insertBelow(e.root, key, value)
	if right == nil {
		return
	}

	root := &node{gen: e.gen, children: make([]child, 0, maxEntries)}
	root.children = append(root.children, child{node: e.root}, child{right, bound})
	e.root = root
}

// insertBelow inserts an entry below n, which must belong to the edit. If n had to be split, it
// returns the new right half and the lower limit of its keys.
func (e *edit) insertBelow(n *node, key, value []byte) (right *node, bound []byte) {
	if n.leaf() {
		return e.insertEntry(n, key, value)
	}
	i := n.childIndex(key)
	n.children[i].node = e.mutableNode(n.children[i].node, true)
	half, bound := e.insertBelow(n.children[i].node, key, value)
	if half == nil {
		return nil, nil
	}
	return e.insertChild(n, i+1, child{half, bound})
}

// insertEntry stores value under key in the leaf n, and splits the leaf if it is full. After a
// split it returns the new right leaf and its lowest key, for the parent. Otherwise both are nil.
func (e *edit) insertEntry(n *node, key, value []byte) (right *node, bound []byte) {
	i, found := n.search(key)
	if found {
		e.size += int64(len(value)) - int64(n.slots[i].length)
		e.garbageBytes += int64(n.slots[i].length)
		n.set(i, value)
		return nil, nil
	}

	e.count++
	e.size += int64(len(key) + len(value))
	if len(n.slots) < maxEntries {
		n.insert(i, key, value)
		return nil, nil
	}

	// The leaf is full. Move the entries from index at on to a new leaf on its right.
	at, belongsLeft := n.splitAt(i)
	right = &node{gen: e.gen, slots: make([]slot, 0, maxEntries), keys: make([]byte, 0, keyCapacity(n))}
	right.appendFrom(n, at)
	n.truncate(at)
	if belongsLeft {
		n.insert(i, key, value)
	} else {
		right.insert(i-at, key, value)
	}
	return right, bytes.Clone(right.key(0))
}

// insertChild inserts c at index i of n, and splits n if it is full. c is the right half of child
// i-1, which was just split. If n is split too, insertChild returns the new right node and the
// lower bound of its keys, for the parent. Otherwise both results are nil.
func (e *edit) insertChild(n *node, i int, c child) (right *node, bound []byte) {
	if len(n.children) < maxEntries {
		n.children = slices.Insert(n.children, i, c)
		n.insertHint = i + 1
		return nil, nil
	}

	// The node is full. Move the children from index at on to a new node on its right.
	at, belongsLeft := n.splitAt(i)
	right = &node{gen: e.gen, children: make([]child, 0, maxEntries)}
	right.children = append(right.children, n.children[at:]...)
	n.truncate(at)
	if belongsLeft {
		n.children = slices.Insert(n.children, i, c)
		n.insertHint = i + 1
	} else {
		right.children = slices.Insert(right.children, i-at, c)
		right.insertHint = i - at + 1
	}

	// Only the first child of n may have had a wrong bound, and that child stays in n: splitAt
	// returns the middle or i, and i is at least 1. So the first child of right has a valid bound.
	return right, right.children[0].bound
}

// splitAt returns the index at which to split a full node for an insertion at index i, and whether
// the new entry belongs to the left part.
//
// Most insertions continue a run: revisions are appended at the end of theirs, just before the
// tables. So if the insertion follows the last one, the node is split there and not in the middle.
// This leaves full nodes behind the run instead of half-full ones, and separates the run from the
// keys after it.
func (n *node) splitAt(i int) (at int, left bool) {
	if i != n.insertHint {
		return maxEntries / 2, i <= maxEntries/2
	}
	return i, i < maxEntries
}

// delete removes a key, if it exists.
func (e *edit) delete(key []byte) {
	if _, found := e.root.get(key); !found {
		return
	}
	e.root = e.mutableNode(e.root, false)
	e.removeBelow(e.root, key)
	e.collapseRoot()
}

// removeBelow deletes an existing key from the subtree of n, which must belong to the edit.
func (e *edit) removeBelow(n *node, key []byte) {
	if n.leaf() {
		i, _ := n.search(key)
		size := n.entrySize(i)
		e.count--
		e.size -= size
		e.garbageBytes += size + entryOverhead
		n.remove(i)
		return
	}

	i := n.childIndex(key)
	const willGrow = false
	n.children[i].node = e.mutableNode(n.children[i].node, willGrow)
	e.removeBelow(n.children[i].node, key)
	e.rebalanceChild(n, i)
}

// maxJoinedEntries is the largest number of entries that two neighbours may have together to be
// joined. It is below the size of a full node, which would be split again by the next insertion.
const maxJoinedEntries = maxEntries * 7 / 8

// rebalanceChild is called after an entry was removed below child i of n. It removes the child if
// it is empty, and joins it with a neighbour if both together have at most maxJoinedEntries. So
// nodes remain about half full on average.
func (e *edit) rebalanceChild(n *node, i int) {
	c := n.children[i].node
	if c.len() == 0 {
		n.children = slices.Delete(n.children, i, i+1)
		return
	}

	// Try the left neighbor first, then the right one. left is the first child of the pair.
	for _, left := range []int{i - 1, i} {
		if left < 0 || left+1 >= len(n.children) {
			continue
		}
		if n.children[left].node.len()+n.children[left+1].node.len() <= maxJoinedEntries {
			e.joinChildren(n, left)
			return
		}
	}
}

// joinChildren replaces the children left and left+1 of n by one node with the content of both. n
// must belong to the edit. The two children need not, and together they must fit into one node.
func (e *edit) joinChildren(n *node, left int) {
	leftNode, rightNode := n.children[left].node, n.children[left+1].node
	var joined *node
	if leftNode.leaf() {
		// A new leaf of the exact size copies each entry once. A copy from mutableNode could be too
		// small for the keys of both leaves, and would then be copied again.
		joined = &node{
			gen: e.gen, insertHint: leftNode.insertHint,
			keys:  make([]byte, 0, len(leftNode.keys)+len(rightNode.keys)),
			slots: make([]slot, 0, len(leftNode.slots)+len(rightNode.slots)),
		}
		joined.appendFrom(leftNode, 0)
		joined.appendFrom(rightNode, 0)
	} else {
		const willGrow = true
		joined = e.mutableNode(leftNode, willGrow)
		firstMoved := len(joined.children)
		joined.children = append(joined.children, rightNode.children...)
		// The bound of a first child is not used, so it may be wrong. The first child of rightNode
		// is no longer first, and gets the bound that n has for rightNode.
		joined.children[firstMoved].bound = n.children[left+1].bound
	}

	n.children[left].node = joined
	n.children = slices.Delete(n.children, left+1, left+2)
}

// collapseRoot removes the top levels that have only one child.
func (e *edit) collapseRoot() {
	for !e.root.leaf() && len(e.root.children) == 1 {
		e.root = e.root.children[0].node
	}
	if e.root.len() == 0 {
		e.root = &node{gen: e.gen}
	}
}

// maxEntries is the maximum number of entries of a leaf, and of children of an inner node. A commit
// copies one node per level, so small nodes make small commits cheap. Large nodes make scans cheap
// and waste less memory.
const maxEntries = 32

// maxKeySize limits a key, in bytes. The total size of a leaf's keys must fit into 32 bits.
const maxKeySize = 1 << 26

// A node belongs to the edit whose generation it carries. That edit may change the node; all other
// code may only read it. Generations are not reused, so a node is frozen once its edit is
// published.
//
//	leaf    keys   +------+------+------+        the keys one after the other, in ascending order
//	               | key0 | key1 | key2 |
//	               +------+------+------+
//	        slots  [end of key0, value0] [end of key1, value1] [end of key2, value2]
//	inner   children, at least one; slots and keys are nil
//
// Keys are copied into the leaf, and a value is a bare pointer with a length. Two slices would cost
// 48 bytes per entry and an allocation per key. The garbage collector would also follow twice as
// many pointers.
type node struct {
	gen      uint64
	keys     []byte
	slots    []slot
	children []child

	// insertHint is the index after the last insertion, a hint for splitAt.
	insertHint int
}

// slot is an entry of a leaf: the offset at which its key ends, and its value.
type slot struct {
	value  *byte
	length uint32
	end    uint32
}

// child is a subtree of an inner node. bound is above every key of the child before, and not above
// any key of this one. The bound of the first child may be nil or outdated. Searches do not use it,
// because that of the parent applies.
type child struct {
	node  *node
	bound []byte
}

// entryOverhead is the memory of an entry in a full leaf besides the bytes of its key and value: a
// slot, and its share of the leaf and of the nodes above. BenchmarkMemory measures it.
const entryOverhead = 24

func (n *node) leaf() bool { return n.children == nil }

func (n *node) len() int { return len(n.slots) + len(n.children) }

// key returns key i of a leaf.
func (n *node) key(i int) []byte {
	from := n.keyStart(i)
	end := n.slots[i].end
	return n.keys[from:end:end]
}

// keyStart returns the offset at which key i begins. For i == len it returns the end of the last
// key.
func (n *node) keyStart(i int) uint32 {
	if i == 0 {
		return 0
	}
	return n.slots[i-1].end
}

func (n *node) value(i int) []byte { return n.slots[i].valueBytes() }

func (s slot) valueBytes() []byte { return unsafe.Slice(s.value, s.length) }

func (n *node) entrySize(i int) int64 {
	return int64(n.slots[i].end-n.keyStart(i)) + int64(n.slots[i].length)
}

// search returns the index of the first entry whose key is not below key, and whether it is that
// key itself.
func (n *node) search(key []byte) (int, bool) {
	lo, hi := 0, len(n.slots)
	for lo < hi {
		mid := int(uint(lo+hi) >> 1)
		switch bytes.Compare(n.key(mid), key) {
		case -1:
			lo = mid + 1
		case 0:
			return mid, true
		default:
			hi = mid
		}
	}
	return lo, false
}

// childIndex returns the index of the child whose range contains key.
func (n *node) childIndex(key []byte) int {
	return sort.Search(len(n.children)-1, func(i int) bool { return bytes.Compare(n.children[i+1].bound, key) > 0 })
}

// get returns the value of a key below n, and whether the key exists.
func (n *node) get(key []byte) ([]byte, bool) {
	for !n.leaf() {
		n = n.children[n.childIndex(key)].node
	}
	i, found := n.search(key)
	if !found {
		return nil, false
	}
	return n.value(i), true
}

// ascend calls fn for the entries in [lo, hi) until fn returns false; a nil hi means no limit. It
// returns false if fn did.
func (n *node) ascend(lo, hi []byte, fn func(key, value []byte) bool) bool {
	if n.leaf() {
		for i, _ := n.search(lo); i < len(n.slots); i++ {
			key := n.key(i)
			if hi != nil && bytes.Compare(key, hi) >= 0 {
				return true
			}
			if !fn(key, n.value(i)) {
				return false
			}
		}
		return true
	}

	for i := n.childIndex(lo); i < len(n.children); i++ {
		// Stop at the first child whose keys are all at or above hi. Child 0 has no valid bound.
		if i > 0 && hi != nil && bytes.Compare(n.children[i].bound, hi) >= 0 {
			return true
		}
		if !n.children[i].node.ascend(lo, hi, fn) {
			return false
		}
	}
	return true
}

// descend calls fn for the entries in [lo, hi), from the highest key down, until fn returns false.
// A nil hi means no limit. descend returns false if fn did.
func (n *node) descend(lo, hi []byte, fn func(key, value []byte) bool) bool {
	if n.leaf() {
		end := len(n.slots) // the index after the last entry below hi
		if hi != nil {
			end, _ = n.search(hi)
		}
		for i := end - 1; i >= 0; i-- {
			key := n.key(i)
			if bytes.Compare(key, lo) < 0 {
				return true
			}
			if !fn(key, n.value(i)) {
				return false
			}
		}
		return true
	}

	last := len(n.children) - 1
	if hi != nil {
		last = n.childIndex(hi)
	}
	first := n.childIndex(lo)
	for i := last; i >= first; i-- {
		if !n.children[i].node.descend(lo, hi, fn) {
			return false
		}
	}
	return true
}

// set replaces the value of entry i of a leaf.
func (n *node) set(i int, value []byte) {
	n.slots[i].value, n.slots[i].length = unsafe.SliceData(value), uint32(len(value))
}

// insert inserts an entry at index i of a leaf that has room.
func (n *node) insert(i int, key, value []byte) {
	at := n.keyStart(i)
	n.keys = slices.Insert(n.keys, int(at), key...)
	n.slots = slices.Insert(n.slots, i, slot{end: at})
	n.set(i, value)
	n.shiftKeyEnds(i, len(key))
	n.insertHint = i + 1
}

// remove removes entry i from a leaf.
func (n *node) remove(i int) {
	from, to := n.keyStart(i), n.keyStart(i+1)
	n.keys = slices.Delete(n.keys, int(from), int(to))
	n.slots = slices.Delete(n.slots, i, i+1)
	n.shiftKeyEnds(i, int(from)-int(to))
}

// shiftKeyEnds adds by to the offsets at which the keys end, from entry i on.
func (n *node) shiftKeyEnds(i, by int) {
	for ; i < len(n.slots); i++ {
		n.slots[i].end = uint32(int(n.slots[i].end) + by)
	}
}

// appendFrom appends the entries of another leaf from index i on.
func (n *node) appendFrom(from *node, i int) {
	at, old := from.keyStart(i), len(n.slots)
	by := len(n.keys) - int(at) // the distance by which the keys move
	n.keys = append(n.keys, from.keys[at:]...)
	n.slots = append(n.slots, from.slots[i:]...)
	n.shiftKeyEnds(old, by)
}

// truncate removes the entries from index i on.
func (n *node) truncate(i int) {
	if !n.leaf() {
		clear(n.children[i:])
		n.children = n.children[:i]
		return
	}
	n.keys = n.keys[:n.keyStart(i)]
	clear(n.slots[i:])
	n.slots = n.slots[:i]
}
