package datadir

import (
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/files"
)

// failingRemove is a file system that cannot remove single files.
type failingRemove struct{ files.System }

// Remove implements files.System.
func (failingRemove) Remove(string) error { return syscall.EIO }

// A restore that cannot remove its log keeps its note, and so does the next one. A later restore
// can then remove the log.
func TestRestoreKeepsItsNote(t *testing.T) {
	t.Parallel()
	o := Options{Files: failingRemove{files.OS()}, DataDir: t.TempDir(), WALDir: t.TempDir()}
	begin := func() *restore {
		r, err := newRestore(o, RestoreOptions{})
		require.NoError(t, err)
		return r
	}
	const failed = true

	r := begin()
	require.NoError(t, r.prepareTarget())
	require.NoError(t, files.WriteJSON(files.OS(), filepath.Join(o.WALDir, idFile), logID{ID: r.note.ID}))
	require.ErrorIs(t, r.finish(failed), syscall.EIO)
	require.ErrorIs(t, begin().prepareTarget(), syscall.EIO)

	o.Files = files.OS()
	require.NoError(t, CheckRestoreTarget(o))
	r = begin()
	require.NoError(t, r.prepareTarget())
	require.NoError(t, r.finish(failed))
	require.NoDirExists(t, r.buildDir())
}
