package files

import (
	"os"
	"path/filepath"
	"testing"
	"unsafe"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

// isCached reports whether the first page of a file is in the page cache.
func isCached(t *testing.T, f *os.File) bool {
	page, err := unix.Mmap(int(f.Fd()), 0, os.Getpagesize(), unix.PROT_READ, unix.MAP_SHARED)
	require.NoError(t, err)
	defer unix.Munmap(page)
	var state byte
	_, _, errno := unix.Syscall(unix.SYS_MINCORE, uintptr(unsafe.Pointer(&page[0])), uintptr(len(page)), uintptr(unsafe.Pointer(&state)))
	require.Zero(t, errno)
	return state&1 != 0
}

func TestDropCache(t *testing.T) {
	f, err := os.Create(filepath.Join(t.TempDir(), "table"))
	require.NoError(t, err)
	defer f.Close()
	content := make([]byte, 1<<20)
	content[0] = 1
	_, err = f.Write(content)
	require.NoError(t, err)
	require.NoError(t, f.Sync())
	require.True(t, isCached(t, f))

	DropCache(f.Name() + ".missing")
	DropCache(f.Name())
	var volume unix.Statfs_t
	require.NoError(t, unix.Statfs(f.Name(), &volume))
	require.Equal(t, volume.Type == unix.TMPFS_MAGIC, isCached(t, f), "only a file system without a disk keeps the pages")
	read, err := os.ReadFile(f.Name())
	require.NoError(t, err)
	require.Equal(t, content, read)
}
