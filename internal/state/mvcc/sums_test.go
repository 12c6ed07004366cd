package mvcc

import (
	"bytes"
	"fmt"
	"hash/crc32"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/engine"
)

func TestExtendCRC(t *testing.T) {
	for _, size := range []int{0, 1, 100, len(zeroBytes) - 3, len(zeroBytes), 5 * len(zeroBytes)} {
		value := bytes.Repeat([]byte{7}, size)
		got := newRevisionSum(nil, Revision{}, []byte("key"), value).extendCRC(crc32.Checksum([]byte("a"), castagnoli))
		require.Equal(t, crc32.Checksum(append([]byte("akey"), value...), castagnoli), got, size)
	}
}

// TestCachedChecksums compares checksums from cached CRCs with those from the engine alone. The
// histories have restarts, overlapping compactions, gaps in the cache, and sizes on both sides of
// minCachedBytes.
func TestCachedChecksums(t *testing.T) {
	usedCache := 0
	for seed := range uint64(12) {
		w := newWorld(t, seed)
		complete := func(h *CompactionHash, between func()) Hash {
			for done := false; !done; between() {
				var err error
				_, done, err = h.AddRevisions(1 + w.rng.IntN(40))
				require.NoError(t, err)
			}
			require.NoError(t, h.Close())
			return h.Sum()
		}

		for range 40 {
			w.writeLarge([]int{10, 3000, 6000}[w.rng.IntN(3)])
			for range 1 + w.rng.IntN(2) {
				revision := max(1, w.store.current-w.rng.Int64N(3)*w.rng.Int64N(20))
				if revision > w.store.compacted {
					w.commit(func() { require.NoError(t, w.store.Compact(revision)) })
				}
			}
			if w.rng.IntN(12) == 0 {
				w.commit(func() { w.store.RemoveCompacted(10, false) })
				w.load()
				w.writeLarge(3000)
			}
			c, due := w.store.BeginRemoval()
			if !due {
				continue
			}

			uncached := *w.views[0]
			uncached.sums = &sumCache{}
			want := complete(must(uncached.NewCompactionHash(c)), func() {})
			if w.rng.IntN(8) == 0 { // the checksum below is then the second one
				require.Equal(t, want, complete(must(w.views[0].NewCompactionHash(c)), func() {}))
			}
			h := must(w.views[0].NewCompactionHash(c))
			usedCache += min(1, len(h.cached))
			require.Equal(t, want, complete(h, func() { w.commit(func() { w.store.RemoveCompacted(20, false) }) }))
			w.commit(func() { require.True(t, w.store.RemoveCompacted(1<<20, true).Done) })
		}
	}
	require.Greater(t, usedCache, 200)
}

// observedScans passes the lower bound of each scan to a function.
type observedScans struct {
	engine.Snapshot
	observe func(lo []byte)
}

func (o observedScans) Scan(lo, hi []byte, reverse bool, fn func(key, value []byte) bool) error {
	o.observe(lo)
	return o.Snapshot.Scan(lo, hi, reverse, fn)
}

// TestChecksumSkipsRemovedRevisions: a checksum does not scan where the previous compaction has
// removed revisions, unless it verifies the engine or the cache had no room for the survivors.
func TestChecksumSkipsRemovedRevisions(t *testing.T) {
	w := newWorld(t, 1)
	compact := func(prepare func(*CompactionHash)) (oldScans int) {
		w.commit(func() {
			for i := range 3 * sumsPerRun {
				txn := w.store.BeginTxn()
				key := fmt.Append(nil, w.store.compacted, " ", i/2) // every second revision survives
				must(txn.Put(key, make([]byte, minCachedBytes), 0))
				txn.End()
			}
			require.NoError(t, w.store.Compact(w.store.current))
		})
		c, _ := w.store.BeginRemoval()
		uncached := *w.views[0]
		uncached.sums = &sumCache{}
		want, got := must(uncached.NewCompactionHash(c)), must(w.views[0].NewCompactionHash(c))
		got.sn = observedScans{got.sn, func(lo []byte) {
			if bytes.Compare(lo, mainRevisionKey(c.Previous+1)) < 0 {
				oldScans++
			}
		}}
		prepare(got)

		for _, h := range []*CompactionHash{want, got} {
			for !h.done {
				_, _, err := h.AddRevisions(100)
				require.NoError(t, err)
			}
			require.NoError(t, h.Close())
		}
		require.Equal(t, want.Sum(), got.Sum())
		w.commit(func() { require.True(t, w.store.RemoveCompacted(1<<20, true).Done) })
		return oldScans
	}
	asUsual := func(*CompactionHash) {}

	compact(asUsual)
	require.Zero(t, compact(asUsual))
	require.NotZero(t, compact((*CompactionHash).IgnoreCache))
	require.Zero(t, compact(func(h *CompactionHash) { h.maxRuns = 1 }))
	require.NotZero(t, compact(asUsual), "the previous checksum has found the cache full")
	require.Zero(t, compact(asUsual))
}

// writeLarge puts values of up to size bytes and deletes keys, without telling the model.
func (m *modelTest) writeLarge(size int) {
	m.commit(func() {
		for range 1 + m.rng.IntN(30) {
			txn := m.store.BeginTxn()
			for range 1 + m.rng.IntN(3) {
				key := fmt.Append(nil, m.rng.IntN(40))
				switch n := m.rng.IntN(100); {
				case n == 0:
					must(deleteRange(txn, []byte{0}, []byte{0}))
				case n < 20:
					must(deleteRange(txn, key, nil))
				default:
					must(txn.Put(key, make([]byte, m.rng.IntN(size)), 0))
				}

				// End runs early, also within a transaction, and drop some as a full cache does.
				switch m.rng.IntN(30) {
				case 0:
					m.store.sums.open = nil
				case 1, 2:
					m.store.sums.closeRun(spareSumRuns)
				}
			}
			txn.End()
		}
	})
}

// TestSumCacheIsBounded checks that the cache has room for each key, and a fixed amount more.
func TestSumCacheIsBounded(t *testing.T) {
	const keys, maxSumRuns = 10 * sumsPerRun, spareSumRuns + 10
	const count = (maxSumRuns + 2) * sumsPerRun
	s := &Store{sums: &sumCache{}, extent: extent{keys: keys}}
	var older []sumRun
	for main := range int64(count) {
		older = appendSum(older, revisionSum{main: main}, s.maxSumRuns())
		s.cacheSum(nil, Revision{Main: count + main}, nil, nil)
	}
	require.Len(t, s.sums.runs, maxSumRuns)
	s.sums.replaceUpTo(count-1, older, s.maxSumRuns(), false)
	require.Len(t, s.sums.runs, maxSumRuns)
	require.Len(t, s.sums.runs[maxSumRuns-1], sumsPerRun)
}
