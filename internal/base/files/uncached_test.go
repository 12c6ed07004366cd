package files

import (
	"bytes"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestUncachedReads compares reads of any offset and length with those of package bytes.
func TestUncachedReads(t *testing.T) {
	for _, size := range []int{0, 1, directAlignment, 3*directAlignment + 17} {
		content := make([]byte, size)
		_, _ = rand.NewChaCha8([32]byte{}).Read(content)
		path := filepath.Join(t.TempDir(), "file")
		require.NoError(t, os.WriteFile(path, content, FileMode))
		f, err := OpenUncached(path)
		require.NoError(t, err)

		random := rand.New(rand.NewPCG(1, 1))
		for range 100 {
			offset, length := int64(random.IntN(size+10)), 1+random.IntN(size+10)
			want, got := make([]byte, length), make([]byte, length)
			wantN, wantErr := bytes.NewReader(content).ReadAt(want, offset)
			gotN, gotErr := f.ReadAt(got, offset)
			require.Equal(t, wantErr, gotErr)
			require.Equal(t, want[:wantN], got[:gotN])
		}
		require.NoError(t, f.Close())
	}

	_, err := OpenUncached(filepath.Join(t.TempDir(), "missing"))
	require.ErrorIs(t, err, fs.ErrNotExist)
}
