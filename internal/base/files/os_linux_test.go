package files

import (
	"errors"
	"os"
	"path/filepath"
	"runtime"
	"testing"
	"unsafe"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

// withoutCall runs f on a thread on which a system call fails with errno.
func withoutCall(number uint32, errno unix.Errno, f func() error) error {
	result := make(chan error)
	go func() {
		runtime.LockOSThread() // never unlocked, so the thread and its filter end with the goroutine

		filter := []unix.SockFilter{
			{Code: unix.BPF_LD | unix.BPF_W | unix.BPF_ABS}, // the number of the call
			{Code: unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K, K: number, Jf: 1},
			{Code: unix.BPF_RET | unix.BPF_K, K: unix.SECCOMP_RET_ERRNO | uint32(errno)},
			{Code: unix.BPF_RET | unix.BPF_K, K: unix.SECCOMP_RET_ALLOW},
		}
		program := &unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]}
		if err := unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0); err != nil {
			result <- err
			return
		}
		_, _, failed := unix.Syscall(unix.SYS_PRCTL, unix.PR_SET_SECCOMP, unix.SECCOMP_MODE_FILTER,
			uintptr(unsafe.Pointer(program)))
		if failed != 0 {
			result <- failed
			return
		}
		result <- f()
	}()
	return <-result
}

// TestUnnamedFileThatCannotBeLinked: some FUSE file systems open a file with O_TMPFILE, but cannot
// give it a name. New files then have temporary names.
func TestUnnamedFileThatCannotBeLinked(t *testing.T) {
	writers := map[string]func(path string) error{
		"atomic": func(path string) error { return WriteJSON(OS(), path, 1) },
		"pending": func(path string) error {
			f, err := NewPendingFile(OS(), path+".tmp")
			if err != nil {
				return err
			}
			_, err = f.Write([]byte("1\n"))
			return errors.Join(err, f.Publish(path), f.Close())
		},
	}
	for name, write := range writers {
		t.Run(name, func(t *testing.T) {
			for _, errno := range []unix.Errno{unix.ENOENT, unix.EPERM} {
				path := filepath.Join(t.TempDir(), "file")
				require.NoError(t, withoutCall(unix.SYS_LINKAT, errno, func() error { return write(path) }))
				content, err := os.ReadFile(path)
				require.NoError(t, err)
				require.Equal(t, "1\n", string(content))
				require.NoFileExists(t, path+".tmp")
			}
		})
	}
}

// TestPendingFileHasNoName: the test of links leaves nothing in the directory.
func TestPendingFileHasNoName(t *testing.T) {
	dir := t.TempDir()
	for range 2 {
		f, err := NewPendingFile(OS(), filepath.Join(dir, "file.tmp"))
		require.NoError(t, err)
		names, err := os.ReadDir(dir)
		require.NoError(t, err)
		require.Equal(t, f.unnamed == nil, len(names) > 0)
		require.NoError(t, f.Discard())
	}
}

// TestUnsynced uses files whose syncs Linux refuses.
func TestUnsynced(t *testing.T) {
	for fsys, want := range map[System]error{OS(): unix.EINVAL, Unsynced(): nil} {
		f, err := Open(fsys, os.DevNull)
		require.NoError(t, err)
		require.ErrorIs(t, f.Sync(), want)
		require.ErrorIs(t, f.SyncData(), want)
		require.ErrorIs(t, fsys.SyncDir("/proc"), want)
		require.NoError(t, f.Close())
	}
}
