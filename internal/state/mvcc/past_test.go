package mvcc

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/engine"
)

// TestManyPastVersions checks that a walk through the versions of a key does not allocate memory
// for each, and that a compaction removes them.
func TestManyPastVersions(t *testing.T) {
	const n = 1000
	values := &valueCache{}
	var it *item
	for main := int64(1); main <= n; main++ {
		kv := KeyValue{Key: []byte("k"), CreateRevision: 1, ModRevision: main, Version: main}
		v, err := newVersion(Revision{Main: main}, false, kv.Encode())
		require.NoError(t, err)
		if it == nil {
			it = newItem(v)
			continue
		}
		v.prev.Store(it.head.Load())
		it.head.Store(v)
		it.packOverwritten(values)
	}
	walk := func() {
		main := int64(n)
		for v := range it.versions {
			if v.main != main || v.summary().ver != main {
				t.Errorf("got revision %d, want %d", v.main, main)
			}
			main--
		}
		if main != 0 {
			t.Errorf("%d versions are missing", main)
		}
	}
	require.LessOrEqual(t, testing.AllocsPerRun(10, walk), 5.0)

	removed, gone := it.cutCompacted(n-2, nil)
	require.False(t, gone)
	require.Len(t, removed, n-3)
	require.Equal(t, Revision{Main: n - 3}, removed[0].rev)
	require.Equal(t, Revision{Main: 1}, removed[n-4].rev)
	require.EqualValues(t, n-2, it.at(n-2).main)
	require.Nil(t, it.at(n-3))
}

// TestPutAndRemoveInOneTurn checks that a compaction removes versions of keys that the same turn
// changes. These versions are in both places of an item.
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
