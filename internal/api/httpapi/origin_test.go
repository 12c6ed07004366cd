package httpapi

import (
	"crypto/tls"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestUnknownHostOfAPage: without TLS, a page's own host must be one that no stranger can control.
func TestUnknownHostOfAPage(t *testing.T) {
	a := newAccessControl(Config{AccessConfig: AccessConfig{
		CORS: []string{"http://allowed.example"}, OwnHosts: []string{"Own.example"},
	}}, nil)
	admit := func(origin string, secure *tls.ConnectionState) error {
		r := httptest.NewRequestWithContext(t.Context(), http.MethodGet, origin+"/v3/watch", nil)
		r.Header.Set("Origin", origin)
		r.TLS = secure
		return a.admitOrigin(httptest.NewRecorder(), r)
	}

	for _, host := range []string{"unknown.example", "unknown.example.:2379", "a.svc.example", "internal.example"} {
		require.Error(t, admit("http://"+host, nil), host)
		require.NoError(t, admit("https://"+host, &tls.ConnectionState{}), host)
		require.NoError(t, admit("https://"+host, nil), "a proxy terminates TLS")
	}
	for _, host := range []string{
		"allowed.example", "own.example:2379", "192.0.2.1:2379", "[::1]:2379", "localhost", "etcd:2379",
		"etcd.shop.svc", "etcd.shop.svc.cluster.local.:2379", "host.docker.internal",
	} {
		require.NoError(t, admit("http://"+host, nil), host)
	}
}
