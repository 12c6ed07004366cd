package files

import (
	"io"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestFindDataEnd: data behind a hole counts, before and after a sync, and preallocated space does
// not.
func TestFindDataEnd(t *testing.T) {
	const size, last = 64 << 20, 9 << 20
	f, err := OS().OpenFile(filepath.Join(t.TempDir(), "segment"), os.O_CREATE|os.O_RDWR, FileMode)
	require.NoError(t, err)
	defer func() { require.NoError(t, f.Close()) }()
	require.NoError(t, f.Preallocate(size))
	_, err = io.WriteString(f, "first")
	require.NoError(t, err)
	_, err = f.WriteAt([]byte("x"), last)
	require.NoError(t, err)

	for range 2 {
		end, err := FindDataEnd(f, size)
		require.NoError(t, err)
		require.Greater(t, end, int64(last))
		require.Less(t, end, int64(size/2))
		require.NoError(t, f.Sync())
	}
	position, err := f.(io.Seeker).Seek(0, io.SeekCurrent)
	require.NoError(t, err)
	require.EqualValues(t, len("first"), position)
}
