package certs

import (
	"crypto/tls"
	"crypto/x509"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
)

// connect returns the server's side of a connection from a client with a certificate.
func (f *fixture) connect(t *testing.T, pair *servertest.Pair) *tls.Conn {
	near, far := net.Pipe()
	t.Cleanup(func() { far.Close() })
	cfg := f.ca.ClientConfig(pair)
	cfg.ServerName = "127.0.0.1"
	go tls.Client(far, cfg).Read(make([]byte, 1))

	conn, err := f.Handshake(t.Context(), near, tls.Server, f.ServerConfig(false))
	require.NoError(t, err)
	return conn
}

func TestCloseDistrusted(t *testing.T) {
	for _, isStrict := range []bool{false, true} {
		var ahead atomic.Int64
		other := servertest.NewAuthority(t, "other")
		f := open(t, func(f *fixture, cfg *Config) {
			cfg.TrustedCAFile = servertest.WriteFile(t, f.dir, caFile, append(f.ca.PEM(), other.PEM()...))
			cfg.CRLFile = servertest.WriteFile(t, f.dir, crlFile, f.ca.RevocationList())
			cfg.EndsAtExpiry = isStrict
			cfg.Now = func() time.Time { return time.Now().Add(time.Duration(ahead.Load())) }
		})
		revoked := f.ca.Issue("revoked", nil)
		brief := f.ca.Issue("brief", nil, func(c *x509.Certificate) { c.NotAfter = time.Now().Add(time.Hour) })
		conns := map[string]*tls.Conn{
			"kept": f.connect(t, f.ca.Issue("kept", nil)), "revoked": f.connect(t, revoked),
			"expired": f.connect(t, brief), "orphaned": f.connect(t, other.Issue("orphaned", nil)),
		}
		expect := func(name string, isClosed bool) {
			f.CloseDistrusted()
			require.Equal(t, isClosed, conns[name].SetDeadline(time.Time{}) != nil, name)
		}

		expect("revoked", false)
		servertest.WriteFile(t, f.dir, crlFile, f.ca.RevocationList(revoked))
		expect("revoked", true)
		expect("orphaned", false)
		servertest.WriteFile(t, f.dir, caFile, f.ca.PEM())
		expect("orphaned", true)
		expect("expired", false)
		ahead.Store(int64(2 * time.Hour))
		expect("expired", isStrict)
		expect("kept", false)

		for _, conn := range conns {
			conn.NetConn().Close()
		}
		require.Empty(t, f.open.all)
	}
}

// TestListOfTheOtherRole: such a list applies only to the authority that has signed it, even if
// another one has the same name and serial number.
func TestListOfTheOtherRole(t *testing.T) {
	f := open(t, func(f *fixture, cfg *Config) {
		trust(f, cfg)
		cfg.OtherCRLFile = servertest.WriteFile(t, f.dir, crlFile, f.ca.RevocationList())
	})
	pair := f.ca.Issue("alice", nil)
	for _, name := range []string{"other", f.ca.Certificate.Subject.CommonName} {
		servertest.WriteFile(t, f.dir, crlFile, servertest.NewAuthority(t, name).RevocationList(pair))
		f.accepts(t, f.ca.ClientConfig(pair))
	}

	servertest.WriteFile(t, f.dir, crlFile, f.ca.RevocationList(pair))
	_, err, _ := shake(t, f.ServerConfig(false), f.ca.ClientConfig(pair))
	require.ErrorContains(t, err, "revoked")
	f.accepts(t, f.ca.ClientConfig(f.ca.Issue("bob", nil)))
}
