package console_test

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestVersionsShowEveryChange: a change far from the start of a value is marked, also in binary
// values and in text with invisible characters. Such text opens as text.
func TestVersionsShowEveryChange(t *testing.T) {
	endpoint, c := newCluster(t)
	b := startConsole(t, "--endpoints="+endpoint)
	b.open("")
	for i, start := range []string{"\xff\x00", "\ufeff", "👩\u200d💻", "می\u200cشود"} {
		key := fmt.Sprint("/", i)
		for _, limit := range []string{"100", "999"} {
			put(t, c, key, start+strings.Repeat("# comment\n", 20)+"limit: "+limit)
		}
		require.Regexp(t, `limit: <mark>100</mark></del><ins>.*limit: <mark>999</mark></ins>`,
			b.get(http.StatusOK, "versions?key="+key))
		require.Equal(t, i > 0, strings.Contains(b.get(http.StatusOK, "key?key="+key), "\nlimit: 999"))
	}
}

// TestCommandsHaveWholeKeys: a key that resembles a private key of age is not hidden.
func TestCommandsHaveWholeKeys(t *testing.T) {
	endpoint, _ := newCluster(t)
	b := startConsole(t, "--endpoints="+endpoint)
	b.open("")
	require.Contains(t, b.get(http.StatusOK, "key?key=/app/storage-secret-name"), endpoint+` /app/storage-secret-name"`)
}
