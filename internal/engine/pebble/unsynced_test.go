package pebble

import (
	"strings"
	"sync/atomic"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/engine"
)

func TestUnsynced(t *testing.T) {
	countSyncs := func(fsys files.System) int64 {
		var syncs atomic.Int64
		fs := vfs.WithLogging(vfs.NewMem(), func(operation string, _ ...any) {
			if strings.HasPrefix(operation, "sync") {
				syncs.Add(1)
			}
		})
		e, err := Open("/engine", Options{FS: fs, Options: engine.Options{Files: fsys}})
		require.NoError(t, err)
		var b engine.Batch
		b.Put([]byte("k"), []byte("v"))
		require.NoError(t, e.Commit(&b))
		require.NoError(t, e.Close())
		return syncs.Load()
	}
	require.NotZero(t, countSyncs(files.OS()))
	require.Zero(t, countSyncs(files.Unsynced()))
}
