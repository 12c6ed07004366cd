package enginetest

import (
	"crypto/sha256"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap/zaptest"

	"github.com/dolmen-io/dolmen/internal/engine"
)

// RunDriver tests a Driver on files of the operating system.
func RunDriver(t *testing.T, d engine.Driver) {
	require.NoError(t, engine.Descriptions{d.Description}.CheckAvailable(d.Name))
	require.NotEmpty(t, d.Storage)
	t.Run("Locked", func(t *testing.T) { testLocked(t, d) })
	t.Run("Unusable", func(t *testing.T) { testUnusable(t, d) })
	t.Run("ReadOnly", func(t *testing.T) { testReadOnly(t, d) })
	if d.AwaitsLog {
		t.Run("AwaitsLog", func(t *testing.T) { testAwaitsLog(t, d) })
	}
	t.Run("ReadOnlyFindsNothing", func(t *testing.T) {
		ReadOnlyFindsNothing(t, func(dir string) error {
			_, err := d.OpenReadOnly(dir, engine.Options{})
			return err
		})
	})
}

func openDriver(t *testing.T, d engine.Driver, dir string) engine.Engine {
	t.Helper()
	e, err := d.Open(dir, engine.Options{Logger: zaptest.NewLogger(t), BlockCache: 1 << 20, MemTables: 3 << 20})
	require.NoError(t, err)
	return e
}

func requireValue(t *testing.T, get func([]byte) ([]byte, error), want string) {
	t.Helper()
	v, err := get([]byte("a"))
	require.NoError(t, err)
	require.Equal(t, want, string(v))
}

// testLocked opens a new directory twice. The second open must fail.
func testLocked(t *testing.T, d engine.Driver) {
	dir := filepath.Join(t.TempDir(), "some", "where")
	e := openDriver(t, d, dir)
	_, err := d.Open(dir, engine.Options{})
	require.ErrorContains(t, err, "in use by another process")
	require.ErrorContains(t, err, dir)
	Put(t, e, "a", "1")
	require.NoError(t, e.Close())
	e = openDriver(t, d, dir)
	requireValue(t, e.Get, "1")
	require.NoError(t, e.Close())
}

// testAwaitsLog checks that an engine makes nothing durable while its log is behind, even if it
// flushes by itself, and that it serves calls meanwhile.
func testAwaitsLog(t *testing.T, d engine.Driver) {
	waiting, logged := make(chan struct{}), make(chan struct{})
	announce := sync.OnceFunc(func() { close(waiting) })
	e, err := d.Open(t.TempDir(), engine.Options{MemTables: 3 << 20, AwaitLog: func() error {
		announce()
		<-logged
		return nil
	}})
	require.NoError(t, err)

	// The second value is larger than a memtable.
	Put(t, e, "a", "1")
	Put(t, e, "b", strings.Repeat("v", 1<<20))
	flushed := make(chan error, 1)
	go func() { flushed <- e.Flush() }()
	select {
	case <-waiting:
	case err := <-flushed:
		require.FailNow(t, "the flush has not waited for the log", "%v", err)
	}

	_, err = e.GetDurable([]byte("a"))
	require.ErrorIs(t, err, engine.ErrNotFound)
	Put(t, e, "c", "1")
	requireValue(t, e.Get, "1")
	require.Positive(t, e.Stats().MemoryBytes)

	close(logged)
	require.NoError(t, <-flushed)
	requireValue(t, e.GetDurable, "1")
	require.NoError(t, e.Close())
}

// testUnusable opens a file, and a directory below it.
func testUnusable(t *testing.T, d engine.Driver) {
	file := filepath.Join(t.TempDir(), "file")
	require.NoError(t, os.WriteFile(file, nil, 0o600))
	for _, dir := range []string{file, filepath.Join(file, "engine")} {
		_, err := d.Open(dir, engine.Options{})
		require.ErrorIs(t, err, syscall.ENOTDIR)
		require.ErrorContains(t, err, file)
		require.NotContains(t, err.Error(), "in use by another process")
		_, err = d.OpenReadOnly(dir, engine.Options{})
		require.ErrorContains(t, err, file)
	}
}

