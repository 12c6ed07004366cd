package rocksdb

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestOptions: with the engine in the program every test that opens one shows that RocksDB
// understands them.
func TestOptions(t *testing.T) {
	of := func(o Options) []string {
		return strings.FieldsFunc(rocksOptions(o, compressedTables), func(r rune) bool {
			return strings.ContainsRune(";{}", r)
		})
	}
	defaults := of(Options{})
	require.Subset(t, defaults,
		[]string{"write_buffer_size=8388608", "block_cache=16777216", "checksum=kXXH3", "compression=kLZ4Compression"})
	require.Subset(t, of(Options{BlockCache: 1 << 20, MemTables: 3 << 16}),
		[]string{"write_buffer_size=65536", "block_cache=1048576"})
	names := map[string]bool{}
	for _, option := range defaults {
		name, _, _ := strings.Cut(option, "=")
		require.False(t, names[name], "%s is there twice", name)
		names[name] = true
	}
}
