package certs

import (
	"crypto/x509"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
)

func TestAcceptsCertificatesOf(t *testing.T) {
	root, other := servertest.NewAuthority(t, "root"), servertest.NewAuthority(t, "root")
	intermediate := func() []byte {
		return root.Issue("intermediate", nil, func(c *x509.Certificate) {
			c.IsCA, c.BasicConstraintsValid, c.KeyUsage = true, true, x509.KeyUsageCertSign
		}).PEM
	}
	trusting := func(bundle []byte, names ...string) *Store {
		return open(t, func(f *fixture, cfg *Config) {
			if cfg.AllowedCNs = names; bundle != nil {
				cfg.TrustedCAFile = servertest.WriteFile(t, f.dir, caFile, bundle)
			}
		}).Store
	}

	for name, test := range map[string]struct {
		peers, clients *Store
		accepts        bool
	}{
		"one authority":               {trusting(root.PEM()), trusting(root.PEM()), true},
		"in a bundle":                 {trusting(slices.Concat(other.PEM(), root.PEM())), trusting(root.PEM()), true},
		"clients below the members":   {trusting(root.PEM()), trusting(intermediate()), true},
		"members below the clients":   {trusting(intermediate()), trusting(root.PEM()), false},
		"two below one root":          {trusting(intermediate()), trusting(intermediate()), false},
		"two with one name":           {trusting(root.PEM()), trusting(other.PEM()), false},
		"only the names of members":   {trusting(root.PEM(), "member"), trusting(root.PEM()), false},
		"clients need no certificate": {trusting(root.PEM()), trusting(nil), false},
	} {
		require.Equal(t, test.accepts, test.peers.AcceptsCertificatesOf(test.clients), name)
	}
}
