package mvcc

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/datadriven"
	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/engine"
)

// nodes adds the nodes below n to set.
func (n *node) nodes(set map[*node]bool) {
	if set[n] {
		return
	}
	set[n] = true
	for _, c := range n.children {
		c.nodes(set)
	}
}

// check holds the retained roots against what they promise: their order and bounds, and that the
// bytes which are counted are those of the nodes that only they reach. newest is the root published
// last.
func (r *retainedRoots) check(t *testing.T, newest *node) {
	t.Helper()
	require.Len(t, r.states, len(r.roots))
	require.NotEmpty(t, r.roots)
	require.Less(t, len(r.openChanges), r.limits.changesPerRoot)
	require.LessOrEqual(t, len(r.roots), r.limits.maxRoots)
	require.True(t, r.bytes <= r.limits.maxBytes || len(r.roots) == 1, "%d bytes", r.bytes)
	changes, items, nodes := int64(len(r.openChanges)), int64(0), int64(0)
	for i, m := range r.roots {
		changes += int64(len(m.changes))
		from, to := m.main, int64(1<<62)
		if i+1 < len(r.roots) {
			to = r.roots[i+1].main
			require.Less(t, from, to)
		}
		for _, c := range m.changes {
			require.True(t, from < c.revision() && c.revision() <= to, "change at %d between %d and %d",
				c.revision(), from, to)
		}
		for _, l := range r.states[i].replaced {
			if l.gen == 0 {
				items += l.bytes
			} else {
				nodes += l.bytes
			}
		}
	}
	require.Equal(t, changeSize*changes+items+nodes, r.bytes)
	now, all := map[*node]bool{}, map[*node]bool{}
	newest.nodes(now)
	for _, m := range r.roots {
		m.root.nodes(all)
	}
	pinned := int64(0)
	for n := range all {
		if !now[n] {
			pinned += n.memorySize()
		}
	}
	require.Equal(t, pinned, nodes)
}

func (s *scenario) runRecent(d *datadriven.TestData) (string, bool) {
	switch d.Cmd {
	case "bounds":
		s.store.retained.limits = rootLimits{
			changesPerRoot: number(d, "every"),
			maxRoots:       number(d, "moments"),
			maxChanges:     number(d, "between"),
			maxBytes:       int64(number(d, "bytes")),
		}
		return "", true
	case "expire":
		s.now = s.now.Add(time.Duration(number(d, "after")) * time.Second)
		forgot := s.store.DropOldRoots(s.now)
		s.view = s.store.Publish()
		return fmt.Sprintf("forgot %v\n%s", forgot, s.moments()), true
	case "recent":
		return s.moments(), true
	case "way":
		e, ok := s.view.rootAt(int64(number(d, "rev")))
		if !ok {
			return "walked\n", true
		}
		way := map[bool]string{false: "forward", true: "undone"}[e.undo]
		return fmt.Sprintf("a root of %d keys, %s%s\n", e.root.live, way, formatChanges(e.changes)), true
	}
	return "", false
}

func (s *scenario) moments() string {
	var b strings.Builder
	for _, m := range s.view.roots {
		fmt.Fprintf(&b, "%d:%s\n", m.main, formatChanges(m.changes))
	}
	fmt.Fprintf(&b, "open:%s\n", formatChanges(s.view.openChanges))
	roots, _ := s.view.RetainedRoots()
	require.Len(s.t, s.view.roots, roots)
	return b.String()
}

func formatChanges(changes []keyChange) string {
	var b strings.Builder
	for _, c := range changes {
		sign := map[bool]string{false: "-", true: "+"}[c.appeared()]
		fmt.Fprintf(&b, " %d%s%s", c.revision(), sign, c.it.key())
	}
	return b.String()
}

// TestRecentMemoryIsBounded checks that the memory of retained roots stays within its bound while a
// compaction removes most of the keys, and that it is freed when the roots are a minute old.
func TestRecentMemoryIsBounded(t *testing.T) {
	const n = 20_000
	s, eng := filledStore(t, n)
	s.retained.limits.maxBytes = 1 << 20
	batch := &engine.Batch{}
	turn := func(change func(txn *Txn)) {
		batch.Reset()
		s.BeginTurn(batch, 0)
		txn := s.BeginTxn()
		change(txn)
		txn.End()
		require.NoError(t, eng.Commit(batch))
		s.Publish()
	}
	rng := rand.New(rand.NewPCG(3, 3))
	most := int64(0)
	for range n {
		turn(func(txn *Txn) {
			err := txn.DeleteRange(benchKey(rng.IntN(n)), nil, nil)
			require.NoError(t, err)
		})
		most = max(most, s.retained.bytes)
	}
	require.LessOrEqual(t, most, int64(1<<20))
	require.Greater(t, most, int64(1<<19), "nothing to bound")
	require.NoError(t, s.Compact(s.CurrentRevision()))
	for {
		if _, due := s.RemovalDue(); !due {
			break
		}
		turn(func(*Txn) { s.RemoveCompacted(500, true) })
		require.LessOrEqual(t, s.retained.bytes, int64(1<<20))
	}
	s.retained.check(t, s.tree.root)
	start := time.Unix(1000, 0)
	s.DropOldRoots(start)
	s.DropOldRoots(start.Add(rootRetention + time.Second))
	roots, bytes := s.Publish().RetainedRoots()
	require.Equal(t, 1, roots)
	require.Zero(t, bytes)
}

