package server

import (
	"context"
	"crypto/tls"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/config"
)

// TestStrictCipherSuites: a member serves all protocols without the AES-128 suite that HTTP/2
// names, and accepts no other suites than those of its list.
func TestStrictCipherSuites(t *testing.T) {
	const aes256 = "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384"
	for name, tc := range map[string]struct {
		suite, minVersion string
		clientVersion     uint16
	}{
		"only AES-256":        {aes256, "TLS1.2", tls.VersionTLS12},
		"a list with TLS 1.3": {aes256, "TLS1.3", tls.VersionTLS13},
		"a suite of TLS 1.3":  {"TLS_AES_256_GCM_SHA384", "TLS1.2", tls.VersionTLS13},
	} {
		t.Run(name, func(t *testing.T) {
			s := startSecure(t, func(_ *secureMember, cfg *config.Config) {
				cfg.CipherSuites, cfg.TLSMinVersion = []string{tc.suite}, tc.minVersion
			})
			endpoint, peer := s.ClientURLs()[0], "https://"+s.frontend.Peer[0].Addr().String()
			alice := s.ca.ClientConfig(s.ca.Issue("alice", []string{"127.0.0.1"}))
			alice.MaxVersion = tc.clientVersion

			ctx, cancel := context.WithTimeout(t.Context(), testPatience)
			defer cancel()
			_, err := s.client(t, endpoint, alice).Put(ctx, "k", "v")
			require.NoError(t, err)

			weaker := alice.Clone()
			weaker.MaxVersion = tls.VersionTLS12
			weaker.CipherSuites = []uint16{tls.TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256}
			for _, address := range []string{endpoint + "/version", peer + "/version"} {
				for _, http2 := range []bool{false, true} {
					_, _, err := s.get(t, alice.Clone(), http2, address)
					require.NoError(t, err)
				}
				_, _, err := s.get(t, weaker, false, address)
				require.Error(t, err)
			}
		})
	}
}
