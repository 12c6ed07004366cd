package offline

import (
	"bytes"
	"crypto/sha256"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/bbolt"

	"github.com/dolmen-io/dolmen/internal/etcdfile"
	"github.com/dolmen-io/dolmen/internal/testkit/commandtest"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// The import finds the same point as a separate scan, and no such scan precedes it.
func TestImportFindsPoint(t *testing.T) {
	file := snapshotFile(t)
	id := printedID(t, restoreWith(t, command.StatusFailed, nil, file, "--as-member", "--at=latest"))

	c := commandtest.New(t, "dolmen", "snapshot", "restore", file, "--at="+id)
	c.Terminal = true
	require.Equal(t, command.Outcome{}, run(c), c.Errs.String())
	require.Contains(t, c.Out.String(), "Point ID: "+id+"\n")
	require.Contains(t, c.Errs.String(), "checking")
	require.NotRegexp(t, `records.*%`, c.Errs.String(), "that is the progress of a scan")
}

// Most of these faults show only when the revisions are in the engine already.
func TestRefusedFileLeavesNothing(t *testing.T) {
	sound, err := os.ReadFile(snapshotFile(t))
	require.NoError(t, err)
	pages := sound[:len(sound)-sha256.Size]
	withChecksum := func(pages []byte) []byte {
		sum := sha256.Sum256(pages)
		return append(pages, sum[:]...)
	}
	replace := func(content []byte, old, damaged string) []byte {
		require.Contains(t, string(content), old)
		return bytes.ReplaceAll(content, []byte(old), []byte(damaged))
	}

	const lease, otherLease = "\x08\x07\x10\x3c", "\x08\x09\x10\x3c" // the ID, and a TTL of 60
	leasePage := bytes.Index(pages, []byte(lease)) / 4096 * 4096
	badPage := bytes.Clone(pages)
	badPage[leasePage]++

	for name, test := range map[string]struct {
		content    []byte
		flag, text string
	}{
		"checksum":    {replace(sound, lease, otherLease), "--at=latest", "its checksum says"},
		"record":      {withChecksum(replace(pages, lease, otherLease)), "--at=latest", `bucket "lease"`},
		"page":        {badPage, "--skip-hash-check", "it says that it is page"},
		"other point": {sound, "--at=file-00000000.4.1000", "is the ID of other data"},
	} {
		t.Run(name, func(t *testing.T) {
			file, parent := filepath.Join(t.TempDir(), "backup.db"), t.TempDir()
			require.NoError(t, os.WriteFile(file, test.content, 0o600))

			c := call(t, command.StatusFailed, "snapshot", "restore", file, test.flag,
				"--data-dir="+parent+"/new/data", "--wal-dir="+parent+"/wal")
			require.Contains(t, c.Errs.String(), test.text)
			left, err := os.ReadDir(parent)
			require.NoError(t, err)
			require.Empty(t, left)
		})
	}
}

// A restore does not wait for the member that has its file open.
func TestRestoreRefusesFileInUse(t *testing.T) {
	file := snapshotFile(t)
	db, err := bbolt.Open(file, 0o600, nil)
	require.NoError(t, err)
	defer db.Close()

	c := restoreWith(t, command.StatusFailed, nil, file, "--skip-hash-check")
	require.Contains(t, c.Errs.String(), etcdfile.ErrLocked.Error())
	require.NoDirExists(t, "data")
}
