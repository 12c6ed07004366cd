package pebble

import (
	"io"
	"os"
	"path/filepath"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/require"
)

// TestTableOfEarlierRunIsHeld: a table can be read even if it is deleted between the start and
// Pebble's first read, which happens in the background.
func TestTableOfEarlierRunIsHeld(t *testing.T) {
	dir := t.TempDir()
	table := filepath.Join(dir, "000008.sst")
	require.NoError(t, os.WriteFile(table, []byte("blocks"), 0o600))
	fs := newAnchoredFS(t.Context(), vfs.Default, dir)
	defer fs.release()

	require.NoError(t, os.Remove(table))
	f, err := fs.Open(table)
	require.NoError(t, err)
	defer f.Close()
	content, err := io.ReadAll(f)
	require.NoError(t, err)
	require.Equal(t, "blocks", string(content))
}

// TestObsoleteTableIsNotHeld: a table that only waits for its removal leaves its place among
// maxHeldTables to a needed one.
func TestObsoleteTableIsNotHeld(t *testing.T) {
	dir := t.TempDir()
	table := filepath.Join(dir, "000008.sst")
	require.NoError(t, os.WriteFile(table, nil, 0o600))
	fs := newAnchoredFS(t.Context(), vfs.Default, dir)
	defer fs.release()
	require.Contains(t, fs.held, table)

	fs.forget(table)
	require.Empty(t, fs.held)
}
