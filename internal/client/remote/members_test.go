package remote

import (
	"io"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
)

// TestProbeURLs: an address where no server listens differs from one that cannot be reached.
func TestProbeURLs(t *testing.T) {
	nobody, unreached := "http://"+servertest.Address(t), "http://%zz"
	open, refused := probeURLs(t.Context(), []string{unreached, nobody})
	require.False(t, open)
	require.True(t, refused)
	open, refused = probeURLs(t.Context(), []string{unreached})
	require.False(t, open || refused)
}

func TestDetectKind(t *testing.T) {
	c := &Client{HTTP: &http.Client{}}
	kind := func(status int, body string) (Kind, bool) {
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			require.Equal(t, "/dolmen/version", r.URL.Path)
			w.WriteHeader(status)
			_, _ = io.WriteString(w, body) // the client may have gone
		}))
		defer server.Close()
		return c.detectKind(t.Context(), server.URL)
	}
	for _, tc := range []struct {
		status int
		body   string
		kind   Kind
		sealed bool
	}{
		{http.StatusOK, `{"dolmen":"devel"}`, Dolmen, false},
		{http.StatusOK, `{"dolmen":"devel","sealed":true}`, Dolmen, true},
		{http.StatusNotFound, "404 page not found", Etcd, false},
		{http.StatusForbidden, "", Unknown, false},
	} {
		kind, sealed := kind(tc.status, tc.body)
		require.Equal(t, tc.kind, kind)
		require.Equal(t, tc.sealed, sealed)
	}
	unknown, _ := c.detectKind(t.Context(), "http://"+servertest.Address(t))
	require.Equal(t, Unknown, unknown)
}
