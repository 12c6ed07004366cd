package pebble_test

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/engine/pebble"
	"github.com/dolmen-io/dolmen/internal/testkit/enginetest"
)

// TestDirectoryIsGone: the engine of a member can be read without its directory, writes nothing
// into another one, and continues when its own is back.
func TestDirectoryIsGone(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "engine")
	e, err := pebble.Open(dir, pebble.Options{
		Options: engine.Options{Retain: true, Fatal: func(err error) { t.Error(err) }},
	})
	require.NoError(t, err)
	fill(t, e)

	require.NoError(t, os.Rename(dir, dir+".moved"))
	require.NoError(t, os.Mkdir(dir, 0o700))
	value, err := e.Get([]byte("00007"))
	require.NoError(t, err)
	require.NotEmpty(t, value)

	enginetest.Put(t, e, "late", "value")
	flushed := make(chan error, 1)
	go func() { flushed <- e.Flush() }()
	require.Never(t, func() bool { return len(flushed) > 0 }, 100*time.Millisecond, 10*time.Millisecond)

	require.NoError(t, os.Remove(dir), "it must still be empty")
	require.NoError(t, os.Rename(dir+".moved", dir))
	require.NoError(t, <-flushed)
	require.NoError(t, e.Close())
}
