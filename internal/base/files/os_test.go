package files_test

import (
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/files"
)

// named is a file system in which files need names.
type named struct{ files.System }

func TestWriteAtomicWithNames(t *testing.T) {
	fsys, path := named{files.OS()}, filepath.Join(t.TempDir(), "f")
	write := func(text string) func(io.Writer) error {
		return func(w io.Writer) error {
			_, err := io.WriteString(w, text)
			return err
		}
	}
	require.NoError(t, files.WriteAtomic(fsys, path, write("first"), nil))
	require.ErrorIs(t, files.WriteAtomic(fsys, path, write("second"), func() error { return io.ErrUnexpectedEOF }),
		io.ErrUnexpectedEOF)
	content, err := files.ReadFile(fsys, path)
	require.NoError(t, err)
	require.Equal(t, "first", string(content))
	require.NoFileExists(t, path+".tmp")
	_, err = files.ReadFile(fsys, path+"2")
	require.ErrorIs(t, err, os.ErrNotExist)
}

// TestTemporaryNameIsSymlink: the owner of a directory cannot make a command of root overwrite
// another file.
func TestTemporaryNameIsSymlink(t *testing.T) {
	fsys, path, other := named{files.OS()}, filepath.Join(t.TempDir(), "f"), filepath.Join(t.TempDir(), "other")
	require.NoError(t, os.WriteFile(other, []byte("kept"), files.FileMode))
	require.NoError(t, os.Symlink(other, path+".tmp"))

	_, pendingErr := files.NewPendingFile(fsys, path+".tmp")
	atomicErr := files.WriteJSON(fsys, path, 1)
	content, err := os.ReadFile(other)
	require.NoError(t, err)
	require.Equal(t, "kept", string(content))
	require.Error(t, pendingErr)
	require.Error(t, atomicErr)
}

func TestDirectories(t *testing.T) {
	fsys, dir := files.OS(), t.TempDir()
	deep := filepath.Join(dir, "a", "b")
	require.NoError(t, fsys.MkdirAll(deep, files.DirMode))
	require.NoError(t, files.RenameDurably(fsys, deep, filepath.Join(dir, "a", "c")))
	require.NoDirExists(t, deep)
	require.Error(t, files.RenameDurably(fsys, deep, deep+"2"))
	require.NoError(t, fsys.SyncVolume(dir))
	require.Error(t, fsys.SyncVolume(deep))
	require.NoError(t, fsys.RemoveAll(filepath.Join(dir, "a")))
	require.NoDirExists(t, filepath.Join(dir, "a"))
}

// TestFilesStayForCopies: what is removed is there for some minutes, and then goes.
func TestFilesStayForCopies(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		kept, emptied := filepath.Join(dir, "kept"), filepath.Join(dir, "emptied")
		for _, path := range []string{kept, emptied} {
			require.NoError(t, os.WriteFile(path, []byte("content"), 0o600))
		}
		for _, ordered := range []bool{false, true} {
			r := files.NewRetainer(files.Retention{Logger: zap.NewNop(), Remove: os.Remove, Ordered: ordered})
			defer r.Close()
			r.RemoveLater(kept, 7)
		}
		require.NoError(t, files.RemoveLater(emptied))
		require.Error(t, files.RemoveLater(emptied+"2"))
		time.Sleep(files.RetainFor - time.Second)
		require.FileExists(t, kept)
		require.FileExists(t, emptied)
		time.Sleep(2 * time.Hour)
		synctest.Wait()
		require.NoFileExists(t, kept)
		require.NoFileExists(t, emptied)
	})
}

// TestExplain: the error for a file that may not be used names its owner.
func TestExplain(t *testing.T) {
	path, of := "/", "root"
	if os.Getuid() == 0 {
		path, of = t.TempDir(), "user 4000000"
		require.NoError(t, os.Chown(path, 4000000, -1))
	}
	refused := &fs.PathError{Op: "open", Path: filepath.Join(path, "absent", "LOCK"), Err: syscall.EACCES}
	err := files.ExplainAccess(fmt.Errorf("lock: %w", refused))
	require.ErrorIs(t, err, fs.ErrPermission)
	require.Contains(t, err.Error(), "permission denied; "+path+" belongs to "+of+", and this process runs as ")
	require.Equal(t, err, files.ExplainAccess(fmt.Errorf("start: %w", err)).(interface{ Unwrap() error }).Unwrap(),
		"once")
	refused.Path = t.TempDir()
	require.Equal(t, refused, files.ExplainAccess(refused), "it is our own")
	require.Equal(t, os.ErrNotExist, files.ExplainAccess(os.ErrNotExist))
}

// TestInherit: what root creates belongs to the owner of the directory, with all that is below a
// new one. Another user's files and links stay as they are.
func TestInherit(t *testing.T) {
	const service = 4000000
	dir := t.TempDir()
	ownerOf := func(path string) int {
		info, err := os.Lstat(path)
		require.NoError(t, err)
		return int(info.Sys().(*syscall.Stat_t).Uid)
	}
	want := os.Geteuid()
	if want == 0 {
		want = service
		require.NoError(t, os.Chown(dir, service, service))
	}
	deep, file := filepath.Join(dir, "a", "b"), filepath.Join(dir, "a", "b", "file")
	require.NoError(t, files.MkdirAllOwned(deep, 0o700))
	require.NoError(t, os.WriteFile(file, nil, 0o600))
	files.InheritOwners(deep)
	for _, path := range []string{filepath.Dir(deep), deep, file} {
		require.Equal(t, want, ownerOf(path), path)
	}

	elsewhere := filepath.Join(t.TempDir(), "file")
	require.NoError(t, os.WriteFile(elsewhere, nil, 0o600))
	for name, link := range map[string]func(from, to string) error{"hard": os.Link, "symbolic": os.Symlink} {
		path := filepath.Join(dir, name)
		require.NoError(t, link(elsewhere, path))
		files.InheritOwner(path)
		require.Equal(t, os.Geteuid(), ownerOf(elsewhere), name)
	}
}
