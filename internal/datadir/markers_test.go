package datadir

import (
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/config"
)

// failingDirSync is a file system that cannot sync directories.
type failingDirSync struct{ files.System }

// SyncDir implements files.System.
func (failingDirSync) SyncDir(string) error { return syscall.EIO }

// TestConversionKeepsItsMarker: FORMAT.back stays until the removal of Dolmen's files is durable.
// Afterwards, only the record of TLS is left, for a later return to Dolmen.
func TestConversionKeepsItsMarker(t *testing.T) {
	t.Parallel()
	o := testOptions(t, config.EnginePebble)
	d, err := Open(t.Context(), o)
	require.NoError(t, err)
	eng, err := d.OpenEngine(nil)
	require.NoError(t, err)
	require.NoError(t, eng.Close())
	require.NoError(t, d.Close())
	require.NoError(t, os.Rename(d.memberPath(formatFile), d.memberPath(convertedFile)))
	require.NoError(t, os.WriteFile(d.memberPath(foundingFile), []byte("{}"), 0o600))
	require.NoError(t, os.WriteFile(d.memberPath(NoSpaceFile), []byte("{}"), 0o600))
	require.NoError(t, TLSRecord{Clients: true}.Write(o.Files, d.memberDir))

	failing := o
	failing.Files = failingDirSync{o.Files}
	require.ErrorIs(t, newDirectory(failing).finishConversionToEtcd(), syscall.EIO)
	require.FileExists(t, d.memberPath(convertedFile))

	require.NoError(t, newDirectory(o).finishConversionToEtcd())
	require.NoFileExists(t, d.memberPath(convertedFile))
	require.NoFileExists(t, d.memberPath(foundingFile))
	require.NoFileExists(t, d.memberPath(NoSpaceFile))
	require.FileExists(t, d.memberPath(tlsFile))
}

// TestRestoreKeepsItsLogIdentity: the identity of an abandoned log stays until the removal of its
// segments is durable.
func TestRestoreKeepsItsLogIdentity(t *testing.T) {
	t.Parallel()
	note := restoreNote{WAL: t.TempDir(), ID: "0123456789abcdef"}
	identity := filepath.Join(note.WAL, idFile)
	require.NoError(t, files.WriteJSON(files.OS(), identity, logID{ID: note.ID}))

	r := &restore{Options: Options{Files: failingDirSync{files.OS()}}}
	require.ErrorIs(t, r.removeLog(note), syscall.EIO)
	require.FileExists(t, identity)

	r.Files = files.OS()
	require.NoError(t, r.removeLog(note))
	require.NoFileExists(t, identity)
}
