package mvcc

import (
	"math/bits"
	"slices"
	"unsafe"
)

// Node sizes. A leaf has at most 64 items, so that one word can say which of them exist. Inner
// nodes are wide, because they are copied only when keys appear or disappear. A node is merged with
// a neighbour if both together have at most maxMergedItems. This is well below the maximum, so that
// a split does not follow at once.
const (
	maxItems       = 64
	maxMergedItems = 40
)

// node is a leaf (items) or an inner node (children and separators). A node belongs to the
// generation in which it was created. A later generation copies the node before it changes it. So
// all nodes below a published root are immutable.
//
// Reading a key may be a cache miss. So a leaf stores a hint for each key: the four bytes after the
// common prefix of the leaf. The hints almost always decide a search.
type node struct {
	// gen is the generation of the tree in which the node was created.
	gen uint64

	// live is the number of items below this node whose keys exist. It is the number of set bits in
	// a leaf, and the sum over the children in an inner node.
	live int

	// bits has bit i set if the key of items[i] exists. items is sorted by key.
	bits  uint64
	items []*item

	// prefix is a prefix that all keys of a leaf share, not always the longest. hints[i] has the
	// next four bytes of the key of items[i], big-endian and padded with zeros.
	prefix string
	hints  []uint32

	// children is nil in a leaf. children[i] holds the keys in [seps[i-1], seps[i]). Separators are
	// as short as possible.
	//
	// In an inner node, prefix and sepHints describe the separators, as prefix and hints describe
	// the keys of a leaf. These hints have eight bytes: there are few inner nodes, and most
	// searches begin where keys have much in common.
	//
	// Copies of a node share seps and sepHints, so both are replaced and never modified.
	children []*node
	seps     []string
	sepHints []uint64
}

func (n *node) leaf() bool { return n.children == nil }

// setPrefix sets the prefix of a leaf, with which all of its keys must begin, and computes the
// hints anew.
func (n *node) setPrefix(prefix string) {
	n.prefix = prefix
	for i, it := range n.items {
		n.hints[i] = hint32(it.key()[len(prefix):])
	}
}

// commonPrefixLen returns the length of the longest common prefix of a and b.
func commonPrefixLen(a, b []byte) int {
	n := min(len(a), len(b))
	for i := range n {
		if a[i] != b[i] {
			return i
		}
	}
	return n
}

// separator returns a copy of the shortest prefix of next that sorts after last. last must sort
// before next.
func separator(last, next []byte) string { return string(next[:commonPrefixLen(last, next)+1]) }

// setSeps replaces the separators of an inner node, and computes their common prefix and the hints.
// Copies of the node share the separators, so they must not be changed afterwards.
func (n *node) setSeps(seps []string) {
	seps = slices.Clip(seps) // so that a later insertion makes a copy
	n.seps, n.prefix, n.sepHints = seps, "", make([]uint64, len(seps))
	if len(seps) > 0 {
		first, last := seps[0], seps[len(seps)-1]
		n.prefix = first[:commonPrefixLen([]byte(first), []byte(last))]
	}
	for i, s := range seps {
		n.sepHints[i] = hint64([]byte(s[len(n.prefix):]))
	}
}

// tree is the working copy of the index. Only its owner may use it. Any goroutine may read the
// roots that publish returns.
type tree struct {
	root *node

	// gen is the current generation. Nodes of this generation are not published yet, and may be
	// changed in place.
	gen uint64

	// size is the number of items, including those of deleted keys.
	size int

	// retainedGen is the generation of the last retained root, 0 for none.
	retainedGen uint64

	// replaced lists the memory that has left the tree since the last drainReplaced, and that a
	// retained root still refers to.
	replaced []replacedMemory
}

func newTree() *tree { return &tree{root: &node{gen: 1}, gen: 1} }

// recordReplaced records that n is no longer in the tree. If a retained root still refers to n, its
// memory counts for that root.
func (t *tree) recordReplaced(n *node) {
	if n.gen <= t.retainedGen {
		t.replaced = append(t.replaced, replacedMemory{n.gen, n.memorySize()})
	}
}

// recordReplacedItem records that an item is no longer in the tree. Any retained root may still
// refer to it.
func (t *tree) recordReplacedItem(it *item) {
	if hasRetainedRoots := t.retainedGen > 0; !hasRetainedRoots {
		return
	}
	if n := len(t.replaced); n == 0 || t.replaced[n-1].gen != 0 {
		t.replaced = append(t.replaced, replacedMemory{})
	}
	t.replaced[len(t.replaced)-1].bytes += it.memorySize()
}

