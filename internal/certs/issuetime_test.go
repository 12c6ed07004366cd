package certs

import (
	"crypto/tls"
	"crypto/x509"
	"net/url"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestIssueOf(t *testing.T) {
	now := time.Date(2027, 1, 5, 19, 33, 37, 123456789, time.FixedZone("", 3600))
	content, err := NewClusterKey(now)
	require.NoError(t, err)
	key, err := parseClusterKey(content)
	require.NoError(t, err)

	leafOf := func(files ClientFiles, err error) *x509.Certificate {
		require.NoError(t, err)
		pair, err := tls.X509KeyPair(files.Cert, files.Key)
		require.NoError(t, err)
		require.Equal(t, key.clients[0].cert.NotBefore, pair.Leaf.NotBefore)
		return pair.Leaf
	}
	const odd = "a:b c?d#é%"
	old := leafOf(key.IssueClient("app", "app", now, time.Time{}))
	old.URIs = nil
	damaged := leafOf(key.issueFiles("app", &url.URL{Scheme: "urn", Opaque: issuedURN + "soon:x"}, time.Time{}))
	foreign := leafOf(key.IssueClient("app", "app", now, time.Time{}))
	foreign.Issuer.OrganizationalUnit = nil
	tool, err := key.issueFor(&tls.CertificateRequestInfo{}, "root")
	require.NoError(t, err)

	for title, tc := range map[string]struct {
		leaf *x509.Certificate
		name string
		at   IssueTime
	}{
		"user":            {leafOf(key.IssueClient(odd, odd, now, time.Time{})), odd, IssueTime(now.UnixNano())},
		"no user":         {leafOf(key.IssueClient("web", "", now, time.Time{})), "web", IssueTime(now.UnixNano())},
		"version 1.4":     {old, "app", 0},
		"damaged time":    {damaged, "app", 0},
		"other authority": {foreign, "app", Irrevocable},
		"ctl":             {leafOf(key.IssueOwn("root")), "root", Irrevocable},
		"other tools":     {tool.Leaf, "root", Irrevocable},
	} {
		name, at := IssueOf(tc.leaf)
		require.Equal(t, tc.name, name, title)
		require.Equal(t, tc.at, at, title)
	}
}

func TestIsRevoked(t *testing.T) {
	revoked := time.Unix(1_800_000_000, 0)
	now, at := revoked.Add(time.Hour), IssueTime(revoked.UnixNano())
	for issued, want := range map[IssueTime]bool{
		0: true, at - 1: true, at: true, at + 1: false, Irrevocable: false,
		IssueTime(now.Add(ClockTolerance).UnixNano()):     false,
		IssueTime(now.Add(ClockTolerance).UnixNano()) + 1: true,
	} {
		require.Equal(t, want, issued.IsRevoked(revoked, now), issued)
	}
}
