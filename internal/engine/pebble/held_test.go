package pebble

import (
	"bytes"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/engine"
)

// openWithValues returns an engine of a running member with flushed values that do not compress.
func openWithValues(t *testing.T, count int) *Engine {
	t.Helper()
	e, err := Open(t.TempDir(), Options{Options: engine.Options{Retain: true, Fatal: func(error) {}}, manualOnly: true})
	require.NoError(t, err)
	t.Cleanup(func() { _ = e.Close() })

	var b engine.Batch
	random := rand.NewChaCha8([32]byte{})
	for i := range count {
		value := make([]byte, 1000)
		_, _ = random.Read(value)
		b.Put(fmt.Appendf(nil, "k%05d", i), value)
	}
	require.NoError(t, e.Commit(&b))
	require.NoError(t, e.Flush())
	return e
}

// TestHeldFilesOutliveTheirEngine also shows that holding changes nothing in the engine's
// directory.
func TestHeldFilesOutliveTheirEngine(t *testing.T) {
	e := openWithValues(t, 1000)
	want, err := e.Get([]byte("k00500"))
	require.NoError(t, err)
	before, err := os.ReadDir(e.name)
	require.NoError(t, err)

	held, err := e.HoldFiles()
	require.NoError(t, err)
	defer held.Close()
	after, err := os.ReadDir(e.name)
	require.NoError(t, err)
	require.Len(t, after, len(before))
	require.NoError(t, e.NeededFiles().Check(), "a restart needs none of the checkpoint's markers")
	require.Equal(t, Driver().FileFormat, e.FileFormat())
	require.FileExists(t, e.FindManifest())

	require.NoError(t, e.Close())
	require.NoError(t, os.RemoveAll(e.name))
	dir := t.TempDir()
	for name, content := range held.Others {
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), content, 0o600))
	}
	for name, table := range held.Tables {
		var content bytes.Buffer
		require.NoError(t, VerifyTable(t.Context(), table.File, table.Size, &content))
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), content.Bytes(), 0o600))
	}

	copied, err := Open(dir, Options{})
	require.NoError(t, err)
	defer copied.Close()
	got, err := copied.Get([]byte("k00500"))
	require.NoError(t, err)
	require.Equal(t, want, got)
	require.NotEqual(t, held.Origin, copied.origin)
}

func TestHoldFilesFindsADamagedManifest(t *testing.T) {
	e := openWithValues(t, 10)
	f, err := os.OpenFile(e.FindManifest(), os.O_WRONLY, 0)
	require.NoError(t, err)
	_, err = f.WriteAt([]byte("damage"), 10)
	require.NoError(t, err)
	require.NoError(t, f.Close())

	_, err = e.HoldFiles()
	require.ErrorIs(t, err, engine.ErrCorrupt)
}

// failingReader fails each read with an error.
type failingReader struct{ err error }

func (r failingReader) ReadAt([]byte, int64) (int, error) { return 0, r.err }

func TestVerifyTable(t *testing.T) {
	table := openWithValues(t, 600).ListTables()[0]
	sound, err := os.ReadFile(table.Path)
	require.NoError(t, err)
	require.Len(t, sound, int(table.Size))
	verify := func(content []byte) error {
		return VerifyTable(t.Context(), bytes.NewReader(content), table.Size, io.Discard)
	}

	t.Run("a flipped bit", func(t *testing.T) {
		// The footer has padding, but all of its bytes are below its checksum or are its magic.
		random := rand.New(rand.NewPCG(1, 1))
		for at := len(sound) - 1; at >= 0; at -= 1 + random.IntN(1+(len(sound)-at)/20) {
			bit := byte(1) << random.IntN(8)
			sound[at] ^= bit
			require.ErrorIs(t, verify(sound), engine.ErrCorrupt, "at offset %d of %d", at, len(sound))
			sound[at] ^= bit
		}
		require.NoError(t, verify(sound))
	})

	t.Run("a cut", func(t *testing.T) {
		for _, size := range []int{0, len(sound) / 2, len(sound) - 1} {
			require.ErrorIs(t, verify(sound[:size]), engine.ErrCorrupt)
		}
	})

	t.Run("a refused read is no proof", func(t *testing.T) {
		for _, refusal := range []error{syscall.EIO, os.ErrClosed} {
			err := VerifyTable(t.Context(), failingReader{refusal}, table.Size, io.Discard)
			require.ErrorIs(t, err, refusal)
			require.NotErrorIs(t, err, engine.ErrCorrupt)
		}
	})
}
