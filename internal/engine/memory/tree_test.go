package memory

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

func emptyVersion() *version { return &version{root: &node{}} }

// checkTree holds a tree to its invariants and returns its depth.
func checkTree(t *testing.T, n *node, lo, hi []byte, root bool) int {
	t.Helper()
	require.LessOrEqual(t, n.len(), maxEntries)
	if n.leaf() {
		require.EqualValues(t, n.keyStart(n.len()), len(n.keys))
		for i := range n.slots {
			require.True(t, i == 0 || bytes.Compare(n.key(i-1), n.key(i)) < 0, "leaf in order")
			require.True(t, bytes.Compare(lo, n.key(i)) <= 0 && (hi == nil || bytes.Compare(n.key(i), hi) < 0),
				"key within the bounds above")
		}
		return 1
	}
	require.True(t, !root || len(n.children) > 1, "the root branches")
	depth := 0
	for i, c := range n.children {
		require.NotZero(t, c.node.len(), "no child is empty")
		from, to := lo, hi
		if i > 0 {
			from = c.bound
		}
		if i+1 < len(n.children) {
			to = n.children[i+1].bound
		}
		d := checkTree(t, c.node, from, to, false)
		require.True(t, i == 0 || d == depth, "all leaves at one depth")
		depth = d
	}
	return depth + 1
}

func checkVersion(t *testing.T, v *version, model map[string]string) {
	t.Helper()
	checkTree(t, v.root, nil, nil, true)
	count, size := v.root.weigh()
	require.Equal(t, count, v.count)
	require.Equal(t, size, v.size)
	keys := slices.Sorted(maps.Keys(model))
	var got []string
	v.root.ascend(nil, nil, func(k, val []byte) bool {
		require.Equal(t, model[string(k)], string(val))
		got = append(got, string(k))
		return true
	})
	require.Equal(t, keys, got)
	slices.Reverse(keys)
	got = nil
	v.root.descend(nil, nil, func(k, _ []byte) bool { got = append(got, string(k)); return true })
	require.Equal(t, keys, got)
}

// weigh returns the number of the entries below n and the bytes of their keys and values.
func (n *node) weigh() (count int, size int64) {
	count, size = len(n.slots), int64(len(n.keys))
	for _, s := range n.slots {
		size += int64(s.length)
	}
	for _, c := range n.children {
		k, s := c.node.weigh()
		count, size = count+k, size+s
	}
	return count, size
}

// deleteNext deletes up to n keys from lo on, as a compaction does, and returns them.
func (e *edit) deleteNext(lo []byte, n int) (keys []string) {
	e.root.ascend(lo, nil, func(k, _ []byte) bool {
		keys = append(keys, string(k))
		return len(keys) < n
	})
	for _, k := range keys {
		e.delete([]byte(k))
	}
	return keys
}

func TestTreeAgainstModel(t *testing.T) {
	for seed := range uint64(8) {
		rng := rand.New(rand.NewPCG(seed, 1))
		v, model := emptyVersion(), map[string]string{}
		old, oldModel := v, map[string]string{}
		key := func() string { return fmt.Sprintf("%05d", rng.IntN(5000)) }
		for step := range 400 {
			e := v.beginEdit()
			// The share of deletions swings, so that the tree grows large and shrinks to nothing.
			deletions := 20 + 70*((step/80)%2)
			for range rng.IntN(80) {
				k := key()
				switch {
				case rng.IntN(100) >= deletions:
					model[k] = fmt.Sprint(step)
					e.put([]byte(k), []byte(model[k]))
				case rng.IntN(20) > 0:
					delete(model, k)
					e.delete([]byte(k))
				default:
					for _, k := range e.deleteNext([]byte(k), rng.IntN(2500)) {
						delete(model, k)
					}
				}
			}
			v = e.publish()
			if step%20 == 0 {
				checkVersion(t, v, model)
				checkVersion(t, old, oldModel)
				old, oldModel = v, maps.Clone(model)
			}
			lo, hi := key(), key()
			want := slices.Sorted(maps.Keys(model))
			want = slices.DeleteFunc(want, func(x string) bool { return x < lo || x >= hi })
			var up, down []string
			v.root.ascend([]byte(lo), []byte(hi), func(k, _ []byte) bool { up = append(up, string(k)); return true })
			v.root.descend([]byte(lo), []byte(hi), func(k, _ []byte) bool {
				down = append(down, string(k))
				return true
			})
			slices.Reverse(down)
			require.True(t, slices.Equal(want, up), "seed %d step %d: %v %v", seed, step, want, up)
			require.True(t, slices.Equal(want, down), "seed %d step %d: %v %v", seed, step, want, down)
		}
	}
}

// TestTreeAppendBeforeTables appends revisions, which lie right below the tables. The leaves that
// stay behind must be full.
func TestTreeAppendBeforeTables(t *testing.T) {
	e := emptyVersion().beginEdit()
	for i := range 16 {
		e.put([]byte{0x80, byte(i)}, nil)
	}
	v := e.publish()
	const n = 20_000
	for i := range n {
		e := v.beginEdit()
		e.put(fmt.Appendf(nil, "%08d", i), []byte("v"))
		v = e.publish()
	}
	leaves := 0
	var walk func(*node)
	walk = func(n *node) {
		if n.leaf() {
			leaves++
		}
		for _, c := range n.children {
			walk(c.node)
		}
	}
	walk(v.root)
	require.LessOrEqual(t, leaves, n/maxEntries+5)
	require.Equal(t, n+16, v.count)
}

