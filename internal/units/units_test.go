package units

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestFormatBytes(t *testing.T) {
	for n, want := range map[int64]string{
		-1: "0 B", 1023: "1023 B", 1536: "1.5 KiB", 1_800_000: "1.7 MiB", 64 << 20: "64 MiB", 8 << 30: "8.0 GiB",
	} {
		require.Equal(t, want, FormatBytes(n))
	}
}
