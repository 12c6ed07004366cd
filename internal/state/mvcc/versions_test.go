package mvcc

import (
	"math"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/engine"
)

func TestVersionEncoding(t *testing.T) {
	for name, info := range map[string]versionInfo{
		"small":     {rev: Revision{7, 5}, size: 9, summary: summary{create: 2, ver: 3}},
		"tombstone": {rev: Revision{7, 5}, size: 3, tombstone: true},
		"longest":   {rev: Revision{math.MaxInt64, math.MaxUint32}, size: maxStored, summary: summary{-1, -1, -1}},
	} {
		t.Run(name, func(t *testing.T) {
			var v version
			require.LessOrEqual(t, v.encode(&info, math.MaxUint64), len(version{}))
			require.Equal(t, info, v.info())
			require.Equal(t, !info.tombstone, v.hasValue())
		})
	}
}

func TestDescribeVersion(t *testing.T) {
	bump, err := describeVersion(Revision{9, math.MaxUint32}, false, 0, &KeyValue{})
	require.NoError(t, err)
	require.Equal(t, summary{create: 9, ver: 1}, bump.summary)

	_, err = describeVersion(Revision{1, math.MaxUint32 + 1}, true, 0, &KeyValue{})
	require.ErrorIs(t, err, errTooLarge)
	_, err = describeVersion(Revision{1, 0}, false, maxStored+1, &KeyValue{})
	require.ErrorIs(t, err, errTooLarge)
}

// TestWalkOutlastsItsChunks: a walk through the versions of a key allocates nothing for each, and
// sees all of them although a compaction ends meanwhile.
func TestWalkOutlastsItsChunks(t *testing.T) {
	const n = 10_000
	w := keyWriter{log: newVersionLog()}
	it := w.newItem([]byte("k"))
	for main := int64(1); main <= n; main++ {
		w.addVersion(it, &versionInfo{rev: Revision{Main: main}, size: 1, summary: summary{create: 1, ver: main}})
	}

	walk := func(atFirst func(*version)) {
		main := int64(n)
		for v := range w.log.versions(it) {
			if main == n {
				atFirst(v)
			}
			if v.main() != main || v.summary().ver != main {
				t.Fatalf("got revision %d, want %d", v.main(), main)
			}
			main--
		}
		require.Zero(t, main)
	}
	require.LessOrEqual(t, testing.AllocsPerRun(10, func() { walk(func(*version) {}) }), 5.0)

	walk(func(newest *version) {
		begin := w.beginChunk()
		w.setVersions(it, []versionInfo{newest.info()})
		w.log.dropBefore(begin)
	})
	require.Len(t, w.log.table.Load().chunks, 1)
	require.EqualValues(t, n, w.log.at(it, n).main())
	require.Nil(t, w.log.at(it, n-1))
}

// TestPutAndRemoveInOneTurn checks that a compaction removes versions of keys that the same turn
// changes.
func TestPutAndRemoveInOneTurn(t *testing.T) {
	eng := openEngine(t)
	s, err := Load(eng, LoadOptions{})
	require.NoError(t, err)
	put := func(keys ...string) {
		for _, key := range keys {
			txn := s.BeginTxn()
			_, err := txn.Put([]byte(key), []byte("value"), 0)
			require.NoError(t, err)
			txn.End()
		}
	}
	turn := func(change func()) *View {
		batch := &engine.Batch{}
		s.BeginTurn(batch, 0)
		change()
		require.NoError(t, eng.Commit(batch))
		return s.Publish()
	}
	turn(func() { put("changed", "changed", "deleted", "deleted", "unchanged", "unchanged") })
	turn(func() {
		txn := s.BeginTxn()
		require.NoError(t, txn.DeleteRange([]byte("deleted"), nil, nil))
		txn.End()
		put("changed")
		require.NoError(t, s.Compact(s.CurrentRevision()))
	})
	v := turn(func() {
		put("changed", "deleted", "changed", "deleted")
		require.Equal(t, 6, s.RemoveCompacted(100, true).Removed)
		put("changed")
	})
	loaded, err := Load(eng, LoadOptions{})
	require.NoError(t, err)
	require.Equal(t, history(loaded), history(s))
	require.Equal(t, loaded.extent, s.extent)
	all, err := v.Range(RangeOptions{Key: []byte{0}, End: []byte{0}, Cold: ColdRefuse})
	require.NoError(t, err)
	resident, _ := v.ResidentBytes()
	require.EqualValues(t, len(slices.Concat(all.KVs...)), resident)
}
