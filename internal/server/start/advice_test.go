package start

import (
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
)

func TestContactCommand(t *testing.T) {
	served := config.TLS{CertFile: "/a.crt", KeyFile: "/a.key"}
	verified := config.TLS{CertFile: "/a.crt", KeyFile: "/a.key", TrustedCAFile: "/my ca.crt"}
	for _, tc := range []struct {
		endpoint string
		clients  config.TLS
		hasUsers bool
		flags    string
	}{
		{"http://b:1", verified, true, "--user=root"},
		{"https://b:1", served, false, "--cacert=/peers.crt"},
		{"https://b:1", verified, false, "'--cacert=/my ca.crt' --cert=/a.crt --key=/a.key"},
		{"https://b:1", config.TLS{AutoTLS: true}, false, "--insecure-skip-tls-verify"},
	} {
		cfg := &config.Config{ClientTLS: tc.clients, PeerTLS: config.TLS{TrustedCAFile: "/peers.crt"}}
		contact := Contact{Member: membership.Member{ClientURLs: []string{tc.endpoint}}, HasUsers: tc.hasUsers}
		require.Equal(t, "`dolmen cluster replace 'a; b' --endpoints="+tc.endpoint+" "+tc.flags+"`",
			contact.Command(cfg, "cluster", "replace", "a; b"))
	}
}

// TestContactCommandWithTwoAuthorities: the peers' authority is named only if it can verify the
// client port.
func TestContactCommandWithTwoAuthorities(t *testing.T) {
	dir := t.TempDir()
	peers, clients := servertest.NewAuthority(t, "peers"), servertest.NewAuthority(t, "clients")
	peerCA := servertest.WriteFile(t, dir, "peers.crt", peers.PEM())
	contact := Contact{Member: membership.Member{ClientURLs: []string{"https://b:1"}}}

	for issuer, flags := range map[*servertest.Authority]string{peers: " --cacert=" + peerCA, clients: ""} {
		cfg := &config.Config{PeerTLS: config.TLS{TrustedCAFile: peerCA}}
		cfg.ClientTLS.CertFile, cfg.ClientTLS.KeyFile = issuer.Issue("a", nil).WriteFiles(dir, "a")
		require.Equal(t, "`dolmen status --endpoints=https://b:1"+flags+"`", contact.Command(cfg, "status"))
	}
}

// TestContactAnswers: advice for a lost member does not name another one that has lost its data.
func TestContactAnswers(t *testing.T) {
	var members []membership.Member
	add := func(status int) {
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set(peers.ClusterHeader, "7")
			w.WriteHeader(status)
			_ = json.NewEncoder(w).Encode(members) // the test fails without the answer
		}))
		t.Cleanup(server.Close)
		urls := []string{server.URL}
		members = append(members, membership.Member{ID: uint64(len(members) + 1), PeerURLs: urls, ClientURLs: urls})
	}
	add(http.StatusServiceUnavailable)
	add(http.StatusServiceUnavailable)
	add(http.StatusOK)
	s := Starter{Client: peers.NewClient(zap.NewNop(), time.Minute, nil)}
	defer s.Client.CloseIdleConnections()

	for _, answered := range []string{"http://another-name:2380", members[1].PeerURLs[0]} {
		running := runningCluster{url: answered, id: 7, members: members}
		require.Equal(t, members[2], s.findContact(t.Context(), running, 1).Member)
	}
}
