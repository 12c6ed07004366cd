package server

import (
	"crypto/x509"
	"encoding/json"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// TestExpiringClientCertificates: a member notices the certificates of gRPC and JSON clients, names
// them only to administrators, and forgets them after a renewal.
func TestExpiringClientCertificates(t *testing.T) {
	slowtest.Skip(t)
	forBothTokens(t, func(t *testing.T, r *revoking) {
		const expiry = "dolmen_tls_client_certificate_expiry_seconds"
		forAYear := func(c *x509.Certificate) { c.NotAfter = time.Now().AddDate(1, 0, 0) }
		subjectsFor := func(user string) (subjects []string) {
			_, body, err := r.get(t, r.ca.ClientConfig(r.ca.Issue(user, nil, forAYear)), true,
				r.ClientURLs()[0]+protocol.StatusPath)
			require.NoError(t, err)
			var page protocol.StatusPage
			require.NoError(t, json.Unmarshal([]byte(body), &page))
			for _, cert := range page.ClientCertificates {
				subjects = append(subjects, cert.Subject+"@"+cert.Host)
			}
			return subjects
		}
		token := r.logIn("alice")
		readJSON := func(pair *servertest.Pair) {
			req, err := http.NewRequestWithContext(r.ctx, http.MethodPost, r.ClientURLs()[0]+"/v3/kv/range",
				strings.NewReader(`{"key":"YS9r"}`))
			require.NoError(t, err)
			req.Header.Set("Authorization", token)
			transport := &http.Transport{TLSClientConfig: r.ca.ClientConfig(pair), DisableKeepAlives: true}
			res, err := transport.RoundTrip(req)
			require.NoError(t, err)
			defer res.Body.Close()
			require.Equal(t, http.StatusOK, res.StatusCode)
		}

		first := r.ca.Issue("alice", nil, func(c *x509.Certificate) { c.NotAfter = time.Now().Add(time.Hour) })
		alice := r.connect(first)
		r.must(alice.Get(r.ctx, "a/k"))
		readJSON(r.ca.Issue("", nil))
		require.ElementsMatch(t, []string{"CN=alice@127.0.0.1", "@127.0.0.1", "CN=root@127.0.0.1"}, subjectsFor("root"))
		require.Empty(t, subjectsFor("bob"))
		require.EqualValues(t, first.Certificate.NotAfter.Unix(), metric(t, r.Member, expiry))

		r.must(r.connect(r.ca.Issue("alice", nil, forAYear)).Get(r.ctx, "a/k"))
		readJSON(r.ca.Issue("", nil, forAYear))
		alice.Close()
		r.root.Close()
		hasNone := func() bool { return metric(t, r.Member, expiry) == 0 }
		require.Eventually(t, hasNone, testPatience, 10*time.Millisecond)
		require.Empty(t, subjectsFor("root"))
	})
}