// drainReplaced returns the memory that was replaced since the last call. The result is valid until
// the next change of the tree.
func (t *tree) drainReplaced() []replacedMemory {
	r := t.replaced
	t.replaced = t.replaced[:0]
	return r
}

// memorySize is the node's own memory in bytes, without the separators, which its copies share.
func (n *node) memorySize() int64 {
	return int64(unsafe.Sizeof(*n)) + 8*int64(cap(n.items)+cap(n.children)) + 4*int64(cap(n.hints))
}

// publish returns the current root and makes everything below it immutable.
func (t *tree) publish() *node {
	t.gen++
	return t.root
}

// mutableNode returns a node that may be changed in place of n. That is n itself if it is not
// published yet. Otherwise readers may use n, so the result is a copy, which the caller must link
// into the tree. The copy shares the separators with n: replace them only with setSeps.
func (t *tree) mutableNode(n *node) *node {
	if n.gen == t.gen {
		return n
	}

	t.recordReplaced(n)
	c := &node{gen: t.gen, live: n.live, bits: n.bits, prefix: n.prefix}
	if n.leaf() {
		// The copy has room for at least one insertion.
		c.items = append(make([]*item, 0, max(len(n.items)+1, 8)), n.items...)
		c.hints = append(make([]uint32, 0, max(len(n.items)+1, 8)), n.hints...)
	} else {
		c.children = append(make([]*node, 0, len(n.children)+1), n.children...)
		c.seps, c.sepHints = n.seps, n.sepHints
	}
	return c
}

func (t *tree) get(key []byte) *item { return t.root.get(key) }

// get returns the item under key, nil if there is none.
func (n *node) get(key []byte) *item {
	for !n.leaf() {
		n = n.children[n.childIndex(key)]
	}
	if i, ok := n.find(key); ok {
		return n.items[i]
	}
	return nil
}

// insert adds an item whose key is not in the tree. exists is false if the newest version of the
// key is a delete.
func (t *tree) insert(it *item, exists bool) {
	t.size++
	root, right, sep := t.insertAt(t.root, it.key(), it, exists)
	if right != nil {
		root = &node{gen: t.gen, live: root.live + right.live, children: []*node{root, right}}
		root.setSeps([]string{sep})
	}
	t.root = root
}

// insertAt inserts the item of a new key into the subtree n, and returns n or the copy that
// replaces it. The caller passes false for exists if the newest version of the key is a delete. If
// n had to be split, right is its new right half, and sep separates the keys of both halves.
// Otherwise right is nil.
func (t *tree) insertAt(n *node, key []byte, it *item, exists bool) (_, right *node, sep string) {
	n = t.mutableNode(n)
	if n.leaf() {
		i, _ := n.find(key)
		target := n
		if len(n.items) == maxItems {
			// The leaf is full, so split it first. If the key belongs to the right half, its
			// position there is lower by the number of items that have stayed in n.
			right, sep = t.splitLeaf(n, i)
			if string(key) >= sep {
				target, i = right, i-len(n.items)
			}
		}
		target.insertItem(i, key, it, exists)
		target.live = bits.OnesCount64(target.bits)
		return n, right, sep
	}

	c := n.childIndex(key)
	child, childRight, childSep := t.insertAt(n.children[c], key, it, exists)
	n.children[c] = child
	if exists {
		n.live++
	}
	if childRight == nil {
		return n, nil, ""
	}

	// The child was split. Adding its right half may overfill n in turn.
	n.children = slices.Insert(n.children, c+1, childRight)
	n.setSeps(slices.Insert(n.seps, c, childSep))
	if len(n.children) <= maxItems {
		return n, nil, ""
	}
	right, sep = t.splitInner(n)
	return n, right, sep
}

// insertItem inserts an item into a leaf with free room, at position i. exists is false if the
// newest version of the key is a delete.
func (n *node) insertItem(i int, key []byte, it *item, exists bool) {
	if c := commonPrefixLen(key, []byte(n.prefix)); c < len(n.prefix) {
		n.setPrefix(n.prefix[:c])
	}

	n.items = slices.Insert(n.items, i, it)
	n.hints = slices.Insert(n.hints, i, hint32(key[len(n.prefix):]))

	low := n.bits & (1<<i - 1)
	n.bits = low | (n.bits&^(1<<i-1))<<1 // the bits from i on move up by one
	if exists {
		n.bits |= 1 << i
	}
}

