package measure

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestParseWear(t *testing.T) {
	wear, err := parseWear("  1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17\n")
	require.NoError(t, err)
	require.Equal(t, Wear{Bytes: 7 * 512, Flushes: 16}, wear)
	_, err = parseWear("1 2 3 4 5 6 7 8 9 10 11")
	require.ErrorContains(t, err, "does not count flushes")
}
