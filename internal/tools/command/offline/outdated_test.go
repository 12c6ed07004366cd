package offline

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// TestOutdatedDatabase: commands warn of the database that a conversion has left, wherever it is.
func TestOutdatedDatabase(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "a.etcd")
	v := call(t, command.StatusOK, "snapshot", "restore", snapshotFile(t), "--data-dir", dir)
	require.NotContains(t, v.Errs.String(), "is outdated")
	require.NoError(t, ConvertToEtcd(t.Context(), &v.Process, DataDirFlags{data: dir}, command.FormatSimple))
	d, err := datadir.Open(t.Context(), datadir.OfflineOptions(dir, "", config.EngineMemory))
	require.NoError(t, err)
	require.NoError(t, d.Close())

	aside, moved := filepath.Join(dir, "member", "snap.etcd"), filepath.Join(t.TempDir(), "backup.db")
	require.NoError(t, os.Rename(filepath.Join(aside, "db"), moved))
	for _, args := range []string{
		"status", "verify --skip-hash-check", "restore --skip-hash-check", "restore --skip-hash-check --at=latest",
	} {
		v := call(t, command.StatusOK, append(strings.Fields("snapshot "+args), moved)...)
		require.Equal(t, 1, strings.Count(v.Errs.String(), "Warning: "+moved+" is outdated"), args)
	}
	require.FileExists(t, filepath.Join(aside, "db-is-OUTDATED-do-not-restore.txt"))
}
