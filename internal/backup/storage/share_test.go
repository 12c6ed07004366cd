package storage

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/base/files"
)

// TestUnmountedShare: a mount point is no empty archive. The target is reached through a link.
func TestUnmountedShare(t *testing.T) {
	at, link := resolveLinks(t.TempDir()), filepath.Join(t.TempDir(), "link")
	require.NoError(t, os.Symlink(at, link))
	for _, tt := range []struct{ file, text, command string }{
		{"etc/fstab", "nas:/backups " + at + " nfs nofail", "`mount " + at + "`"},
		{`etc/systemd/system/a\x2db.mount`, "Where=" + at, "`systemctl start 'a\\x2db.mount'`"},
	} {
		d := &directory{fsys: files.OS(), root: filepath.Join(link, "prod"), machine: fstest.MapFS{
			"proc/self/mountinfo": {Data: []byte("20 1 8:1 / / rw - ext4 /dev/sda1 rw")},
			tt.file:               {Data: []byte(tt.text)},
		}}
		require.ErrorContains(t, d.makeRoot(), tt.command)
		require.NoDirExists(t, d.root)
		_, err := archive.HasLine(t.Context(), d)
		require.ErrorContains(t, err, tt.command)

		require.NoError(t, os.Mkdir(d.root, 0o700))
		_, err = archive.HasLine(t.Context(), d)
		require.ErrorIs(t, err, archive.ErrUnavailable)
		require.ErrorContains(t, err, tt.command)

		// An archive that is in the mount point already stays in use.
		names := nameSegments(1)
		require.NoError(t, d.Create(t.Context(), names[0], strings.NewReader("")))
		require.NoError(t, d.makeRoot())
		require.Equal(t, names, list(t, d, "lines/", ""))
		require.Empty(t, list(t, d, "lines/", names[0]))
		require.Empty(t, list(t, d, "lines/other/", ""))
		require.NoError(t, os.RemoveAll(d.root))
	}
}

func TestIsOnFileSystemOf(t *testing.T) {
	data, dir := t.TempDir(), t.TempDir()
	for address, want := range map[string]bool{
		"file://" + dir: true, dir + "/dolmen/prod": true, "/dev/prod": false, "s3://bucket": false,
	} {
		require.Equal(t, want, IsOnFileSystemOf(address, data), address)
	}
}
