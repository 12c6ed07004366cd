package files

import (
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/testkit/pagecache"
)

func TestDropCache(t *testing.T) {
	const part = 4 << 20 // larger than the kernel's largest group of pages
	path := filepath.Join(t.TempDir(), "table")
	f, err := os.Create(path)
	require.NoError(t, err)
	defer f.Close()
	content := make([]byte, 3*part)
	content[0] = 1
	_, err = f.Write(content)
	require.NoError(t, err)
	require.NoError(t, f.Sync())
	cached := func() []bool {
		return []bool{pagecache.Has(t, path, 0), pagecache.Has(t, path, part), pagecache.Has(t, path, 2*part)}
	}

	keepsAll := pagecache.KeepsAll(t)
	DropCache(path+".missing", 0, ToEnd)
	DropCache(path, part, part)
	require.Equal(t, []bool{true, keepsAll, true}, cached())
	DropCache(path, 0, ToEnd)
	require.Equal(t, []bool{keepsAll, keepsAll, keepsAll}, cached())
	read, err := os.ReadFile(path)
	require.NoError(t, err)
	require.Equal(t, content, read)
}

func TestWriteBack(t *testing.T) {
	f, err := os.Create(filepath.Join(t.TempDir(), "table"))
	require.NoError(t, err)
	_, err = f.Write(make([]byte, 8192))
	require.NoError(t, err)
	require.NoError(t, WriteBack(f.Fd(), 4096))

	require.NoError(t, f.Close())
	require.ErrorIs(t, WriteBack(f.Fd(), 4096), syscall.EBADF)
}
