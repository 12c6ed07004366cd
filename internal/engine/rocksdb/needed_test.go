//go:build rocksdb

package rocksdb_test

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	dolmenfiles "github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/engine/rocksdb"
	"github.com/dolmen-io/dolmen/internal/testkit/enginetest"
)

// TestLossBeforeFirstCheck: the engine misses a table that no check has seen, and a manifest that a
// copy has replaced.
func TestLossBeforeFirstCheck(t *testing.T) {
	dir := t.TempDir()
	e, err := rocksdb.Open(dir, rocksdb.Options{Retain: true})
	require.NoError(t, err)
	defer func() { require.NoError(t, e.Close()) }()
	find := func(pattern string) string {
		paths, err := filepath.Glob(filepath.Join(dir, pattern))
		require.NoError(t, err)
		return paths[len(paths)-1]
	}

	enginetest.Put(t, e, "key", "value")
	require.NoError(t, e.Flush())
	table, away := find("*.sst"), filepath.Join(dir, "away")
	require.NoError(t, os.Rename(table, away))
	require.ErrorIs(t, e.NeededFiles().Check(), dolmenfiles.ErrGone)
	require.NoError(t, os.Rename(away, table))
	require.NoError(t, e.NeededFiles().Check())

	manifest := find("MANIFEST-*")
	content, err := os.ReadFile(manifest)
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(away, content, 0o600))
	require.NoError(t, os.Rename(away, manifest))
	require.ErrorIs(t, e.NeededFiles().Check(), dolmenfiles.ErrGone)
}

// TestCompactedTablesAreNotMissed: checks run during compactions, whose inputs may then be removed.
func TestCompactedTablesAreNotMissed(t *testing.T) {
	dir := t.TempDir()
	e, err := rocksdb.Open(dir, rocksdb.Options{Retain: true})
	require.NoError(t, err)
	for i := range 3 {
		enginetest.Put(t, e, "a", fmt.Sprint(i))
		enginetest.Put(t, e, "z", fmt.Sprint(i)) // the tables overlap, so a compaction rewrites them
		require.NoError(t, e.Flush())
	}
	inputs, err := filepath.Glob(filepath.Join(dir, "*.sst"))
	require.NoError(t, err)

	compacted := make(chan error, 1)
	go func() { compacted <- e.Compact() }()
	for len(compacted) == 0 {
		require.NoError(t, e.NeededFiles().Check())
	}
	require.NoError(t, <-compacted)

	// RocksDB gives the inputs up in the background.
	for _, path := range inputs {
		require.NoError(t, os.RemoveAll(path))
	}
	require.Eventually(t, func() bool { return e.NeededFiles().Check() == nil }, time.Minute, time.Millisecond)
	require.NoError(t, e.Close())
	require.NoError(t, e.NeededFiles().Check())
}
