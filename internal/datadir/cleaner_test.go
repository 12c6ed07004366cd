package datadir

import (
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// openBelow opens a new data directory and a separate log below root.
func openBelow(t *testing.T, root string) (closeAll func()) {
	o := testOptions(t, config.EngineMemory)
	o.DataDir, o.WALDir = filepath.Join(root, "data"), filepath.Join(root, "log")
	d, err := Open(t.Context(), o)
	require.NoError(t, err)
	log, err := d.CreateLog(wal.Metadata{NodeID: 1, ClusterID: 2})
	require.NoError(t, err)
	return func() {
		require.NoError(t, log.Close())
		require.NoError(t, d.Close())
	}
}

// lockExclusively takes the lock that a cleaner takes, and keeps it until the test ends.
func lockExclusively(t *testing.T, dir string) error {
	f, err := os.Open(dir)
	require.NoError(t, err)
	t.Cleanup(func() { f.Close() })
	return syscall.Flock(int(f.Fd()), syscall.LOCK_EX|syscall.LOCK_NB)
}

func TestCleanerLocks(t *testing.T) {
	t.Run("held while the directory is open", func(t *testing.T) {
		root := t.TempDir()
		defer openBelow(t, root)()
		for _, dir := range []string{"data", "data/member", "log"} {
			require.ErrorIs(t, lockExclusively(t, filepath.Join(root, dir)), syscall.EWOULDBLOCK, dir)
		}
	})

	t.Run("a cleaner does not hold up a start", func(t *testing.T) {
		root := t.TempDir()
		for _, dir := range []string{"data", "log"} {
			require.NoError(t, os.Mkdir(filepath.Join(root, dir), 0o700))
			require.NoError(t, lockExclusively(t, filepath.Join(root, dir)))
		}
		openBelow(t, root)()
	})
}

// TestTmpfiles has the real systemd-tmpfiles clean a directory of the test, with the age 0.
func TestTmpfiles(t *testing.T) {
	program, err := exec.LookPath("systemd-tmpfiles")
	if err != nil {
		t.Skip("systemd-tmpfiles is not installed")
	}
	root, rules := t.TempDir(), filepath.Join(t.TempDir(), "rules.conf")
	require.NoError(t, os.WriteFile(rules, []byte("d "+root+" - - - 0\n"), 0o600))
	clean := func() {
		output, err := exec.CommandContext(t.Context(), program, "--clean", rules).CombinedOutput()
		require.NoError(t, err, "%s", output)
	}

	closeAll := openBelow(t, root)
	format, id := filepath.Join(root, "data", "member", formatFile), filepath.Join(root, "log", idFile)
	unused := filepath.Join(root, "unused")
	require.NoError(t, os.WriteFile(unused, nil, 0o600))
	clean()
	require.FileExists(t, format)
	require.FileExists(t, id)
	_, err = os.Stat(unused)
	require.ErrorIs(t, err, fs.ErrNotExist, "the cleaner has run")

	// Close releases the locks.
	closeAll()
	clean()
	require.NoFileExists(t, format)
	require.NoFileExists(t, id)
}
