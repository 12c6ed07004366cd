package units

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestFormatBytes(t *testing.T) {
	for n, want := range map[int64]string{
		-1: "0 B", 1023: "1023 B", 1536: "1.5 KiB", 1_800_000: "1.7 MiB", 64 << 20: "64 MiB", 8 << 30: "8.0 GiB",
	} {
		require.Equal(t, want, FormatBytes(n))
	}
}

func TestFormatAge(t *testing.T) {
	for d, want := range map[time.Duration]string{
		2500 * time.Millisecond: "2 s", 90 * time.Minute: "90 min", 47 * time.Hour: "47 h", 300 * time.Hour: "12 d",
	} {
		require.Equal(t, want, FormatAge(d))
	}
}
