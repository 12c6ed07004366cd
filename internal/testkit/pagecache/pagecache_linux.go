package pagecache

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
	"unsafe"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

// Has reports whether the page of a file that begins at an offset is in the page cache. It does not
// read the page.
func Has(t testing.TB, path string, offset int64) bool {
	t.Helper()
	f, err := os.Open(path)
	require.NoError(t, err)
	page, err := unix.Mmap(int(f.Fd()), offset, os.Getpagesize(), unix.PROT_READ, unix.MAP_SHARED)
	require.NoError(t, err)
	require.NoError(t, f.Close())
	var state byte
	_, _, errno := unix.Syscall(unix.SYS_MINCORE, uintptr(unsafe.Pointer(&page[0])), uintptr(len(page)),
		uintptr(unsafe.Pointer(&state)))
	require.Zero(t, errno)
	require.NoError(t, unix.Munmap(page))
	return state&1 != 0
}

// KeepsAll reports whether temporary files seem to stay in the page cache after a request to remove
// them, as with tmpfs or gVisor.
func KeepsAll(t testing.TB) bool {
	t.Helper()
	f, err := os.Create(filepath.Join(t.TempDir(), "probe"))
	require.NoError(t, err)
	_, err = f.Write(make([]byte, 1<<20))
	require.NoError(t, errors.Join(err, f.Sync(), unix.Fadvise(int(f.Fd()), 0, 0, unix.FADV_DONTNEED), f.Close()))
	return Has(t, f.Name(), 0)
}