// TestTreeSplitThenDelete checks that a bound does not share memory with its leaf, because the leaf
// changes within the same edit.
func TestTreeSplitThenDelete(t *testing.T) {
	e := emptyVersion().beginEdit()
	model := map[string]string{"b": ""}
	for i := range maxEntries {
		k := fmt.Sprintf("0%02d", i)
		e.put([]byte(k), nil)
		model[k] = ""
	}
	e.put([]byte("ab"), nil) // the first of a second leaf
	e.put([]byte("b"), nil)
	e.delete([]byte("ab"))
	v := e.publish()
	checkVersion(t, v, model)
	_, found := v.root.get([]byte("b"))
	require.True(t, found)
}

// applyChanges makes what changes says of v against old to a model of old, and counts it.
func applyChanges(t *testing.T, v, old *version, model map[string]string) (said int) {
	t.Helper()
	last := ""
	require.NoError(t, v.forEachChange(old, func(k, val []byte, removed bool) error {
		require.Less(t, last, string(k), "in order")
		last = string(k)
		said++
		_, had := model[last]
		if removed {
			require.True(t, had, "%s was not there", last)
			delete(model, last)
			return nil
		}
		model[last] = string(val)
		return nil
	}))
	return said
}

func content(v *version) map[string]string {
	m := map[string]string{}
	v.root.ascend(nil, nil, func(k, val []byte) bool { m[string(k)] = string(val); return true })
	return m
}

// TestChangesAgainstModel applies the changes to the old version and expects the new one. Equal
// keys must not be reported.
func TestChangesAgainstModel(t *testing.T) {
	for seed := range uint64(10) {
		rng := rand.New(rand.NewPCG(seed, 9))
		v := emptyVersion()
		old := v
		for step := range 300 {
			e := v.beginEdit()
			deletions := 20 + 70*((step/60)%2)
			for range rng.IntN(30) {
				k := fmt.Sprintf("%05d", rng.IntN(3000))
				switch {
				case rng.IntN(100) >= deletions:
					e.put([]byte(k), fmt.Append(nil, step))
				case rng.IntN(20) > 0:
					e.delete([]byte(k))
				default:
					e.deleteNext([]byte(k), rng.IntN(3000))
				}
			}
			v = e.publish()
			if rng.IntN(5) > 0 {
				continue
			}
			was, is := content(old), content(v)
			different := 0
			for k := range is {
				if was[k] != is[k] {
					different++
				}
			}
			for k := range was {
				if _, there := is[k]; !there {
					different++
				}
			}
			said := applyChanges(t, v, old, was)
			require.Equal(t, is, was, "seed %d step %d", seed, step)
			// A key that was deleted and put again with the same value is said to have changed.
			require.GreaterOrEqual(t, said, different)
			if rng.IntN(3) > 0 {
				old = v
			}
		}
		require.Zero(t, applyChanges(t, v, v, nil))
	}
}

// TestChangesOfOneAppend checks that the cost depends on the changes only: after one append to a
// large tree, changes must not walk the tree.
func TestChangesOfOneAppend(t *testing.T) {
	e := emptyVersion().beginEdit()
	for i := range 100_000 {
		e.put(fmt.Appendf(nil, "%08d", i), []byte("v"))
	}
	old := e.publish()
	e = old.beginEdit()
	e.put([]byte("99999999"), []byte("v"))
	v := e.publish()
	fresh := v.root.collectLeaves(nil, func(n *node) bool { return n.gen <= old.seq })
	require.LessOrEqual(t, len(fresh), 2)
	require.Equal(t, 1, applyChanges(t, v, old, map[string]string{}))
}

func TestChangesStop(t *testing.T) {
	old := emptyVersion()
	e := old.beginEdit()
	e.put([]byte("a"), nil)
	e.put([]byte("b"), nil)
	full, calls := errors.New("full"), 0
	err := e.publish().forEachChange(old, func(_, _ []byte, _ bool) error { calls++; return full })
	require.ErrorIs(t, err, full)
	require.Equal(t, 1, calls)
}

// TestBuild checks that a tree that is loaded in blocks and then changed is valid.
func TestBuild(t *testing.T) {
	for _, count := range []int{0, 1, maxEntries, maxEntries + 1, 5000} {
		var leaves []*node
		model, size := map[string]string{}, int64(0)
		for i := 0; i < count; {
			d := decodedBlock{}
			for range min(count-i, 77) {
				key := fmt.Sprintf("%05d", i)
				d.appendEntry([]byte(key), []byte("v"))
				model[key] = "v"
				size += int64(len(key) + 1)
				i++
			}
			leaves = append(leaves, d.leaves...)
		}
		v := buildVersion(leaves, count, size)
		checkVersion(t, v, model)
		for _, k := range slices.Sorted(maps.Keys(model)) {
			e := v.beginEdit()
			e.delete([]byte(k))
			delete(model, k)
			e.put([]byte("x"+k), nil)
			model["x"+k] = ""
			v = e.publish()
		}
		checkVersion(t, v, model)
	}
}
