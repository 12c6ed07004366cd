package main

import (
	"bytes"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// TestFloods: attempts of each flood are refused, and the other client is still served. The test
// does not judge latencies.
func TestFloods(t *testing.T) {
	var out bytes.Buffer
	require.NoError(t, run(t.Context(), &out, "", 300*time.Millisecond))
	lines := strings.Split(strings.TrimSpace(out.String()), "\n")
	require.Len(t, lines, 2+len(floods()), out.String())
	for _, line := range lines[2:] {
		fields := strings.Fields(line)
		require.NotEqual(t, "0", fields[2], "nothing was refused: %s", line)
	}
}
