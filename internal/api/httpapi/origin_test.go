package httpapi

import (
	"context"
	"crypto/tls"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"net/url"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestUnknownHostOfAPage: a page's own host must be known only at a loopback listener without TLS.
func TestUnknownHostOfAPage(t *testing.T) {
	for name, test := range map[string]struct {
		local     string
		tls       *tls.ConnectionState
		cors      []string
		isRefused bool
	}{
		"loopback":          {local: "127.0.0.1:1", isRefused: true},
		"loopback with TLS": {local: "127.0.0.1:1", tls: &tls.ConnectionState{}},
		"named by --cors":   {local: "127.0.0.1:1", cors: []string{"http://unknown.example"}},
		"all addresses":     {local: "127.0.0.1:2"},
		"another address":   {local: "192.0.2.1:1"},
	} {
		a := newAccessControl(Config{AccessConfig: AccessConfig{
			CORS: test.cors, ListenURLs: []url.URL{{Host: "localhost:1"}, {Host: "0.0.0.0:2"}},
		}}, nil)
		local := net.TCPAddrFromAddrPort(netip.MustParseAddrPort(test.local))
		ctx := context.WithValue(t.Context(), http.LocalAddrContextKey, local)
		r := httptest.NewRequestWithContext(ctx, http.MethodGet, "http://unknown.example/v3/watch", nil)
		r.Header.Set("Origin", "http://unknown.example")
		r.TLS = test.tls
		require.Equal(t, test.isRefused, a.admitOrigin(httptest.NewRecorder(), r) != nil, name)
	}
}
