package certs

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/certs/pemfile"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
)

func newKeyContent(t testing.TB) []byte {
	content, err := NewClusterKey(time.Now())
	require.NoError(t, err)
	return content
}

// keyedMember has the stores of both ports, from one file.
type keyedMember struct {
	path         string
	client, peer *Store
}

func openKeyed(t *testing.T, content []byte) *keyedMember {
	m := &keyedMember{path: servertest.WriteFile(t, t.TempDir(), "cluster.key", content)}
	for role, store := range map[string]**Store{"client": &m.client, "peer": &m.peer} {
		cfg, _ := newConfig(t)
		cfg.Role, cfg.ClusterKeyFile, cfg.Hosts = role, m.path, append(MachineHosts(), "*.example.com", "bücher", "")
		var err error
		*store, err = Open(cfg)
		require.NoError(t, err)
	}
	return m
}

func toolConfig(t *testing.T, content []byte, user string) *tls.Config {
	key, err := ReadClusterKey(servertest.WriteFile(t, t.TempDir(), "cluster.key", content))
	require.NoError(t, err)
	return key.ClientConfig(user)
}

// nameAt returns the common name that a store's listener sees of a client that it must accept.
func nameAt(t *testing.T, server *Store, client *tls.Config) string {
	t.Helper()
	state, serverErr, clientErr := shake(t, server.ServerConfig(false), client)
	require.NoError(t, clientErr)
	require.NoError(t, serverErr)
	return state.VerifiedChains[0][0].Subject.CommonName
}

func TestClusterKeyPorts(t *testing.T) {
	content := newKeyContent(t)
	a, b := openKeyed(t, content), openKeyed(t, content)

	t.Run("a client's certificate names its user, and a member's none", func(t *testing.T) {
		require.Equal(t, "app", nameAt(t, a.client, toolConfig(t, content, "app")))
		require.Empty(t, nameAt(t, a.client, toolConfig(t, content, "")))
		require.Empty(t, nameAt(t, a.client, b.client.ClientConfig()))
		require.Empty(t, nameAt(t, a.peer, b.peer.ClientConfig()))
	})

	t.Run("both ports demand a certificate of their own authority", func(t *testing.T) {
		for _, tc := range []struct {
			port   *Store
			client *tls.Config
		}{
			{a.client, &tls.Config{}}, {a.peer, &tls.Config{}},
			{a.peer, toolConfig(t, content, "root")}, {a.peer, b.client.ClientConfig()},
			{a.client, toolConfig(t, newKeyContent(t), "root")},
		} {
			tc.client.InsecureSkipVerify = true
			_, serverErr, _ := shake(t, tc.port.ServerConfig(false), tc.client)
			require.ErrorContains(t, serverErr, "certificate")
		}
		require.False(t, a.peer.AcceptsClientsOf(a.client, nil, func(string) bool { return true }))
	})

	t.Run("a client cannot pose as a server", func(t *testing.T) {
		cfg := toolConfig(t, content, "localhost")
		pair, err := cfg.GetClientCertificate(&tls.CertificateRequestInfo{})
		require.NoError(t, err)
		_, err = pair.Leaf.Verify(x509.VerifyOptions{Roots: cfg.RootCAs})
		var invalid x509.CertificateInvalidError
		require.ErrorAs(t, err, &invalid)
		require.Equal(t, x509.IncompatibleUsage, invalid.Reason)
	})

	t.Run("another key is recognized", func(t *testing.T) {
		_, _, err := shake(t, a.client.ServerConfig(false), toolConfig(t, newKeyContent(t), "root"))
		require.True(t, IsOtherClusterKey(err))
		_, _, err = shake(t, open(t, nil).ServerConfig(false), toolConfig(t, content, "root"))
		require.Error(t, err)
		require.False(t, IsOtherClusterKey(err))
	})
}

func TestClusterKeyHosts(t *testing.T) {
	content := newKeyContent(t)
	m := openKeyed(t, content)
	isValidFor := func(host string) bool {
		cfg := toolConfig(t, content, "")
		cfg.ServerName = host
		_, _, err := shake(t, m.client.ServerConfig(false), cfg)
		return err == nil
	}
	require.True(t, isValidFor("a.example.com"))
	require.False(t, isValidFor("192.0.2.7"))

	require.NoError(t, m.client.AddHosts([]string{"192.0.2.7"}))
	require.True(t, isValidFor("192.0.2.7"))

	// The certificate from a changed file has the added host too.
	require.NoError(t, os.WriteFile(m.path, slices.Concat(content, newKeyContent(t)), 0o600))
	require.True(t, isValidFor("192.0.2.7"))
	require.True(t, isValidFor("localhost"))
}