// splitLeaf moves the upper half of the full leaf n into a new leaf, to make room for an item that
// the caller will insert at position insertAt. sep separates the keys of both leaves.
//
// If the position is the end of n, only the last item moves. Keys are often created in ascending
// order, and a split in the middle would then leave all leaves half empty.
func (t *tree) splitLeaf(n *node, insertAt int) (right *node, sep string) {
	cut := maxItems / 2
	if insertAt == maxItems {
		cut = maxItems - 1
	}

	right = &node{
		gen: t.gen, bits: n.bits >> cut,
		items: append(make([]*item, 0, maxItems), n.items[cut:]...),
		hints: make([]uint32, maxItems-cut, maxItems),
	}
	clear(n.items[cut:])
	n.items, n.hints = n.items[:cut], n.hints[:cut]
	n.bits &= 1<<cut - 1
	n.live, right.live = bits.OnesCount64(n.bits), bits.OnesCount64(right.bits)

	first := right.items[0].key()
	sep = separator(n.items[cut-1].key(), first)

	// The keys of each half may share a longer prefix than those of the full leaf. They are sorted,
	// so the lowest and the highest key determine it. setPrefix also fills in the hints.
	for _, half := range []*node{n, right} {
		low, high := half.items[0].key(), half.items[len(half.items)-1].key()
		half.setPrefix(string(low[:commonPrefixLen(low, high)]))
	}
	return right, sep
}

// splitInner moves the upper half of an inner node into a new node. sep is the separator between
// the two, which the parent gets.
func (t *tree) splitInner(n *node) (right *node, sep string) {
	cut := len(n.children) / 2
	right = &node{
		gen:      t.gen,
		children: append(make([]*node, 0, maxItems+1), n.children[cut:]...),
	}
	right.setSeps(slices.Clone(n.seps[cut:]))
	sep = n.seps[cut-1] // it lies between the children cut-1 and cut, so neither half keeps it

	clear(n.children[cut:])
	n.children = n.children[:cut]
	n.setSeps(n.seps[:cut-1])
	n.live, right.live = n.sumLive(), right.sumLive()
	return right, sep
}

func (n *node) sumLive() (sum int) {
	for _, c := range n.children {
		sum += c.live
	}
	return sum
}

// setExists marks a key as existing or as deleted. The key must be in the tree, and its mark must
// be the opposite of exists: setExists flips the key's bit without checking it.
func (t *tree) setExists(key []byte, exists bool) {
	delta := 1
	if !exists {
		delta = -1
	}

	leaf, i := t.mutableLeaf(key, delta)
	leaf.bits ^= 1 << i
}

// replace puts an item in the place of the one with the same key.
func (t *tree) replace(it *item) {
	leaf, i := t.mutableLeaf(it.key(), 0)
	t.recordReplacedItem(leaf.items[i])
	leaf.items[i] = it
}

// mutableLeaf returns the leaf and the position of a key that is in the tree. It makes each node on
// the path mutable, and adds delta to its number of existing keys.
func (t *tree) mutableLeaf(key []byte, delta int) (_ *node, position int) {
	t.root = t.mutableNode(t.root)
	n := t.root
	for {
		n.live += delta
		if n.leaf() {
			position, _ = n.find(key)
			return n, position
		}
		c := n.childIndex(key)
		n.children[c] = t.mutableNode(n.children[c])
		n = n.children[c]
	}
}

// remove removes an item that no longer exists from the tree.
func (t *tree) remove(key []byte) {
	t.size--
	t.root = t.removeAt(t.root, key)
	for !t.root.leaf() && len(t.root.children) == 1 {
		t.root = t.root.children[0]
	}
}

