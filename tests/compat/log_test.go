package compat

import (
	"encoding/json"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// TestAwaitedLines: the log lines that the manual lists have etcd's level and fields.
func TestAwaitedLines(t *testing.T) {
	if isSkipped(t) {
		return
	}
	_, section, _ := strings.Cut(readPage(t), "## Log lines at the start\n")
	section, _, _ = strings.Cut(section, "\n#")
	promised := regexp.MustCompile("(?m)^\\| `([^`]+)`").FindAllStringSubmatch(section, -1)
	require.NotEmpty(t, promised)

	secure := harness.NewTLSFiles(t)
	startBoth := func(o harness.Options) [2]*harness.Server {
		return [2]*harness.Server{harness.Start(t, harness.Etcd, o), harness.Start(t, harness.SubjectKind(), o)}
	}
	plain := startBoth(harness.Options{})
	withTLS := startBoth(harness.Options{TLS: secure.Authority.ClientConfig(nil), Args: secure.Args})

	for _, row := range promised {
		message, servers := row[1], plain
		if strings.HasSuffix(message, " securely") {
			servers = withTLS
		}
		etcds, ours := awaitLine(t, servers[0], message), awaitLine(t, servers[1], message)
		for field, want := range etcds {
			require.Contains(t, ours, field, message)
			if !slices.Contains([]string{"ts", "caller", "address"}, field) {
				require.Equal(t, want, ours[field], "%s in %q", field, message)
			}
		}
	}

	// Testcontainers for Node.js matches the text, and not the decoded line.
	for _, s := range slices.Concat(plain[:], withTLS[:]) {
		require.NoError(t, s.AwaitLog(`"status":"SERVING"`))
	}
}

func readPage(t *testing.T) string {
	page, err := os.ReadFile("../../docs/internals/differences.md")
	require.NoError(t, err)
	return string(page)
}

// awaitLine returns the fields of the first log line with a message.
func awaitLine(t *testing.T, s *harness.Server, message string) (fields map[string]any) {
	line, err := s.Process().AwaitText(time.Minute, `"msg":"`+message+`"`)
	require.NoError(t, err, "%s does not log %q", s, message)
	require.NoError(t, json.Unmarshal([]byte(line), &fields))
	return fields
}
