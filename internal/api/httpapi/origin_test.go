package httpapi

import (
	"crypto/tls"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"
)

// TestUnknownHostOfAPage: without TLS, a page's own host must be one that no stranger can control.
func TestUnknownHostOfAPage(t *testing.T) {
	hasUsers := false
	a := newAccessControl(Config{Logger: zap.NewNop(), AccessConfig: AccessConfig{
		HasUsers: func() bool { return hasUsers },
		CORS:     []string{"http://allowed.example"}, OwnHosts: []string{"Own.example"},
	}}, nil)
	admit := func(origin string, secure *tls.ConnectionState) error {
		r := httptest.NewRequestWithContext(t.Context(), http.MethodGet, origin+"/v3/watch", nil)
		r.Header.Set("Origin", origin)
		r.TLS = secure
		return a.admitOrigin(httptest.NewRecorder(), r)
	}

	for _, host := range []string{
		"unknown.example", "unknown.example.:2379", "a.svc.example", "internal.example", "myhome.arpa",
	} {
		require.Error(t, admit("http://"+host, nil), host)
		require.NoError(t, admit("https://"+host, &tls.ConnectionState{}), host)
		require.NoError(t, admit("https://"+host, nil), "a proxy terminates TLS")
	}
	for _, host := range []string{
		"allowed.example", "own.example:2379", "192.0.2.1:2379", "[::1]:2379", "localhost", "etcd:2379",
		"etcd.shop.svc", "etcd.shop.svc.cluster.local.:2379", "host.docker.internal",
		"etcd.lan", "etcd.home.arpa", "etcd.service.consul",
	} {
		require.NoError(t, admit("http://"+host, nil), host)
	}

	// With authentication, any name passes, but still no page of another site.
	hasUsers = true
	require.NoError(t, admit("http://unknown.example", nil))
	r := httptest.NewRequest(http.MethodGet, "http://own.example/v3/watch", nil)
	r.Header.Set("Origin", "http://unknown.example")
	require.Error(t, a.admitOrigin(httptest.NewRecorder(), r))
}

// TestFirstRefusedOriginIsLogged: behind a proxy that changes Host, a client sees only the status.
func TestFirstRefusedOriginIsLogged(t *testing.T) {
	core, logs := observer.New(zap.WarnLevel)
	a := newAccessControl(Config{Logger: zap.New(core)}, nil)
	for range 2 {
		r := httptest.NewRequest(http.MethodGet, "http://upstream/v3/watch", nil)
		r.Header.Set("Origin", "http://proxy:8080")
		a.ServeHTTP(httptest.NewRecorder(), r)
	}

	require.Equal(t, 1, logs.Len())
	require.Subset(t, logs.All()[0].ContextMap(), map[string]any{"origin": "http://proxy:8080", "host": "upstream"})
}
