package certs

import (
	"crypto/x509"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
)

func TestAcceptsClientsOf(t *testing.T) {
	root, other := servertest.NewAuthority(t, "root"), servertest.NewAuthority(t, "root")
	policy, members := root.IssueAuthority("policy"), root.IssueAuthority("members")
	issuing := policy.IssueAuthority("issuing")

	trusting := func(bundle []byte, names ...string) *Store {
		return open(t, func(f *fixture, cfg *Config) {
			if cfg.AllowedCNs = names; bundle != nil {
				cfg.TrustedCAFile = servertest.WriteFile(t, f.dir, caFile, bundle)
			}
		}).Store
	}
	isClient := func(name string) bool { return name == "alice" }

	// Only this store's own chain connects the clients' authority with the root.
	withChain := open(t, func(f *fixture, cfg *Config) {
		own := issuing.Issue("server", nil)
		own.PEM = slices.Concat(own.PEM, issuing.PEM(), policy.PEM())
		cfg.CertFile, cfg.KeyFile = own.WriteFiles(f.dir, "chain")
		cfg.TrustedCAFile = servertest.WriteFile(t, f.dir, caFile, issuing.PEM())
	}).Store

	for name, test := range map[string]struct {
		peers, clients *Store
		accepts        bool
	}{
		"one authority":               {trusting(root.PEM()), trusting(root.PEM()), true},
		"in a bundle":                 {trusting(slices.Concat(other.PEM(), root.PEM())), trusting(root.PEM()), true},
		"clients below the members":   {trusting(root.PEM()), trusting(policy.PEM()), true},
		"clients two levels below":    {trusting(root.PEM()), withChain, true},
		"members below the clients":   {trusting(members.PEM()), trusting(root.PEM()), false},
		"two below one root":          {trusting(members.PEM()), withChain, false},
		"two with one name":           {trusting(root.PEM()), trusting(other.PEM()), false},
		"only the names of members":   {trusting(root.PEM(), "member"), trusting(root.PEM()), false},
		"also the name of a client":   {trusting(root.PEM(), "member", "alice"), trusting(root.PEM()), true},
		"that name, two authorities":  {trusting(root.PEM(), "alice"), trusting(other.PEM()), false},
		"clients need no certificate": {trusting(root.PEM()), trusting(nil), false},
	} {
		require.Equal(t, test.accepts, test.peers.AcceptsClientsOf(test.clients, nil, isClient), name)
	}

	// A client's chain shows what the files do not, also if the client port trusts the system.
	shown := []*x509.Certificate{issuing.Issue("alice", nil).Certificate, issuing.Certificate, policy.Certificate}
	require.True(t, trusting(root.PEM()).AcceptsClientsOf(trusting(nil), shown, isClient))
	require.False(t, trusting(members.PEM()).AcceptsClientsOf(trusting(nil), shown, isClient))
}
