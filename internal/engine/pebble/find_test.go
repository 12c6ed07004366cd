package pebble

import (
	"bytes"
	"math/rand/v2"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/engine"
)

// valueOf returns the value of a key. Some values exceed a block, and every other one compresses.
func valueOf(i int) []byte {
	value := make([]byte, []int{0, 30, 700, 9000}[i*7%11%4])
	if i%2 == 0 {
		_, _ = rand.NewChaCha8([32]byte{byte(i), byte(i >> 8)}).Read(value) // it never fails
	}
	return append(value, numberedKey(i)...)
}

// openFilled returns an engine with the keys from 0 to n in one table.
func openFilled(t *testing.T, dir string, n int) *Engine {
	e, err := Open(dir, Options{manualOnly: true})
	require.NoError(t, err)
	t.Cleanup(func() { _ = e.Close() }) // some tests close or damage it
	commitNumbered(t, e, 0, n)
	require.NoError(t, e.Compact())
	return e
}

func commitNumbered(t *testing.T, e *Engine, first, n int) {
	next := first
	commitValues(t, e, first, n, func() []byte { next++; return valueOf(next - 1) })
}

// findEvery looks for every step-th key below n, checks their values, and returns those it found.
func findEvery(t *testing.T, e *Engine, step, n int) (found []int) {
	var keys [][]byte
	for i := 0; i < n; i += step {
		keys = append(keys, numberedKey(i))
	}
	e.FindRevisions(keys, func(i int, value []byte) bool {
		require.True(t, bytes.Equal(valueOf(i*step), value), "key %d", i*step)
		found = append(found, i*step)
		return true
	})
	return found
}

func TestFindRevisions(t *testing.T) {
	e := openFilled(t, t.TempDir(), 1000)
	for _, step := range []int{1, 2, 50} {
		require.Len(t, findEvery(t, e, step, 1200), 1000/step)
	}
	require.Positive(t, e.events.tables.indexBytes.Load())

	// A later table has new keys, and deletions among the old ones.
	var b engine.Batch
	for i := 1; i < 1000; i += 2 {
		b.Delete(numberedKey(i))
	}
	require.NoError(t, e.Commit(&b))
	commitNumbered(t, e, 1000, 200)
	require.NoError(t, e.Flush())
	require.Len(t, findEvery(t, e, 2, 1200), 600)

	require.NoError(t, e.Compact())
	require.Len(t, findEvery(t, e, 1, 1200), 700)
	require.NoError(t, e.Close())
	require.Zero(t, e.events.tables.indexBytes.Load(), "all tables are closed")
	require.Empty(t, findEvery(t, e, 1, 1200))
}

// TestLastCopyAfterFinding: Pebble can still read a deleted table that only FindRevisions has read.
func TestLastCopyAfterFinding(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "engine")
	e, err := Open(dir, Options{manualOnly: true, Options: engine.Options{Retain: true}})
	require.NoError(t, err)
	defer func() { _ = e.Close() }() // it cannot flush without its directory
	commitNumbered(t, e, 0, 100)
	require.NoError(t, e.Flush())
	require.Len(t, findEvery(t, e, 1, 100), 100)

	require.NoError(t, os.RemoveAll(dir))
	require.NoError(t, scanNumbered(t, e, 100))
}

func TestIndexesStayInBudget(t *testing.T) {
	e := openFilled(t, t.TempDir(), 100)
	commitNumbered(t, e, 100, 100)
	require.NoError(t, e.Flush())
	e.events.tables.maxIndexBytes = minIndexBytes - 1

	require.Len(t, findEvery(t, e, 1, 200), 100, "the second table is left to Get")
	require.GreaterOrEqual(t, e.computeStats().HeapBytes, int64(minIndexBytes))
}

// TestDamagedBlock: the fast ways to read return no wrong value, and the error names the file.
func TestDamagedBlock(t *testing.T) {
	dir := t.TempDir()
	require.NoError(t, openFilled(t, dir, 1000).Close())
	tables, err := filepath.Glob(filepath.Join(dir, "*.sst"))
	require.NoError(t, err)
	content, err := os.ReadFile(tables[0])
	require.NoError(t, err)
	content[len(content)/2] ^= 1
	require.NoError(t, os.WriteFile(tables[0], content, 0o600))

	for name, read := range map[string]func(*Engine) error{
		"a list": func(e *Engine) error {
			found := findEvery(t, e, 1, 1000)
			require.Greater(t, len(found), 950)
			skipped := 0
			for found[skipped] == skipped {
				skipped++
			}
			_, err := e.Get(numberedKey(skipped))
			return err
		},
		"a long scan": func(e *Engine) error { return scanNumbered(t, e, 1000) },
	} {
		var fatal error
		e, err := Open(dir, Options{manualOnly: true, Options: engine.Options{Fatal: func(err error) { fatal = err }}})
		require.NoError(t, err)
		require.ErrorIs(t, read(e), engine.ErrCorrupt, name)
		require.Error(t, e.Close())
		require.ErrorContains(t, fatal, filepath.Base(tables[0]), name)
	}
}

// scanNumbered checks that a scan returns the keys from 0 to n, unless it fails.
func scanNumbered(t *testing.T, e *Engine, n int) error {
	sn, err := e.Snapshot()
	require.NoError(t, err)
	defer func() { require.NoError(t, sn.Close()) }()

	next := 0
	err = sn.Scan(nil, nil, false, func(key, value []byte) bool {
		require.Equal(t, numberedKey(next), key)
		require.True(t, bytes.Equal(valueOf(next), value), "key %d", next)
		next++
		return true
	})
	if err == nil {
		require.Equal(t, n, next)
	}
	return err
}

// TestLongScanBypassesCache fails if a new version of Pebble has moved the field of bypassCache.
func TestLongScanBypassesCache(t *testing.T) {
	e := openFilled(t, t.TempDir(), 1000)
	commitNumbered(t, e, 1000, 100) // these stay in the memtable
	require.NoError(t, scanNumbered(t, e, 1100))
	require.Less(t, e.db.Metrics().BlockCache.Size, int64(4*longScanBytes))
}
