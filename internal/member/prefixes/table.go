package prefixes

import (
	"bytes"
	"hash/maphash"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"github.com/dolmen-io/dolmen/internal/prefix"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
)

// bounds limit the memory of a table. A group takes about 200 bytes besides its name.
type bounds struct {
	// matched is the number of groups for each rule with wildcards. Rules share no room, because
	// the many prefixes of one rule would then force those of the others under one limit.
	matched int

	// Keys without a rule are grouped by their first two names, such as a and b in /a/b/c. first
	// and second are the numbers of groups with one name (/a/) and with two (/a/b/). siblings is
	// the number of the latter with the same first name: Kubernetes has one for each built-in
	// resource and each API group.
	first, second, siblings int

	// name is the length of a prefix in bytes, unless a rule spells it out.
	name int
}

func defaultBounds() bounds {
	return bounds{matched: 32768, first: 4096, second: 8192, siblings: 512, name: 512}
}

// group has the usage of the keys of one prefix. Each key is counted in exactly one group: that of
// its prefix, or the parent of that if there was no room for it.
//
// Counting a put mostly waits for memory. So the fields that it uses come first, within one cache
// line of 64 bytes. The allocator begins a group at a cache line, because it has 192 bytes.
type group struct {
	hash uint64                // of name; never changes, and is 0 for a root
	next atomic.Pointer[group] // in the same bucket

	// Only the applier changes these. writes counts the revisions with puts, and lastPut, which
	// only the applier reads, is the last of them.
	bytes, oldBytes, keys, writes atomic.Int64
	lastPut                       int64

	// current is bytes minus oldBytes, which readers cannot load at one moment. Only the applier
	// changes it, and only in a table with rules.
	current atomic.Int64

	// These fields never change. limit is nil without a rule. parent is nil for a root, which is
	// not in the hash table. childPool is nil if the group can have no children.
	name      string
	limit     *prefix.Limit
	parent    *group
	childPool *pool

	// closed says that the group has keys for which there was no room in a child. It gets no new
	// children until it is empty, because a key must stay in the group that has counted it.
	closed atomic.Bool

	children int // only the applier uses it

	// Requests change these. refilledAt is the state of the rate limit, see takeToken. wanted is
	// the size of the last request that the limit on bytes has refused.
	refilledAt, refused, wanted atomic.Int64

	// floor is the least value of current at which small growth has needed the last reserve, and 0
	// before that. Requests change it.
	floor atomic.Int64

	marks marks // guarded by Tracker.mu
}

// pool limits the number of groups of one kind. Only the applier changes it.
type pool struct {
	// size is the maximum number of groups, and perParent that of groups with the same parent.
	// maxName is the maximum length of their names in bytes.
	size, perParent, maxName int

	used int

	// recounts says that the keys are counted anew if the pool has overflowed, and is half empty
	// again.
	recounts, overflowed bool
}

// bucketCount gives chains of less than three groups in a full table.
const bucketCount = 1 << 14

// table has the groups for one set of rules. Only the applier changes it, and other goroutines
// read it without a lock.
type table struct {
	rules *prefix.Rules

	// ruleRoots has the root of each rule, and noRuleRoot is that of the keys without a rule.
	// secondPool is the childPool of the children of noRuleRoot.
	ruleRoots  []group
	noRuleRoot group
	secondPool pool

	seed    maphash.Seed
	buckets [bucketCount]atomic.Pointer[group]

	// isStale says that prefixes share a group although there is room for them now.
	isStale atomic.Bool

	// promises has a roomPromise for each *group that refuses writes until a compaction by size.
	promises sync.Map

	// writesAt and bytesAt are the times of the groups' marks, as uptimes. Tracker.mu guards them.
	writesAt, bytesAt markPair[time.Duration]
}

// newTable returns a table that has only the roots, which are the groups without a parent. Each
// rule has a root, and one more is for the keys without a rule. Each root gets the pool that limits
// its children.
func newTable(rules *prefix.Rules, b bounds) *table {
	t := &table{
		rules:      rules,
		ruleRoots:  make([]group, len(rules.List())),
		secondPool: pool{size: b.second, perParent: b.siblings, maxName: b.name},
		seed:       maphash.MakeSeed(),
	}
	t.noRuleRoot.childPool = &pool{size: b.first, perParent: b.first, maxName: b.name, recounts: true}

	// A rule without wildcards matches only one prefix, so its root has at most one child. All such
	// roots share a pool that never refuses that child.
	literalPool := &pool{size: math.MaxInt, perParent: 1, maxName: math.MaxInt}
	for i, rule := range rules.List() {
		root := &t.ruleRoots[i]
		root.name, root.limit, root.childPool = rule.Pattern, &rule.Limit, literalPool
		if rule.HasWildcard() {
			root.childPool = &pool{size: b.matched, perParent: b.matched, maxName: b.name, recounts: true}
		}
	}
	return t
}

