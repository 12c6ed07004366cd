package prefixes

import (
	"bytes"

	"github.com/dolmen-io/dolmen/internal/state/mvcc"
)

// Kubernetes deletes an object by an update that makes it a little larger. Such an update must pass
// in a full prefix, or the owner could not make room there.
const (
	// smallGrowth is the most bytes by which such an update enlarges a value.
	smallGrowth = 1 << 10

	// Small growth may take the current data beyond the limit by the limit divided by reserveParts.
	reserveParts = 4

	// A prefix can be beyond that reserve, for example if it is older than its rule. Small growth
	// may then add the limit divided by lastReserveParts. This share is small because a member
	// grants it again after each start.
	lastReserveParts = 32
)

// judgeSize checks puts against the limits on bytes and keys of their common prefix, and returns
// nil if they pass. puts must be sorted by key, with the largest put of each key first.
//
// Three checks bound the bytes of a prefix (see prefix.Multiple):
//   - New keys must fit into the limit together with all revisions.
//   - Larger values must fit into it together with the current data, except for small growth.
//   - All puts are refused while the old revisions alone exceed it.
func (t *Tracker) judgeSize(tab *table, puts []limitedPut) *LimitError {
	first := &puts[0]
	limit := tab.ruleRoots[first.rule].limit
	var has mvcc.Usage // zero if the prefix has no data yet
	if g := first.group; g != nil {
		has = g.usage()
	}

	// Usually the puts fit even if all keys are new, and the keys need not be looked up. The other
	// checks then pass too, because has.Bytes includes all revisions.
	var atMost mvcc.Usage
	for i := range puts {
		atMost.Bytes += puts[i].size
		atMost.Keys++
	}
	if !exceeds(has.Bytes, atMost.Bytes, limit.Bytes) && !exceeds(has.Keys, atMost.Keys, limit.Keys) {
		return nil
	}

	if limit.Bytes > 0 && has.OldBytes > limit.Bytes {
		r := tab.refuse(first, kindHistory, has.OldBytes, 0)
		r.roomWithin = t.predictRoom(tab, first.group, t.sumAdditions(puts).bytes())
		return r
	}

	added := t.sumAdditions(puts)
	switch {
	case exceeds(has.Keys, added.newKeys.Keys, limit.Keys):
		return tab.refuse(first, kindKeys, has.Keys, added.newKeys.Keys)
	case exceeds(has.Bytes, added.newKeys.Bytes, limit.Bytes):
		r := tab.refuse(first, kindBytes, has.Bytes, added.newKeys.Bytes)
		r.advisesCompaction = isCompactionEnough(limit, has, added.bytes())
		r.roomWithin = t.predictRoom(tab, first.group, added.bytes())
		return r
	case first.group != nil && !first.group.admitGrowth(added): // without a group, all keys are new
		r := tab.refuse(first, kindBytes, first.group.current.Load(), added.bytes())
		r.isGrowth = true
		return r
	}
	return nil
}

// exceeds reports whether extra does not fit into a limit, of which 0 means none. Adding nothing is
// allowed even beyond the limit.
func exceeds(used, extra, limit int64) bool { return limit > 0 && extra > 0 && used+extra > limit }

// additions are what the puts of a request add to the current data of a prefix.
type additions struct {
	newKeys mvcc.Usage

	// growth is the sum of the bytes by which values grow, and largestGrowth the most for one
	// value. Values that shrink do not reduce growth, because their puts may be in another branch.
	growth, largestGrowth int64
}

func (a additions) bytes() int64 { return a.newKeys.Bytes + a.growth }

// sumAdditions compares puts with the stored keys. It reads only the key index. puts must be sorted
// by key. Of several puts of one key, only the first counts.
func (t *Tracker) sumAdditions(puts []limitedPut) (added additions) {
	v := t.state.AcquireView()
	defer v.Release()

	for i := range puts {
		p := &puts[i]
		if i > 0 && bytes.Equal(p.key, puts[i-1].key) {
			continue
		}
		if stored, exists := v.KV.ValueSize(p.key); !exists {
			added.newKeys.Bytes += p.size
			added.newKeys.Keys++
		} else if growth := p.valueSize() - stored; growth > 0 {
			added.growth += growth
			added.largestGrowth = max(added.largestGrowth, growth)
		}
	}
	return added
}

// admitGrowth reports whether the group has room for the larger values of a request.
func (g *group) admitGrowth(added additions) bool {
	current, limit := g.current.Load(), g.limit.Bytes
	if added.growth == 0 || !exceeds(current, added.bytes(), limit) {
		return true
	}
	if added.largestGrowth > smallGrowth {
		return false
	}

	grown := current + added.bytes()
	return grown <= limit+limit/reserveParts || grown <= g.lowerFloor(current)+max(limit/lastReserveParts, smallGrowth)
}

// lowerFloor records a size of the current data in g.floor, and returns the new floor.
func (g *group) lowerFloor(current int64) int64 {
	for {
		floor := g.floor.Load()
		if floor != 0 && floor <= current {
			return floor
		}
		if g.floor.CompareAndSwap(floor, current) {
			return current
		}
	}
}

func (g *group) usage() mvcc.Usage {
	return mvcc.Usage{Bytes: g.bytes.Load(), OldBytes: g.oldBytes.Load(), Keys: g.keys.Load()}
}
