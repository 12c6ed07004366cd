package etcdfile

import (
	"errors"
	"os"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/base/files"
)

// TestScanWithoutPageCache evicts a file after its pages are checked, as happens to one that is
// larger than the memory. A read through bbolt's mapping would then wait for the disk at each page.
func TestScanWithoutPageCache(t *testing.T) {
	eng := newEngine(t, "memory")
	fill(t, eng, sample(t, 16, 5000))
	path := export(t, eng)
	written := must(os.Open(path))
	require.NoError(t, errors.Join(written.Sync(), written.Close()))
	f := open(t, path)

	var before, after syscall.Rusage
	require.NoError(t, syscall.Getrusage(syscall.RUSAGE_SELF, &before))
	_, err := f.Scan(t.Context(), func(int64) {
		// The kernel evicts no page that is mapped.
		_, _, errno := syscall.Syscall(syscall.SYS_MADVISE, f.db.Info().Data, uintptr(f.Size()), syscall.MADV_DONTNEED)
		require.Zero(t, errno)
		files.DropCache(path, 0, files.ToEnd)
	}, nil)
	require.NoError(t, errors.Join(err, syscall.Getrusage(syscall.RUSAGE_SELF, &after)))
	require.Less(t, int(after.Majflt-before.Majflt), int(f.Size()/pageBytes/4))
}
