package mvcc

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/engine/memory"
)

// usageByKey is a Counter without the keys that take nothing.
type usageByKey map[string]Usage

func (c usageByKey) Count(key []byte, change Usage, _ int64) {
	u := c[string(key)]
	u = Usage{u.Bytes + change.Bytes, u.OldBytes + change.OldBytes, u.Keys + change.Keys}
	if c[string(key)] = u; u == (Usage{}) {
		delete(c, string(key))
	}
}

// TestCountWhileKeysChange: changes before and behind the position of a count are counted once.
// Package member/prefixes compares random histories with the engine's content.
func TestCountWhileKeysChange(t *testing.T) {
	t.Parallel()
	eng, err := memory.Open(t.TempDir(), memory.Options{})
	require.NoError(t, err)
	defer eng.Close()
	s, err := Load(eng, LoadOptions{})
	require.NoError(t, err)

	turn := func(change func(*Txn)) {
		var batch engine.Batch
		s.BeginTurn(&batch, 0)
		txn := s.BeginTxn()
		change(txn)
		txn.End()
		require.NoError(t, eng.Commit(&batch))
		s.Publish()
	}
	put := func(keys ...string) {
		turn(func(txn *Txn) {
			for _, key := range keys {
				_, err := txn.Put([]byte(key), []byte("value"), 0)
				require.NoError(t, err)
			}
		})
	}
	const size, tombstone = revisionLen + 3 + 3*2 + 7, tombstoneLen + 3

	first, second := usageByKey{}, usageByKey{}
	require.True(t, s.ContinueCount(1), "no count has begun")
	put("b", "d", "f")
	s.BeginCount(first)
	require.True(t, s.ContinueCount(10))

	s.BeginCount(second)
	require.False(t, s.ContinueCount(1))
	put("a", "b", "c", "d", "e")
	turn(func(txn *Txn) { require.NoError(t, txn.DeleteRange([]byte("c"), []byte("e"), nil)) })
	require.True(t, s.ContinueCount(100))
	want := usageByKey{
		"a": {size, 0, 1}, "b": {2 * size, size, 1}, "c": {size + tombstone, size, 0},
		"d": {2*size + tombstone, 2 * size, 0}, "e": {size, 0, 1}, "f": {size, 0, 1},
	}
	require.Equal(t, want, first)
	require.Equal(t, want, second)

	turn(func(*Txn) {
		require.NoError(t, s.Compact(s.CurrentRevision()))
		require.True(t, s.RemoveCompacted(100, true).Done)
	})
	require.Equal(t, want, first, "it was replaced")
	want["b"], want["c"], want["d"] = want["a"], Usage{Bytes: tombstone}, Usage{Bytes: tombstone}
	require.Equal(t, want, second)
}

// TestValueSize covers the sizes at which the encoding of the length grows.
func TestValueSize(t *testing.T) {
	t.Parallel()
	eng, err := memory.Open(t.TempDir(), memory.Options{})
	require.NoError(t, err)
	defer eng.Close()
	s, err := Load(eng, LoadOptions{})
	require.NoError(t, err)

	for _, size := range []int64{0, 1, 126, 127, 128, 129, 16383, 16384, 16385} {
		var batch engine.Batch
		s.BeginTurn(&batch, 0)
		txn := s.BeginTxn()
		_, err := txn.Put([]byte("key"), make([]byte, size), size)
		require.NoError(t, err)
		txn.End()
		require.NoError(t, eng.Commit(&batch))

		v := s.Publish()
		found, exists := v.ValueSize([]byte("key"))
		require.True(t, exists)
		require.Equal(t, size, found)
		_, exists = v.ValueSize([]byte("other"))
		require.False(t, exists)
	}
}
