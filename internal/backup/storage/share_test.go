package storage

import (
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"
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
		_, err := archive.HasTimeline(t.Context(), d)
		require.ErrorContains(t, err, tt.command)

		require.NoError(t, os.Mkdir(d.root, 0o700))
		_, err = archive.HasTimeline(t.Context(), d)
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

// squashingSystem refuses to list directories, as an NFS server does for root.
type squashingSystem struct{ files.System }

func (squashingSystem) ReadDir(name string) ([]fs.DirEntry, error) {
	return nil, &fs.PathError{Op: "open", Path: name, Err: syscall.EACCES}
}

// TestShareRefusesRoot: the error names the owner of the archive, and how root becomes that user.
func TestShareRefusesRoot(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Skip("only root can give a directory to another user")
	}
	for name, tt := range map[string]struct {
		uid            int
		owner, command string
	}{
		"with a name":    {1, "daemon", "`runuser -u daemon --`"},
		"without a name": {4000000, "user 4000000", "`setpriv --reuid=4000000 --regid=7 --clear-groups`"},
	} {
		t.Run(name, func(t *testing.T) {
			d := &directory{fsys: squashingSystem{files.OS()}, root: t.TempDir()}
			require.NoError(t, os.Chown(d.root, tt.uid, 7))

			_, err := archive.HasTimeline(t.Context(), d)
			require.ErrorIs(t, err, archive.ErrForbidden)
			require.ErrorContains(t, err, d.root+" belongs to "+tt.owner)
			require.ErrorContains(t, err, tt.command)
		})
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

// staleSystem is a share on which one path cannot be examined or created.
type staleSystem struct {
	files.System
	path string
}

func (s staleSystem) Stat(name string) (fs.FileInfo, error) {
	if name == s.path {
		return nil, syscall.ESTALE
	}
	return s.System.Stat(name)
}

func (s staleSystem) Mkdir(name string, perm fs.FileMode) error {
	if name == s.path {
		return syscall.ESTALE
	}
	return s.System.Mkdir(name, perm)
}

// TestFailedLookIsNoObject: after ErrExists, the backup would go on without the object.
func TestFailedLookIsNoObject(t *testing.T) {
	root := t.TempDir()
	d := &directory{fsys: staleSystem{files.OS(), filepath.Join(root, "a")}, root: root, machine: fstest.MapFS{}}
	err := d.Create(t.Context(), "a", strings.NewReader("content"))
	require.ErrorIs(t, err, archive.ErrUnavailable)
	require.NotErrorIs(t, err, archive.ErrExists)

	d.root = filepath.Join(root, "a")
	require.ErrorIs(t, d.makeRoot(), syscall.ESTALE)
}