// agedView is a store of 100,000 keys, and a revision after which thirty seconds of writes came,
// 1,000 a second, of which a tenth makes keys appear and disappear.
func agedView(tb testing.TB) (*View, int64) {
	const n = 100_000
	s, eng := filledStore(tb, n)
	rev := s.Publish().CurrentRevision()
	now := time.Unix(0, 0)
	rng := rand.New(rand.NewPCG(3, 4))
	batch := &engine.Batch{}
	var v *View
	for i := range 3000 {
		batch.Reset()
		s.BeginTurn(batch, 0)
		for j := range 10 {
			txn := s.BeginTxn()
			key := benchKey(rng.IntN(n))
			var err error
			switch {
			case j > 0:
				_, err = txn.Put(key, key, 0)
			case i%2 == 0:
				err = txn.DeleteRange(key, nil, nil)
			default:
				_, err = txn.Put(fmt.Appendf(key, "-%d", i), key, 0)
			}
			require.NoError(tb, err)
			txn.End()
		}
		require.NoError(tb, eng.Commit(batch))
		if now = now.Add(10 * time.Millisecond); i%500 == 0 {
			s.DropOldRoots(now)
		}
		v = s.Publish()
	}
	return v, rev
}

// BenchmarkAged reads a page and its count at the revision of the first page, half a minute later.
func BenchmarkAged(b *testing.B) {
	v, rev := agedView(b)
	read := func(b *testing.B, o RangeOptions, want int64) {
		b.ReportAllocs()
		for b.Loop() {
			if res, err := v.Range(o); err != nil || res.Count != want {
				b.Fatal(res.Count, err)
			}
		}
	}
	page := RangeOptions{Key: benchKey(40_000), End: []byte{0}, Limit: 500, KeysOnly: true, Revision: rev}
	count := RangeOptions{Key: benchKey(0), End: []byte{0}, CountOnly: true, Revision: rev}
	b.Run("page", func(b *testing.B) { read(b, page, 60_000) })
	b.Run("count", func(b *testing.B) { read(b, count, 100_000) })
	page.Revision += 15_000
	_, total := v.RetainedRoots()
	b.Run("page-between", func(b *testing.B) {
		b.ReportAllocs()
		for b.Loop() {
			if res, err := v.Range(page); err != nil || len(res.KVs) != 500 {
				b.Fatal(res.Count, err)
			}
		}
		b.ReportMetric(float64(total), "kept-B")
	})
}

// TestHighRevisions: a restore can move the revision on as far as it likes.
func TestHighRevisions(t *testing.T) {
	for _, first := range []int64{1 << 61, 1<<62 - 3, 1 << 62, 1<<63 - 100} {
		eng := openEngine(t)
		var b engine.Batch
		b.Put(Revision{Main: first}.EngineKey(false),
			(&KeyValue{Key: []byte("a"), CreateRevision: first, ModRevision: first, Version: 1}).Encode())
		require.NoError(t, eng.Commit(&b))
		s, err := Load(eng, LoadOptions{})
		require.NoError(t, err)
		want := map[int64]int64{first: 1}
		for i := range 8 {
			b.Reset()
			s.BeginTurn(&b, 1)
			txn := s.BeginTxn()
			if i%3 == 2 {
				require.NoError(t, txn.DeleteRange(fmt.Append(nil, i-1), nil, nil))
			} else {
				_, err = txn.Put(fmt.Append(nil, i), nil, 0)
				require.NoError(t, err)
			}
			want[txn.End()] = s.KeyCount()
			require.NoError(t, eng.Commit(&b))
		}
		v := s.Publish()
		for at, keys := range want {
			res, err := v.Range(RangeOptions{Key: []byte{0}, End: []byte{0}, Revision: at})
			require.NoError(t, err)
			require.Equal(t, keys, res.Count, "at %d", at)
			require.Len(t, res.KVs, int(keys), "at %d", at)
		}
	}
}
