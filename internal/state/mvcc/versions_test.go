package mvcc

import (
	"encoding/binary"
	"math"
	"math/bits"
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
			longest := links{previous: math.MaxInt64, skip: math.MaxUint64, rank: 63}
			require.LessOrEqual(t, v.encode(&info, longest), len(version{}))
			decoded, _ := v.links()
			require.Equal(t, longest, decoded)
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

// TestSkips checks that a search finds each version of a busy key, and that it never needs the
// versions that its skips pass.
func TestSkips(t *testing.T) {
	const n = 5000
	w := keyWriter{log: newVersionLog()}
	it := w.newItem([]byte("k"))
	var all []*version
	for i := range int64(n) { // each transaction changes the key twice, and odd revisions do not
		all = append(all, w.addVersion(it, &versionInfo{rev: Revision{Main: 2 + i/2*2, Sub: i % 2}, size: 1}))
	}

	require.Nil(t, w.log.at(it, 1))
	for main := int64(2); main <= n+1; main++ {
		require.Equal(t, Revision{Main: main &^ 1, Sub: 1}, w.log.at(it, main).rev())
	}

	// A walk from the newest version would stop at one that pretends to be old.
	misled := 0
	for _, v := range all[2:] {
		original := v.main()
		binary.LittleEndian.PutUint64(v[:], 0)
		if w.log.at(it, 2) != all[1] {
			misled++
		}
		binary.LittleEndian.PutUint64(v[:], uint64(original))
	}
	require.Less(t, misled, 3*bits.Len(n), "the search has read so many versions")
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
