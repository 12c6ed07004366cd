package online

import (
	"encoding/json"
	"math"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/prefix"
	"github.com/dolmen-io/dolmen/internal/protocol"
)

// TestTopPrefixes: the page comes from the first member that has one.
func TestTopPrefixes(t *testing.T) {
	t.Parallel()
	limit := &prefix.Limit{Bytes: 1 << 30, Rate: 500}
	served := &protocol.PrefixPage{
		Member: "a", Counting: true, Tracked: 4, Rules: []prefix.Rule{{Pattern: "/*/", Limit: *limit}},
		Unmatched: []string{"/c/*/", "d/"},
		Prefixes: []protocol.PrefixUsage{
			{Prefix: "/a/", Bytes: 1 << 30, OldBytes: 1 << 20, Keys: 7, Refused: 3, Limit: limit, Full: true},
			{Prefix: "/b\x1b/", Bytes: 1<<30 - 1, WritesPerSecond: 12.34, Limit: limit},
			{Prefix: "/*/", Shared: true, Bytes: 100, Limit: &prefix.Limit{}},
			{Bytes: 10, Keys: 1},
		},
	}
	etcd := httptest.NewServer(http.NotFoundHandler())
	defer etcd.Close()
	member := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		json.NewEncoder(w).Encode(served)
	}))
	defer member.Close()

	client := &remote.Client{HTTP: member.Client(), URLs: []string{etcd.URL, member.URL}}
	page, err := client.FetchPrefixes(t.Context())
	require.NoError(t, err)
	var text strings.Builder
	require.NoError(t, writePrefixes(&text, page, math.MaxInt))
	require.Equal(t, `a; prefixes: 4, rules: 1; the member is still counting
rules without keys: /c/*/ d/

PREFIX                  SIZE      OLD      KEYS  WRITES/S  REFUSED  USED  LIMIT
/a/                     1.0 GiB   1.0 MiB  7     0.0       3        full  1GiB:500/s
/b�/                    1024 MiB  0 B      0     12.3      0        99%   1GiB:500/s
/*/ (further prefixes)  100 B     0 B      0     0.0       0        -     unlimited
(other keys)            10 B      0 B      1     0.0       0        -     -
`, text.String())

	client.URLs = []string{etcd.URL}
	_, err = client.FetchPrefixes(t.Context())
	require.ErrorIs(t, err, remote.ErrNoPage)
}