// Count implements mvcc.Counter. It adds a change in the usage of a key to the group of that key.
// putAt is the revision if the change is a new put, and otherwise 0.
func (t *table) Count(key []byte, change mvcc.Usage, putAt int64) {
	g := t.groupOf(key)
	if change.OldBytes != 0 {
		g.oldBytes.Add(change.OldBytes)
	}
	if change.Keys != 0 {
		g.keys.Add(change.Keys)
	}
	if t.rules != nil {
		g.current.Add(change.Bytes - change.OldBytes)
	}
	// The puts of a transaction share a revision, and count as one write.
	if putAt > g.lastPut {
		g.lastPut = putAt
		g.writes.Add(1)
	}

	// A closed group accepts no new children, because it already counts keys that would belong to
	// them. That reason ends when its last byte is gone, so the group reopens. It is also removed,
	// unless it has children or is a root.
	if g.bytes.Add(change.Bytes) == 0 {
		g.closed.Store(false)
		t.removeEmpty(g)
	}
}

// groupOf returns the group that counts a key, and adds it if necessary.
func (t *table) groupOf(key []byte) *group {
	if rule, length := t.rules.Match(key); rule != prefix.NoRule {
		return t.childOf(&t.ruleRoots[rule], key[:length])
	}

	// A key without a rule is grouped by its first two names, each of which ends with a slash. For
	// /a/b/c, key[:first] is /a/ and key[:second] is /a/b/. A position is 0 if the name is missing.
	first := nameEnd(key, 1) // a slash at the beginning ends no name
	if first == 0 {
		return &t.noRuleRoot
	}
	second := nameEnd(key, first)
	if second == 0 {
		return t.childOf(&t.noRuleRoot, key[:first])
	}

	// If the group exists, one lookup finds it, and its parent is not needed.
	if g := t.find(key[:second]); g != nil {
		return g
	}
	parent := t.childOf(&t.noRuleRoot, key[:first])
	if parent == &t.noRuleRoot { // the first name has no group, so the second gets none
		return parent
	}
	return t.childOf(parent, key[:second])
}

// nameEnd returns the position after the first slash at or after from, 0 if there is none.
func nameEnd(key []byte, from int) int {
	if from < len(key) {
		if slash := bytes.IndexByte(key[from:], '/'); slash >= 0 {
			return from + slash + 1
		}
	}
	return 0
}

// find returns the group with a name, nil if there is none.
//
// It compares only hashes, because reading the name would be one more wait for memory. The seed is
// random, so two of 100,000 names have the same hash with a probability below one in a billion.
// They would then share a group.
func (t *table) find(name []byte) *group {
	hash := maphash.Bytes(t.seed, name)
	g := t.buckets[hash%bucketCount].Load()
	for g != nil && g.hash != hash {
		g = g.next.Load()
	}
	return g
}

// takesKeysOf reports whether g itself counts the keys of a child that does not exist.
func (g *group) takesKeysOf(name []byte) bool {
	return g.closed.Load() || len(name) > g.childPool.maxName
}

// childOf returns the group for the prefix name, and adds it as a child of parent if necessary. If
// it cannot add the group, it returns parent, which then counts the keys of that prefix. That
// happens if the name is too long, if parent is closed to new children, or if the pool has no room
// for the child. In the last case childOf closes parent.
func (t *table) childOf(parent *group, name []byte) *group {
	if g := t.find(name); g != nil {
		return g
	}
	if parent.takesKeysOf(name) {
		return parent
	}
	p := parent.childPool
	if p.used >= p.size || parent.children >= p.perParent {
		p.overflowed = true
		parent.closed.Store(true)
		return parent
	}

	g := &group{hash: maphash.Bytes(t.seed, name), name: string(name), limit: parent.limit, parent: parent}

	// A child of noRuleRoot, such as /a/, can have children, such as /a/b/. No other child can.
	if parent == &t.noRuleRoot {
		g.childPool = &t.secondPool
	}
	p.used++
	parent.children++

	bucket := t.bucketOf(g)
	g.next.Store(bucket.Load())
	bucket.Store(g)
	return g
}

func (t *table) bucketOf(g *group) *atomic.Pointer[group] {
	return &t.buckets[g.hash%bucketCount]
}

// removeEmpty removes g if it has neither data nor children, and then its parent likewise. Roots
// are never removed. If this frees enough room, removeEmpty marks the table as stale.
func (t *table) removeEmpty(g *group) {
	for ; g.parent != nil && g.children == 0 && g.bytes.Load() == 0; g = g.parent {
		// Unlink g from its bucket. g.next stays set, because a reader without a lock may be at g,
		// and must still reach the rest of the chain.
		link := t.bucketOf(g)
		for link.Load() != g {
			link = &link.Load().next
		}
		link.Store(g.next.Load())

		p := g.parent.childPool
		p.used--
		g.parent.children--

		// Prefixes that found no room in the pool are counted in the parent group. Once the pool is
		// half empty, they could get their own groups, but only if all keys are counted again.
		// isStale requests that count.
		if p.recounts && p.overflowed && p.used <= p.size/2 {
			t.isStale.Store(true)
		}
	}
}

// groups calls yield for all groups, also for the roots.
func (t *table) groups(yield func(*group) bool) {
	if !yield(&t.noRuleRoot) {
		return
	}
	for i := range t.ruleRoots {
		if !yield(&t.ruleRoots[i]) {
			return
		}
	}
	for i := range t.buckets {
		for g := t.buckets[i].Load(); g != nil; g = g.next.Load() {
			if !yield(g) {
				return
			}
		}
	}
}
