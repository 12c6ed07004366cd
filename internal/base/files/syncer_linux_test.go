//go:build amd64 || arm64

package files

import (
	"bytes"
	"os"
	"path/filepath"
	"runtime"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

// newThreadSyncer returns a Syncer that has a thread, and skips the test if dir is on a file system
// without one.
func newThreadSyncer(t *testing.T, dir string) *Syncer {
	var volume unix.Statfs_t
	require.NoError(t, unix.Statfs(dir, &volume))
	if volume.Type != unix.EXT4_SUPER_MAGIC && volume.Type != unix.XFS_SUPER_MAGIC {
		t.Skip("the temporary directory is neither on ext4 nor on XFS")
	}

	s := NewSyncer(OS(), dir)
	t.Cleanup(s.Close)
	require.NotNil(t, s.thread)
	return &s
}

// inBothWays runs a test with a Syncer that has a thread, and with one that has none.
func inBothWays(t *testing.T, test func(t *testing.T, s *Syncer)) {
	t.Run("thread", func(t *testing.T) { test(t, newThreadSyncer(t, t.TempDir())) })
	t.Run("caller", func(t *testing.T) { test(t, &Syncer{}) })
}

func openForWriting(t *testing.T, path string) File {
	f, err := OS().OpenFile(path, os.O_RDWR, 0)
	require.NoError(t, err)
	t.Cleanup(func() { _ = f.Close() })
	return f
}

func createEmpty(t *testing.T) (path string) {
	path = filepath.Join(t.TempDir(), "log")
	require.NoError(t, os.WriteFile(path, nil, FileMode))
	return path
}

func TestSyncerWrites(t *testing.T) {
	inBothWays(t, func(t *testing.T, s *Syncer) {
		path := createEmpty(t)
		f := openForWriting(t, path)

		var want []byte
		for i, size := range []int{1, 0, 4095, 4096, 300 << 10, 7} {
			p := bytes.Repeat([]byte{byte('a' + i)}, size)
			r := s.WriteAndSync(f, p, int64(len(want)), Anchor{})
			require.NoError(t, r.WriteErr)
			require.NoError(t, r.SyncErr)
			require.Equal(t, size, r.Written)
			require.Positive(t, r.SyncTime)
			want = append(want, p...)

			runtime.GC() // does not wait for the thread
		}

		got, err := os.ReadFile(path)
		require.NoError(t, err)
		require.Equal(t, want, got)
	})
}

func TestSyncerFailures(t *testing.T) {
	inBothWays(t, func(t *testing.T, s *Syncer) {
		t.Run("full disk", func(t *testing.T) {
			r := s.WriteAndSync(openForWriting(t, "/dev/full"), []byte("data"), 0, Anchor{})
			require.ErrorIs(t, r.WriteErr, unix.ENOSPC)
			require.Zero(t, r.Written)
			require.NoError(t, r.SyncErr, "no sync follows a failed write")
		})

		t.Run("failed sync", func(t *testing.T) {
			r := s.WriteAndSync(openForWriting(t, os.DevNull), []byte("data"), 0, Anchor{})
			require.NoError(t, r.WriteErr)
			require.ErrorIs(t, r.SyncErr, unix.EINVAL)
		})

		t.Run("short write", func(t *testing.T) {
			const maxSize = 1 << 30
			var before unix.Rlimit
			require.NoError(t, unix.Getrlimit(unix.RLIMIT_FSIZE, &before))
			require.NoError(t, unix.Setrlimit(unix.RLIMIT_FSIZE, &unix.Rlimit{Cur: maxSize, Max: before.Max}))
			defer func() { require.NoError(t, unix.Setrlimit(unix.RLIMIT_FSIZE, &before)) }()

			r := s.WriteAndSync(openForWriting(t, createEmpty(t)), []byte("data"), maxSize-3, Anchor{})
			require.ErrorIs(t, r.WriteErr, unix.EFBIG)
		})

		t.Run("closed file", func(t *testing.T) {
			f := openForWriting(t, createEmpty(t))
			require.NoError(t, f.Close())
			require.Error(t, s.WriteAndSync(f, []byte("data"), 0, Anchor{}).WriteErr)
		})
	})
}

func TestSyncerLooksAtAnchor(t *testing.T) {
	path := createEmpty(t)
	s, f, anchor := newThreadSyncer(t, filepath.Dir(path)), openForWriting(t, path), NewAnchor(OS(), path)
	isAnchored := func(a Anchor) bool { return s.WriteAndSync(f, nil, 0, a).IsAnchored }

	require.True(t, isAnchored(anchor))
	require.False(t, isAnchored(Anchor{}))
	require.NoError(t, os.Remove(path))
	require.False(t, isAnchored(anchor), "deleted")
	require.NoError(t, os.WriteFile(path, nil, FileMode))
	require.False(t, isAnchored(anchor), "replaced")
}

func TestSyncerWithoutThread(t *testing.T) {
	t.Run("another file system", func(t *testing.T) {
		require.Nil(t, NewSyncer(OS(), "/proc").thread)
	})

	t.Run("refused by seccomp", func(t *testing.T) {
		dir := t.TempDir()
		var s Syncer
		require.NoError(t, withoutCall(unix.SYS_EVENTFD2, unix.EPERM, func() error {
			s = NewSyncer(OS(), dir)
			return nil
		}))
		require.Nil(t, s.thread)
	})

	t.Run("closed", func(t *testing.T) {
		s := newThreadSyncer(t, t.TempDir())
		s.Close()
		r := s.WriteAndSync(openForWriting(t, createEmpty(t)), []byte("data"), 0, Anchor{})
		require.Equal(t, 4, r.Written)
	})
}
