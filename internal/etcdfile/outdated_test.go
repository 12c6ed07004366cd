package etcdfile

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/bbolt"

	"github.com/dolmen-io/dolmen/internal/base/files"
)

func TestMarkOutdated(t *testing.T) {
	eng := newEngine(t, "memory")
	fill(t, eng, sample(t, 1, 20))
	path := export(t, eng)
	scan := func() Checksums {
		f, err := Open(t.Context(), path)
		require.NoError(t, err)
		defer f.Close()
		c, err := f.Scan(t.Context(), nil, nil)
		require.NoError(t, err)
		return c.Checksums
	}
	before := scan()

	// A second call keeps the time of the first.
	written := time.Date(2026, 3, 4, 5, 6, 7, 0, time.UTC)
	for _, modified := range []time.Time{written, written.Add(time.Hour)} {
		require.NoError(t, os.Chtimes(path, modified, modified))
		require.NoError(t, MarkOutdated(files.OS(), path))
		since, isOutdated := OutdatedSince(files.OS(), path)
		require.True(t, isOutdated)
		require.Equal(t, written, since)
	}
	require.Equal(t, before, scan())

	// A database that is in use again loses the mark. bbolt alternates between two meta pages.
	db, err := bbolt.Open(path, 0o600, nil)
	require.NoError(t, err)
	for range 2 {
		require.NoError(t, db.Update(func(*bbolt.Tx) error { return nil }))
	}
	require.NoError(t, db.Close())
	_, isOutdated := OutdatedSince(files.OS(), path)
	require.False(t, isOutdated)
}

func TestMarkOutdatedLeavesOtherFiles(t *testing.T) {
	withTrailer, err := os.ReadFile(saved(t, export(t, newEngine(t, "memory"))))
	require.NoError(t, err)

	for name, content := range map[string][]byte{"empty": {}, "zeros": make([]byte, 4096), "snapshot": withTrailer} {
		path := filepath.Join(t.TempDir(), name)
		require.NoError(t, os.WriteFile(path, content, 0o600))
		require.NoError(t, MarkOutdated(files.OS(), path))
		after, err := os.ReadFile(path)
		require.NoError(t, err)
		require.Equal(t, content, after, name)
	}
}
