package files_test

import (
	"errors"
	"io"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/base/files"
)

func TestWriteAtomic(t *testing.T) {
	fsys, path := files.OS(), filepath.Join(t.TempDir(), "file")
	text := func(s string) func(io.Writer) error {
		return func(w io.Writer) error {
			_, err := io.WriteString(w, s)
			return err
		}
	}
	require.NoError(t, files.WriteAtomic(fsys, path, text("first"), nil))
	refused := errors.New("refused")
	require.ErrorIs(t, files.WriteAtomic(fsys, path, text("second"), func() error { return refused }), refused)
	require.ErrorIs(t, files.WriteAtomic(fsys, path, func(io.Writer) error { return refused }, nil), refused)
	b, err := files.ReadFile(fsys, path)
	require.NoError(t, err)
	require.Equal(t, "first", string(b))
	entries, err := fsys.ReadDir(filepath.Dir(path))
	require.NoError(t, err)
	require.Len(t, entries, 1, "nothing is left of what was refused")
}

func TestMkdirAllDurably(t *testing.T) {
	dir := t.TempDir()
	path := filepath.Join(dir, "a", "b")
	require.NoError(t, files.MkdirAllDurably(files.OS(), path))
	require.NoError(t, files.MkdirAllDurably(files.OS(), path), "it is there")
	require.DirExists(t, path)
	require.NoError(t, os.WriteFile(filepath.Join(path, "file"), nil, 0o600))
	require.ErrorContains(t, files.MkdirAllDurably(files.OS(), filepath.Join(path, "file")),
		filepath.Join(path, "file"))
	require.Error(t, files.MkdirAllDurably(files.OS(), filepath.Join(path, "file", "c")))
}

func TestLock(t *testing.T) {
	fsys, path := files.OS(), filepath.Join(t.TempDir(), "LOCK")
	held, err := fsys.Lock(path, os.O_WRONLY|os.O_CREATE, files.FileMode)
	require.NoError(t, err)
	_, err = fsys.Lock(path, os.O_WRONLY|os.O_CREATE, files.FileMode)
	require.ErrorIs(t, err, files.ErrLocked)
	require.NoError(t, held.Close())
	again, err := fsys.Lock(path, os.O_WRONLY|os.O_CREATE, files.FileMode)
	require.NoError(t, err)
	require.NoError(t, again.Close())
}

func TestPreallocate(t *testing.T) {
	fsys, path := files.OS(), filepath.Join(t.TempDir(), "file")
	require.False(t, files.Exists(fsys, path))
	f, err := fsys.OpenFile(path, os.O_RDWR|os.O_CREATE, files.FileMode)
	require.NoError(t, err)
	require.NoError(t, f.Preallocate(8192))
	_, err = f.WriteAt([]byte("x"), 8191)
	require.NoError(t, err)
	require.NoError(t, f.SyncData())
	info, err := f.Stat()
	require.NoError(t, err)
	require.EqualValues(t, 8192, info.Size())
	require.NoError(t, f.Close())
	require.True(t, files.Exists(fsys, path))
	size, free, err := fsys.Space(path)
	require.NoError(t, err)
	require.Positive(t, free)
	require.GreaterOrEqual(t, size, free)
}

// rootOnly is a file system of which only the root cannot be synced, as the one that a volume is
// mounted on.
type rootOnly struct {
	files.System
	root string
}

func (o rootOnly) SyncDir(name string) error {
	if name == o.root {
		return &os.PathError{Op: "sync", Path: name, Err: syscall.EINVAL}
	}
	return o.System.SyncDir(name)
}

func TestMkdirAllDurablyWithoutDirSync(t *testing.T) {
	root := t.TempDir()
	volume := filepath.Join(root, "volume")
	require.NoError(t, os.Mkdir(volume, 0o700))
	fsys := rootOnly{files.OS(), root}
	require.NoError(t, files.MkdirAllDurably(fsys, volume))
	require.NoError(t, files.MkdirAllDurably(fsys, filepath.Join(volume, "member", "wal")))
	require.DirExists(t, filepath.Join(volume, "member", "wal"))
}

