package server

import (
	"cmp"
	"io"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/config"
)

// postAs sends a POST with a header, and returns the status and the body of the response.
func postAs(t *testing.T, address, body string, header http.Header) (status int, text string) {
	req, err := http.NewRequestWithContext(t.Context(), http.MethodPost, address, strings.NewReader(body))
	require.NoError(t, err)
	req.Header, req.Host, req.Close = header, cmp.Or(header.Get("Host"), req.Host), true
	res, err := http.DefaultClient.Do(req)
	require.NoError(t, err)
	defer res.Body.Close()
	answer, err := io.ReadAll(res.Body)
	require.NoError(t, err)
	return res.StatusCode, string(answer)
}

// startPlain starts a member without TLS, and returns the URLs of its client and peer ports.
func startPlain(t *testing.T, change func(*config.Config)) (m *Member, client, peer string) {
	m = startSecure(t, func(_ *secureMember, cfg *config.Config) {
		plain := []url.URL{{Scheme: "http", Host: "127.0.0.1:0"}}
		cfg.ListenPeerURLs, cfg.AdvertisePeerURLs, cfg.ListenMetricsURLs, cfg.PeerTLS = plain, plain, nil, config.TLS{}
		cfg.InitialCluster = cfg.InitialClusterFromName()
		change(cfg)
	}).Member
	return m, "http://" + m.frontend.Client[0].Addr().String(), "http://" + m.frontend.Peer[0].Addr().String()
}

// TestPagesOfOtherSites: by default, only the member's own pages can write.
func TestPagesOfOtherSites(t *testing.T) {
	t.Parallel()
	m, client, peer := startPlain(t, func(cfg *config.Config) {
		cfg.ListenClientURLs, cfg.ClientTLS = cfg.ListenPeerURLs, config.TLS{}
		cfg.AdvertiseClientURLs = []url.URL{{Scheme: "http", Host: "store.example:2379"}}
	})
	pageAt := func(host string) http.Header { return http.Header{"Host": {host}, "Origin": {"http://" + host}} }
	other := http.Header{"Origin": {"https://other.example"}}
	for name, test := range map[string]struct {
		header http.Header
		status int
	}{
		"no browser":      {http.Header{"Host": {"any.example"}, "Sec-Fetch-Site": {"cross-site"}}, http.StatusOK},
		"an address":      {pageAt("[::1]:2379"), http.StatusOK},
		"localhost":       {pageAt("localhost:2379"), http.StatusOK},
		"advertised name": {pageAt("store.example:2379"), http.StatusOK},
		"behind a proxy": {
			http.Header{"Origin": {"https://proxy.example"}, "Sec-Fetch-Site": {"same-origin"}}, http.StatusOK,
		},
		"another site":  {other, http.StatusForbidden},
		"a local file":  {http.Header{"Origin": {"null"}}, http.StatusForbidden},
		"DNS rebinding": {pageAt("rebound.example:2379"), http.StatusForbidden},
	} {
		before := versionOf(t, m, "k")
		status, text := postAs(t, client+"/v3/kv/put", `{"key":"aw=="}`, test.header)
		require.Equal(t, test.status, status, "%s: %s", name, text)
		require.Equal(t, status == http.StatusOK, versionOf(t, m, "k") > before, name)
	}

	status, _ := postAs(t, peer+"/dolmen/join", "", other)
	require.Equal(t, http.StatusForbidden, status)
}

// TestJoinNeedsWhatClientsNeed: clients need a certificate, and the peer port checks none.
func TestJoinNeedsWhatClientsNeed(t *testing.T) {
	t.Parallel()
	m, _, peer := startPlain(t, func(*config.Config) {})
	machine := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		io.WriteString(w, `{"joins":true}`)
	}))
	defer machine.Close()

	for _, path := range []string{"/dolmen/join", "/dolmen/join-replica"} {
		status, text := postAs(t, peer+path, machine.URL, http.Header{})
		require.Equal(t, http.StatusConflict, status)
		require.Equal(t, errJoinNeedsCertificate.Error()+"\n", text)
	}
	require.Len(t, m.appliedMembers(), 1)
}
