package certs

import (
	"crypto/tls"
	"crypto/x509"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
)

// The predictions agree with real handshakes.
func TestCheckClient(t *testing.T) {
	var revoked *servertest.Pair
	strict := open(t, func(f *fixture, cfg *Config) {
		trust(f, cfg)
		revoked = f.ca.Issue("app", nil)
		cfg.AllowedCNs = []string{"app"}
		cfg.CRLFile = servertest.WriteFile(t, f.dir, "crl", f.ca.RevocationList(revoked))
	})
	own, other := strict.ca, servertest.NewAuthority(t, "other")
	below := own.IssueAuthority("below")
	onlyServer := func(c *x509.Certificate) { c.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth} }
	client := func(roots *servertest.Authority, pair *servertest.Pair) *tls.Config {
		cfg := &tls.Config{RootCAs: roots.CertPool()}
		if pair != nil {
			cfg.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
				shown := pair.TLSCertificate()
				shown.Certificate = append(shown.Certificate, below.Certificate.Raw)
				return &shown, nil
			}
		}
		return cfg
	}

	for name, test := range map[string]struct {
		pair       *servertest.Pair
		isAccepted bool
	}{
		"own authority":   {own.Issue("app", nil), true},
		"intermediate":    {below.Issue("app", nil), true},
		"other authority": {other.Issue("app", nil), false},
		"other name":      {own.Issue("bob", nil), false},
		"server's":        {own.Issue("app", nil, onlyServer), false},
		"revoked":         {revoked, false},
		"none":            {nil, false},
	} {
		t.Run(name, func(t *testing.T) {
			cfg := client(own, test.pair)
			_, serverErr, _ := shake(t, strict.ServerConfig(false), cfg)
			require.Equal(t, test.isAccepted, serverErr == nil, serverErr)
			require.Equal(t, test.isAccepted, strict.CheckClient(cfg) == nil)
		})
	}
	require.NoError(t, open(t, nil).CheckClient(client(own, nil)), "this store demands no certificate")

	require.NoError(t, strict.CheckTrustOf(client(own, nil)))
	require.ErrorAs(t, strict.CheckTrustOf(client(other, nil)), new(x509.UnknownAuthorityError))
}
