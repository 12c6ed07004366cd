package files

import (
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
)

// failingStat is a file system on which no file can be looked at.
type failingStat struct{ System }

func (failingStat) Stat(string) (fs.FileInfo, error) { return nil, syscall.EIO }

func TestAnchor(t *testing.T) {
	path := filepath.Join(t.TempDir(), "file")
	require.NoError(t, NewAnchor(OS(), path).Check(OS()), "there never was a file")
	require.NoError(t, os.WriteFile(path, nil, FileMode))
	anchor := NewAnchor(OS(), path)
	require.NoError(t, anchor.Check(OS()))

	require.NoError(t, os.Rename(path, path+".moved"))
	require.ErrorIs(t, anchor.Check(OS()), ErrGone)
	require.NoError(t, anchor.Check(failingStat{OS()}), "an error is no absence")

	require.NoError(t, os.WriteFile(path, nil, FileMode))
	require.ErrorIs(t, anchor.Check(OS()), ErrGone, "another file has the name")

	require.NoError(t, os.Rename(path+".moved", path))
	require.NoError(t, anchor.Check(OS()))
}
