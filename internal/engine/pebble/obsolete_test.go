package pebble

import (
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/engine"
)

// TestOpenMakesRoom: on a full disk, Open removes obsolete tables by itself, and no others.
func TestOpenMakesRoom(t *testing.T) {
	dir, opts := t.TempDir(), Options{Options: engine.Options{Retain: true}, manualOnly: true}
	e, err := Open(dir, opts)
	require.NoError(t, err)
	for _, value := range []string{"old", "new"} {
		var b engine.Batch
		b.Put([]byte("key"), []byte(value))
		require.NoError(t, e.Commit(&b))
		require.NoError(t, e.db.Flush())
	}
	require.NoError(t, e.db.Compact(t.Context(), []byte("a"), []byte("z"), false))
	require.NoError(t, e.Close())

	opts.Free = func() (int64, error) { return 0, nil }
	e, err = Open(dir, opts)
	require.NoError(t, err)
	tables, err := filepath.Glob(filepath.Join(dir, "*.sst"))
	require.NoError(t, err)
	require.Len(t, tables, 1)
	value, err := e.Get([]byte("key"))
	require.NoError(t, err)
	require.Equal(t, "new", string(value))
	require.NoError(t, e.Close())
}
