package etcdfile

import (
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/bbolt"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/base/release"
)

func TestSavedFrom(t *testing.T) {
	eng := newEngine(t, "memory")
	fill(t, eng, sample(t, 1, 20))
	require.Empty(t, SavedFrom(files.OS(), export(t, eng)))

	path := filepath.Join(t.TempDir(), "saved.db")
	require.Empty(t, SavedFrom(files.OS(), path))
	sn, err := eng.Snapshot()
	require.NoError(t, err)
	_, err = Export(t.Context(), ForClient(sn), path)
	require.NoError(t, err)
	require.NoError(t, sn.Close())

	// The two marks do not disturb each other.
	require.NoError(t, MarkOutdated(files.OS(), path))
	_, isOutdated := OutdatedSince(files.OS(), path)
	require.True(t, isOutdated)
	require.Equal(t, release.Number, SavedFrom(files.OS(), path))

	// bbolt writes the first meta page first, because the second has the higher transaction.
	db, err := bbolt.Open(path, 0o600, nil)
	require.NoError(t, err)
	require.NoError(t, db.Update(func(*bbolt.Tx) error { return nil }))
	require.NoError(t, db.Close())
	require.Empty(t, SavedFrom(files.OS(), path))
}
