//go:build rocksdb

package rocksdb

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/testkit/enginetest"
)

// TestStallIsNoFailure: an engine whose commits would have to wait has not stopped.
func TestStallIsNoFailure(t *testing.T) {
	// Commits stall at the first table, and no compaction removes it.
	const stalling = ";compaction_style=kCompactionStyleNone;level0_file_num_compaction_trigger=1" +
		";level0_slowdown_writes_trigger=1;level0_stop_writes_trigger=1"
	dir := t.TempDir()
	db, err := openDB(dir, rocksOptions(Options{}, uncompressedTables)+stalling, false, nil)
	require.NoError(t, err)
	e := newEngine(dir, db, Options{})

	enginetest.Put(t, e, "a", "1")
	require.NoError(t, e.Flush())
	require.NotZero(t, e.intProperty(propStopped))
	require.NoError(t, e.checkStopped("check"))
	e.freeObjects() // Close would flush, and so wait for the end of the stall
}
