package pagecache

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestHas(t *testing.T) {
	const size = 8 << 20
	path := filepath.Join(t.TempDir(), "sparse")
	require.NoError(t, os.WriteFile(path, []byte("written"), 0o600))
	require.NoError(t, os.Truncate(path, size))
	require.True(t, Has(t, path, 0))
	if !KeepsAll(t) {
		require.False(t, Has(t, path, size/2), "a hole has no page")
		require.False(t, Has(t, path, size/2), "asking does not read it")
	}
}
