package server

import (
	"crypto/tls"
	"encoding/json"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
)

// reportsSharedAuthority returns what the status page tells a client about the peer port.
func (s *secureMember) reportsSharedAuthority(t *testing.T, client *tls.Config) bool {
	_, body, err := s.get(t, client, true, s.ClientURLs()[0]+protocol.StatusPath)
	require.NoError(t, err)

	var page protocol.StatusPage
	require.NoError(t, json.Unmarshal([]byte(body), &page))
	require.NotNil(t, page.Security)
	return page.Security.SharedAuthority
}

// TestSharedRootIsReported checks a peer port that trusts a root two levels above the clients'
// authority.
func TestSharedRootIsReported(t *testing.T) {
	t.Parallel()
	var client *tls.Config
	s := startSecure(t, func(s *secureMember, cfg *config.Config) {
		policy := s.ca.IssueAuthority("policy")
		issuing := policy.IssueAuthority("issuing")
		cfg.ClientTLS.TrustedCAFile = servertest.WriteFile(t, s.dir, "clients.crt", issuing.PEM())

		alice := issuing.Issue("alice", nil)
		alice.PEM = slices.Concat(alice.PEM, issuing.PEM(), policy.PEM())
		client = s.ca.ClientConfig(alice)
	})

	_, _, err := s.get(t, client, true, "https://"+s.frontend.Peer[0].Addr().String()+"/members")
	require.NoError(t, err)
	require.True(t, s.reportsSharedAuthority(t, client))
}

// TestAllowedNameOfUserIsReported checks that allowed names protect the peer port only while no
// user has one of them.
func TestAllowedNameOfUserIsReported(t *testing.T) {
	t.Parallel()
	r := startRevoking(t, func(cfg *config.Config) { cfg.PeerTLS.AllowedCNs = []string{"server", "carol"} })
	root := r.ca.ClientConfig(r.ca.Issue("root", nil))
	require.False(t, r.reportsSharedAuthority(t, root))

	r.must(r.root.UserAdd(r.ctx, "carol", "secret"))
	require.True(t, r.reportsSharedAuthority(t, root))
}
