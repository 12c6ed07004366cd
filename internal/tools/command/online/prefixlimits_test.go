package online

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// TestCommandsNameDroppedLimit: status and top print the rule that keeps a limit, until the rules
// say that the drop is meant.
func TestCommandsNameDroppedLimit(t *testing.T) {
	const keeping, waiving = "/noisy/=1MiB:100/s", "/noisy/=100/s:unlimited-bytes"
	commands := [][]string{{"status"}, {"top", "--prefixes"}, {"top", "--prefixes", "--json"}}

	m, _ := startMember(t, "--prefix-limits=/*/=1MiB, /noisy/=100/s")
	for _, args := range commands {
		_, out, _ := call(t, m.Endpoints()[0], args...)
		require.Contains(t, out, keeping, args)
		require.Contains(t, out, waiving, args)
	}

	m, _ = startMember(t, "--prefix-limits=/*/=1MiB, "+waiving)
	for _, args := range commands {
		_, out, _ := call(t, m.Endpoints()[0], args...)
		require.NotContains(t, out, "drop", args)
	}
}

// TestRefusalAndStatusAgree: both advise a compaction only if it frees much of the prefix.
func TestRefusalAndStatusAgree(t *testing.T) {
	for oldBytes, compacts := range map[int]bool{4 << 10: false, 100 << 10: true} {
		m, client := startMember(t, "--prefix-limits=/a/=200KiB")
		_, err := client.Put(t.Context(), "/a/0", strings.Repeat("v", oldBytes))
		require.NoError(t, err)
		for i := 0; err == nil; i++ {
			_, err = client.Put(t.Context(), fmt.Sprint("/a/", i), strings.Repeat("v", 2<<10))
		}
		require.ErrorContains(t, err, "no room for new keys")
		require.Equal(t, compacts, strings.Contains(err.Error(), "; compact to remove"), "%v", err)

		status, out, _ := call(t, m.Endpoints()[0], "status", "--command-timeout=1m")
		require.NotEqual(t, command.StatusOK, status)
		require.Equal(t, compacts, strings.Contains(out, "compact --physical"), out)
	}
}
