package pebble

import (
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/require"
)

func TestFlushesCompressOnlyLargeValues(t *testing.T) {
	e, err := Open("data", Options{FS: vfs.NewMem(), manualOnly: true})
	require.NoError(t, err)
	defer func() { require.NoError(t, e.Close()) }()

	var keys int
	flush := func(bytes, valueBytes int) (written int) {
		before := tablesSize(e.db)
		commitValues(t, e, keys, bytes/valueBytes, func() []byte { return make([]byte, valueBytes) })
		keys += bytes / valueBytes
		require.NoError(t, e.Flush())
		return int(tablesSize(e.db) - before)
	}
	require.Greater(t, flush(100_000, 500), 100_000)
	require.Less(t, flush(200_000, 8000), 40_000)
	require.Greater(t, flush(200_000, 500), 200_000)
}