// testReadOnly checks that an engine that is open for reading has all data, changes no file and
// refuses writes.
func testReadOnly(t *testing.T, d engine.Driver) {
	dir := filepath.Join(t.TempDir(), "engine")
	e := openDriver(t, d, dir)
	Put(t, e, "a", "1")
	require.NoError(t, e.Flush())
	Put(t, e, "a", "2")
	require.NoError(t, e.Close())
	require.NoError(t, os.Remove(filepath.Join(dir, "LOCK")), "it must not be made again")
	before := DirectoryState(t, dir)

	e, err := d.OpenReadOnly(dir, engine.Options{})
	require.NoError(t, err)
	requireValue(t, e.Get, "2")
	requireValue(t, e.GetDurable, "2")
	require.Positive(t, e.Stats().DiskBytes)
	var b engine.Batch
	b.Put([]byte("b"), nil)
	require.ErrorIs(t, e.Commit(&b), engine.ErrReadOnly)
	require.ErrorIs(t, e.Flush(), engine.ErrReadOnly)
	if c, ok := e.(engine.Compactor); ok {
		require.ErrorIs(t, c.Compact(), engine.ErrReadOnly)
	}
	v, verifies := e.(interface{ Verify() error })
	if verifies {
		require.NoError(t, v.Verify())
	}
	require.NoError(t, e.Close())
	if verifies {
		require.ErrorIs(t, v.Verify(), engine.ErrClosed)
	}
	require.Equal(t, before, DirectoryState(t, dir))
}

// Put commits one key.
func Put(t *testing.T, e engine.Engine, key, value string) {
	t.Helper()
	var b engine.Batch
	b.Put([]byte(key), []byte(value))
	require.NoError(t, e.Commit(&b))
}

// FlipBit changes a bit of the byte at an offset of a file.
func FlipBit(t *testing.T, file string, offset int) {
	t.Helper()
	b, err := os.ReadFile(file)
	require.NoError(t, err)
	b[offset] ^= 0x10
	require.NoError(t, os.WriteFile(file, b, 0o600))
}

// DirectoryState returns the names, times and contents of all files below a directory.
func DirectoryState(t *testing.T, dir string) map[string]any {
	t.Helper()
	all := map[string]any{}
	require.NoError(t, filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		require.NoError(t, err)
		info, err := entry.Info()
		require.NoError(t, err)
		all[path+" changed"] = info.ModTime()
		if !entry.IsDir() {
			content, err := os.ReadFile(path)
			require.NoError(t, err)
			all[path] = sha256.Sum256(content)
		}
		return nil
	}))
	return all
}

// CopyListed copies the files that a directory had when it was listed, like a program that copies
// the directory while it is in use. It returns the path of the copy.
func CopyListed(t *testing.T, dir string, listed []os.DirEntry) string {
	t.Helper()
	copied := filepath.Join(t.TempDir(), "engine")
	require.NoError(t, os.Mkdir(copied, 0o700))
	for _, file := range listed {
		content, err := os.ReadFile(filepath.Join(dir, file.Name()))
		require.NoError(t, err)
		require.NoError(t, os.WriteFile(filepath.Join(copied, file.Name()), content, 0o600))
	}
	return copied
}

// CheckRetainedBytes checks that the stats of an engine that retains files account for all files in
// its directory. Engines remove files in the background, so it waits for that.
func CheckRetainedBytes(t *testing.T, e engine.Engine, dir string) {
	t.Helper()
	require.Eventually(t, func() bool {
		listed, err := os.ReadDir(dir)
		require.NoError(t, err)
		total := int64(0)
		for _, file := range listed {
			info, err := file.Info()
			require.NoError(t, err)
			total += info.Size()
		}
		s := e.Stats()
		return s.RetainedBytes > 0 && s.DiskBytes+s.RetainedBytes == total
	}, time.Minute, 10*time.Millisecond)
}

// ReadOnlyFindsNothing checks that opening an engine for reading fails with fs.ErrNotExist where
// there is no engine, and creates nothing.
func ReadOnlyFindsNothing(t *testing.T, open func(dir string) error) {
	t.Helper()
	require.ErrorIs(t, open(filepath.Join(t.TempDir(), "absent")), fs.ErrNotExist)
	empty := t.TempDir()
	err := open(empty)
	require.ErrorIs(t, err, fs.ErrNotExist)
	require.NotErrorIs(t, err, engine.ErrCorrupt)
	require.Len(t, DirectoryState(t, empty), 1)
}

// CloseDuringScan checks that Close waits for a running scan, and that calls made within the scan
// are refused meanwhile. The engine must be empty. It is closed while the snapshot of the scan is
// open, which Close reports as an error.
func CloseDuringScan(t *testing.T, e engine.Engine) {
	t.Helper()
	Put(t, e, "a", "1")
	Put(t, e, "b", "2")
	s, err := e.Snapshot()
	require.NoError(t, err)
	closed := make(chan error, 1)
	n := 0
	require.NoError(t, s.Scan(nil, nil, false, func(_, _ []byte) bool {
		if n++; n == 1 {
			go func() { closed <- e.Close() }()
			for {
				if _, err := e.Get([]byte("a")); err != nil {
					require.ErrorIs(t, err, engine.ErrClosed)
					break
				}
			}
		}
		return true
	}))
	require.Equal(t, 2, n)
	require.ErrorContains(t, <-closed, "leaked snapshots")
}
