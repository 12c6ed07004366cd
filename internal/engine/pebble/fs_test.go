package pebble

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/engine"
)

// TestFilesArePrivate: no other user can read a copy of the files, whatever the umask.
func TestFilesArePrivate(t *testing.T) {
	defer syscall.Umask(syscall.Umask(0o022))
	dir := t.TempDir()
	e, err := Open(dir, Options{})
	require.NoError(t, err)
	var b engine.Batch
	b.Put([]byte("k"), []byte("v"))
	require.NoError(t, e.Commit(&b))
	require.NoError(t, e.Flush())
	require.NoError(t, e.Close())
	all, err := os.ReadDir(dir)
	require.NoError(t, err)
	tables := 0
	for _, f := range all {
		info, err := f.Info()
		require.NoError(t, err)
		if f.Name() != "LOCK" { // which is empty
			require.Zero(t, info.Mode().Perm()&0o077, f.Name())
		}
		if filepath.Ext(f.Name()) == ".sst" {
			tables++
		}
	}
	require.Equal(t, 1, tables)
}

var errFull = errors.New("no space")

// limitedFile accepts only so many bytes.
type limitedFile struct {
	vfs.File
	room, writes int
	closed       int
}

func (f *limitedFile) Write(p []byte) (int, error) {
	f.writes++
	if f.room -= len(p); f.room < 0 {
		return 0, errFull
	}
	return f.File.Write(p)
}

func (f *limitedFile) Close() error {
	f.closed++
	return f.File.Close()
}

func createLimited(t *testing.T, fs vfs.FS, room int) *limitedFile {
	t.Helper()
	f, err := fs.Create("000001.sst", vfs.WriteCategoryUnspecified)
	if err != nil {
		t.Fatal(err)
	}
	return &limitedFile{File: f, room: room}
}

// TestTableFile writes a table in blocks, and expects all of them in the file after few writes.
func TestTableFile(t *testing.T) {
	fs := vfs.NewMem()
	disk := createLimited(t, fs, 1<<20)
	f := vfs.NewSyncingFile(newTableFile(disk), vfs.SyncingFileOptions{BytesPerSync: 1 << 10})
	var want []byte
	for i := range 100 {
		block := bytes.Repeat([]byte{byte(i)}, 4<<10+i)
		want = append(want, block...)
		if n, err := f.Write(bytes.Clone(block)); n != len(block) || err != nil {
			t.Fatalf("wrote %d bytes of %d: %v", n, len(block), err)
		}
	}
	if err := errors.Join(f.Sync(), f.Close()); err != nil {
		t.Fatal(err)
	}
	if got, err := readFile(fs, "000001.sst"); err != nil || !bytes.Equal(got, want) {
		t.Errorf("the file has %d bytes instead of %d, or others: %v", len(got), len(want), err)
	}
	if most := len(want)/tableWriteBytes + 1; disk.writes > most {
		t.Errorf("%d writes, want at most %d", disk.writes, most)
	}
}

// TestTableFileFails fills the disk. The error must reach the caller at the latest when the table
// is synced, and the file must be closed once, whatever Pebble does with it afterwards.
func TestTableFileFails(t *testing.T) {
	for _, size := range []int{100, tableWriteBytes, 3 * tableWriteBytes} {
		disk := createLimited(t, vfs.NewMem(), size-1)
		f := vfs.NewSyncingFile(newTableFile(disk), vfs.SyncingFileOptions{})
		_, err := f.Write(make([]byte, size))
		if err == nil {
			err = f.Sync()
		}
		if !errors.Is(err, errFull) {
			t.Errorf("%d bytes: got the error %v, want %v", size, err, errFull)
		}
		if _, err := f.Write([]byte("more")); !errors.Is(err, errFull) {
			t.Errorf("%d bytes: a later write got the error %v, want %v", size, err, errFull)
		}
		_ = f.Close() // returns the same error
		if disk.closed != 1 {
			t.Errorf("%d bytes: the file was closed %d times, want once", size, disk.closed)
		}
	}
}

// A sync does not report the error of a step again, so the table must fail with it.
func TestTableFileIsPaced(t *testing.T) {
	disk := createLimited(t, vfs.NewMem(), 1<<30)
	f := newTableFile(disk)
	var steps []int64
	f.writeBack = func(size int64) error {
		if steps = append(steps, size); len(steps) == 3 {
			return syscall.EIO
		}
		return nil
	}

	_, err := f.Write(make([]byte, 10*operationBytes))
	require.ErrorIs(t, err, syscall.EIO)
	require.Equal(t, []int64{operationBytes, 2 * operationBytes, 3 * operationBytes}, steps)
	require.ErrorIs(t, f.Sync(), syscall.EIO)
	require.Equal(t, 1, disk.closed)
}