// Members that are one step apart accept each other, and a client that is changed after the first.
func TestReplaceClusterKey(t *testing.T) {
	old, next := newKeyContent(t), newKeyContent(t)
	trustsNext, signsNext := slices.Concat(old, next), slices.Concat(next, old)
	a, b := openKeyed(t, old), openKeyed(t, old)

	client := toolConfig(t, old, "app")
	proxy, err := FollowClusterKey(b.path, "proxy")
	require.NoError(t, err)
	for _, step := range [][]byte{trustsNext, signsNext, next} {
		for _, m := range []*keyedMember{a, b} {
			require.NoError(t, os.WriteFile(m.path, step, 0o600))
			nameAt(t, a.peer, b.peer.ClientConfig())
			nameAt(t, b.peer, a.peer.ClientConfig())
			nameAt(t, m.client, client)
			require.Equal(t, "proxy", nameAt(t, a.client, proxy))
		}
		client = toolConfig(t, signsNext, "app")
	}

	retired := toolConfig(t, old, "app")
	retired.RootCAs = client.RootCAs
	_, serverErr, _ := shake(t, a.client.ServerConfig(false), retired)
	require.ErrorAs(t, serverErr, new(x509.UnknownAuthorityError))

	_, _, err = shake(t, openKeyed(t, old).client.ServerConfig(false), proxy)
	require.True(t, IsOtherClusterKey(err))

	// A damaged file changes nothing.
	require.NoError(t, os.WriteFile(b.path, nil, 0o600))
	nameAt(t, a.client, proxy)
	require.NoError(t, os.WriteFile(a.path, next[:len(next)/2], 0o600))
	nameAt(t, a.client, client)
}

func TestFollowClusterKeyVerifiesTheName(t *testing.T) {
	m := openKeyed(t, newKeyContent(t))
	proxy, err := FollowClusterKey(m.path, "proxy")
	require.NoError(t, err)

	proxy.ServerName = "a.example.com"
	nameAt(t, m.client, proxy)
	proxy.ServerName = "example.org"
	_, _, err = shake(t, m.client.ServerConfig(false), proxy)
	require.ErrorAs(t, err, new(x509.HostnameError))
}

func TestDescribeKeys(t *testing.T) {
	old, err := NewClusterKey(time.Now().Add(-time.Hour))
	require.NoError(t, err)
	next := newKeyContent(t)
	m := openKeyed(t, old)
	connect := func(cfg *tls.Config) net.Conn {
		near, far := net.Pipe()
		t.Cleanup(func() { _, _ = near.Close(), far.Close() })
		cfg.ServerName = "localhost"
		var client sync.WaitGroup
		defer client.Wait()
		client.Go(func() { assert.NoError(t, tls.Client(far, cfg).HandshakeContext(t.Context())) })

		conn, err := m.client.Handshake(t.Context(), near, tls.Server, m.client.ServerConfig(false))
		require.NoError(t, err)
		return conn.NetConn()
	}
	oldClients := func() (names []string) {
		for _, c := range m.client.DescribeKeys().OldClients {
			names = append(names, c.Subject)
		}
		return names
	}

	early := connect(toolConfig(t, slices.Concat(next, old), "early"))
	oldID := m.client.DescribeKeys().Newest
	require.Equal(t, &KeyUse{Keys: []string{oldID}, Newest: oldID}, m.client.DescribeKeys())

	require.NoError(t, os.WriteFile(m.path, slices.Concat(old, next), 0o600))
	use := m.client.DescribeKeys()
	require.Equal(t, []string{oldID, use.Newest}, use.Keys)
	require.NotEqual(t, oldID, use.Newest)

	connect(toolConfig(t, old, "app"))
	connect(toolConfig(t, old, "app"))
	connect(toolConfig(t, slices.Concat(old, next), "tool"))
	connect(openKeyed(t, old).client.ClientConfig())
	require.Equal(t, []string{"CN=app,O=Dolmen client", "CN=early,O=Dolmen client"}, oldClients())
	require.NoError(t, early.Close())
	require.Equal(t, []string{"CN=app,O=Dolmen client"}, oldClients())

	require.Nil(t, open(t, nil).DescribeKeys())
}