// removeAt removes the item of a key from the subtree n, and merges nodes that become small. It
// returns n, or the copy that replaces it. The key must be in the subtree and marked as deleted, so
// the counts in node.live do not change.
func (t *tree) removeAt(n *node, key []byte) *node {
	n = t.mutableNode(n)
	if n.leaf() {
		i, _ := n.find(key)

		// Remove bit i: the bits below it stay, and the bits above it move down by one.
		belowMask := uint64(1)<<i - 1
		n.bits = (n.bits & belowMask) | ((n.bits >> 1) &^ belowMask)

		t.recordReplacedItem(n.items[i])
		n.items = slices.Delete(n.items, i, i+1)
		n.hints = slices.Delete(n.hints, i, i+1)
		return n
	}

	c := n.childIndex(key)
	n.children[c] = t.removeAt(n.children[c], key)

	// Try to merge the child with its left neighbour, or else with its right one.
	mergedLeft := c > 0 && t.mergeChildren(n, c-1)
	if !mergedLeft && c+1 < len(n.children) {
		t.mergeChildren(n, c)
	}
	return n
}

// mergeChildren merges the children i and i+1 of n if together they have at most maxMergedItems
// items or children. It reports whether it did. n must be mutable, see mutableNode.
func (t *tree) mergeChildren(n *node, i int) bool {
	// Both nodes are leaves, which have only items, or inner nodes, which have only children.
	left, right := n.children[i], n.children[i+1]
	if len(left.items)+len(right.items) > maxMergedItems || len(left.children)+len(right.children) > maxMergedItems {
		return false
	}

	left = t.mutableNode(left)
	t.recordReplaced(right)
	if left.leaf() {
		// The merged leaf gets the prefix that both leaves share. The hints of right are appended
		// only to lengthen the slice: setPrefix computes all hints anew.
		left.bits |= right.bits << len(left.items)
		left.items = append(left.items, right.items...)
		left.hints = append(left.hints, right.hints...)
		left.setPrefix(left.prefix[:commonPrefixLen([]byte(left.prefix), []byte(right.prefix))])
	} else {
		// The parent's separator between the two nodes moves down into the merged node. Copies of
		// left share left.seps, but append does not modify it: setSeps has left it no spare
		// capacity.
		left.setSeps(append(append(left.seps, n.seps[i]), right.seps...))
		left.children = append(left.children, right.children...)
	}
	left.live += right.live

	n.children[i] = left
	n.children = slices.Delete(n.children, i+1, i+2)
	n.setSeps(slices.Concat(n.seps[:i], n.seps[i+1:]))
	return true
}

// rank returns how many existing keys are below key, in O(log n).
func (n *node) rank(key []byte) (below int) {
	for !n.leaf() {
		c := n.childIndex(key)
		for _, left := range n.children[:c] {
			below += left.live
		}
		n = n.children[c]
	}
	i, _ := n.find(key)
	return below + bits.OnesCount64(n.bits&(1<<i-1))
}

// count returns how many existing keys lie in the span, in O(log n).
func (n *node) count(s span) int {
	if s.empty() {
		return 0
	}
	if s.open {
		return n.live - n.rank(s.lo)
	}
	return n.rank(s.hi) - n.rank(s.lo)
}

// The values of the argument onlyExisting of node.ascend.
const (
	includeDeleted = false
	skipDeleted    = true
)

// ascend calls fn for the items of the span in key order, until fn returns false. If onlyExisting
// is set, it skips the items of deleted keys, and subtrees that have only such items. It returns
// false if the walk is over: fn has returned false, or the span has ended.
func (n *node) ascend(s span, onlyExisting bool, fn func(*item) bool) bool {
	if onlyExisting && n.live == 0 {
		return true
	}

	if n.leaf() {
		i, _ := n.find(s.lo)
		for ; i < len(n.items); i++ {
			if !s.open && !s.endsAfter(n.items[i].key()) { // reading the key may be a cache miss
				return false
			}
			isDeleted := n.bits&(1<<i) == 0
			if onlyExisting && isDeleted {
				continue
			}
			if !fn(n.items[i]) {
				return false
			}
		}
		return true
	}

	// Child c has the keys from n.seps[c-1] up to, but not including, n.seps[c].
	for c := n.childIndex(s.lo); c < len(n.children); c++ {
		if c > 0 && !s.endsAfterString(n.seps[c-1]) {
			return false // the span ends before this child begins
		}
		childSpan := s
		if c < len(n.seps) && s.endsAfterString(n.seps[c]) {
			childSpan.open = true // the whole child is below the end, so its keys need no comparison
		}
		if !n.children[c].ascend(childSpan, onlyExisting, fn) {
			return false
		}
	}
	return true
}