// TestUnnamedPendingFile: nothing lists a file that is being written.
func TestUnnamedPendingFile(t *testing.T) {
	fsys, dir := files.OS(), t.TempDir()
	names := func() (names []string) {
		entries, err := fsys.ReadDir(dir)
		require.NoError(t, err)
		for _, e := range entries {
			names = append(names, e.Name())
		}
		return names
	}
	path := filepath.Join(dir, "file")
	for _, text := range []string{"first", "second"} {
		d, err := files.NewPendingFile(fsys, path+".tmp")
		require.NoError(t, err)
		_, err = io.WriteString(d, text)
		require.NoError(t, err)
		if text == "first" {
			require.Empty(t, names())
			require.NoError(t, d.Publish(path))
		} else {
			require.Equal(t, []string{"file"}, names())
			require.NoError(t, d.Replace(path))
		}
		require.NoError(t, d.Close())
		b, err := files.ReadFile(fsys, path)
		require.NoError(t, err)
		require.Equal(t, text, string(b))
		require.Equal(t, []string{"file"}, names())
	}
	d, err := files.NewPendingFile(fsys, path+".tmp")
	require.NoError(t, err)
	require.Error(t, d.Publish(path), "the name is taken")
	require.NoError(t, d.Discard())
	require.Equal(t, []string{"file"}, names())
}

// TestNamedPendingFile: on other file systems a draft has its temporary name.
func TestNamedPendingFile(t *testing.T) {
	dir := t.TempDir()
	fsys, path := rootOnly{files.OS(), dir}, filepath.Join(dir, "file")
	for range 2 { // the second replaces what the first has left
		d, err := files.NewPendingFile(fsys, path+".tmp")
		require.NoError(t, err)
		require.FileExists(t, path+".tmp")
		require.NoError(t, d.Close())
	}
	d, err := files.NewPendingFile(fsys, path+".tmp")
	require.NoError(t, err)
	require.NoError(t, d.Publish(path))
	require.NoError(t, d.Close())
	d, err = files.NewPendingFile(fsys, path+".tmp")
	require.NoError(t, err)
	require.NoError(t, d.Discard())
	require.FileExists(t, path)
	require.NoFileExists(t, path+".tmp")
}

func TestWriteWithModTime(t *testing.T) {
	fsys, path := files.OS(), filepath.Join(t.TempDir(), "file")
	at := time.Date(2000, 1, 1, 0, 0, 0, 0, time.UTC)
	for _, content := range []string{"a", "b"} {
		require.NoError(t, files.WriteWithModTime(fsys, path, []byte(content), at))
		info, err := fsys.Stat(path)
		require.NoError(t, err)
		require.True(t, info.ModTime().Equal(at))
		got, err := files.ReadFile(fsys, path)
		require.NoError(t, err)
		require.Equal(t, content, string(got))
	}
}

// forgetful is a file system like Btrfs: what was synced before a file had a name does not survive
// a power cut.
type forgetful struct {
	files.System
	last *forgetfulFile
}

type forgetfulFile struct {
	files.File
	named, durable bool
}

func (f *forgetfulFile) Sync() error {
	f.durable = f.named
	return f.File.Sync()
}

func (s *forgetful) CreateUnnamed(temporary string) (files.File, error) {
	f, err := s.OpenFile(temporary+".unnamed", os.O_RDWR|os.O_CREATE, 0o600)
	s.last = &forgetfulFile{File: f}
	return s.last, err
}

func (s *forgetful) Link(_ files.File, name string) error {
	s.last.named = true
	return s.Rename(s.last.Name(), name)
}

func TestPendingFileIsSyncedWithItsName(t *testing.T) {
	fsys, path := &forgetful{System: files.OS()}, filepath.Join(t.TempDir(), "file")
	for _, publish := range []func(*files.PendingFile, string) error{
		(*files.PendingFile).Publish, (*files.PendingFile).Replace,
	} {
		d, err := files.NewPendingFile(fsys, path+".tmp")
		require.NoError(t, err)
		require.NoError(t, d.Sync())
		require.False(t, fsys.last.durable)
		require.NoError(t, publish(d, path))
		require.True(t, fsys.last.durable)
		require.NoError(t, d.Close())
	}
}

func TestJSON(t *testing.T) {
	path := filepath.Join(t.TempDir(), "file")
	none, err := files.ReadJSON[[]string](files.OS(), path)
	require.NoError(t, err)
	require.Nil(t, none)
	require.NoError(t, files.WriteJSON(files.OS(), path, []string{"a", "b"}))
	all, err := files.ReadJSON[[]string](files.OS(), path)
	require.NoError(t, err)
	require.Equal(t, []string{"a", "b"}, all)
	damaged, err := files.ReadJSON[struct{ Name string }](files.OS(), path)
	require.Error(t, err)
	require.Empty(t, damaged)
}