func TestIssuedValidity(t *testing.T) {
	now := time.Now()
	key, err := parseClusterKey(newKeyContent(t))
	require.NoError(t, err)
	authority := key.clients[0].cert
	require.WithinDuration(t, now.AddDate(30, 0, 0), authority.NotAfter, time.Hour)
	require.True(t, authority.NotBefore.Before(now.AddDate(0, -1, 0)))

	server, err := key.clients[0].issueServer(nil)
	require.NoError(t, err)
	require.Equal(t, authority.NotAfter, server.chain[0].NotAfter)

	soon := now.Add(time.Hour)
	for wanted, expiry := range map[time.Time]time.Time{soon: soon, now.AddDate(99, 0, 0): authority.NotAfter} {
		issued, err := key.IssueClient("app", "app", time.Now(), wanted)
		require.NoError(t, err)
		pair, err := tls.X509KeyPair(issued.Cert, issued.Key)
		require.NoError(t, err)
		require.WithinDuration(t, expiry, pair.Leaf.NotAfter, time.Second)
		require.Equal(t, authority.NotBefore, pair.Leaf.NotBefore)
		require.Equal(t, encodeCertificate(authority), issued.CA)
	}
}

func TestParseClusterKey(t *testing.T) {
	content := newKeyContent(t)
	blocks, err := pemfile.Decode(content)
	require.NoError(t, err)
	some := func(indexes ...int) (text []byte) {
		for _, i := range indexes {
			text = append(text, pem.EncodeToMemory(blocks[i])...)
		}
		return text
	}

	for name, text := range map[string][]byte{
		"from Windows":  append([]byte("\uFEFF"), bytes.ReplaceAll(content, []byte("\n"), []byte("\r\n"))...),
		"indented":      bytes.ReplaceAll(content, []byte("\n"), []byte("\n  ")),
		"another order": some(3, 2, 1, 0),

		"joined without a newline":      slices.Concat(bytes.TrimSpace(content), newKeyContent(t)),
		"joined, and without a heading": slices.Concat(bytes.TrimSpace(some(0, 1)), some(2, 3)),
	} {
		key, err := parseClusterKey(text)
		require.NoError(t, err, name)
		require.Equal(t, blocks[0].Bytes, key.clients[0].cert.Raw, name)
		require.Equal(t, blocks[2].Bytes, key.peers[0].cert.Raw, name)

		// Released files have these units.
		require.Equal(t, []string{"Dolmen clients"}, key.clients[0].cert.Subject.OrganizationalUnit)
		require.Equal(t, []string{"Dolmen peers"}, key.peers[0].cert.Subject.OrganizationalUnit)
	}

	key, err := parseClusterKey(content)
	require.NoError(t, err)
	issued, err := key.IssueClient("app", "app", time.Now(), time.Time{})
	require.NoError(t, err)
	for name, text := range map[string][]byte{
		"empty": nil, "ca.crt": issued.CA, "app.key": issued.Key, "a client": slices.Concat(issued.Cert, issued.Key),
		"half": some(0, 1), "without its last key": some(0, 1, 2),
	} {
		_, err := parseClusterKey(text)
		require.ErrorIs(t, err, ErrNoClusterKey, name)
	}
}

func TestReadClusterKey(t *testing.T) {
	_, err := ReadClusterKey(filepath.Join(t.TempDir(), "missing"))
	require.ErrorIs(t, err, os.ErrNotExist)

	// An error never has the key.
	content := string(newKeyContent(t))
	for _, text := range []string{content, strings.ReplaceAll(content, "-----", "")} {
		_, err = ReadClusterKey(text)
		require.Equal(t, ErrKeyAsName, err)
	}
}

func FuzzParseClusterKey(f *testing.F) {
	f.Add(newKeyContent(f))
	f.Fuzz(func(t *testing.T, content []byte) {
		if key, err := parseClusterKey(content); err == nil {
			require.NotEmpty(t, key.clients)
			require.Len(t, key.peers, len(key.clients))
		}
	})
}
