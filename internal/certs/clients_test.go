package certs

import (
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"fmt"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
)

const day = 24 * time.Hour

// clientsFixture is a store for clients whose clock a test can advance.
type clientsFixture struct {
	*fixture
	t     *testing.T
	began time.Time
	ahead atomic.Int64
}

func openForClients(t *testing.T) *clientsFixture {
	c := &clientsFixture{t: t, began: time.Now().Truncate(time.Second)}
	c.fixture = open(t, func(f *fixture, cfg *Config) {
		trust(f, cfg)
		cfg.Role = "client"
		cfg.Now = func() time.Time { return time.Now().Add(time.Duration(c.ahead.Load())) }
	})
	return c
}

func (c *clientsFixture) issue(name string, days int) *servertest.Pair {
	end := c.began.Add(time.Duration(days) * day)
	return c.ca.Issue(name, nil, func(cert *x509.Certificate) { cert.NotAfter = end })
}

// fromHost is a connection with a chosen remote address.
type fromHost struct {
	net.Conn
	host byte
}

func (c fromHost) RemoteAddr() net.Addr { return &net.TCPAddr{IP: net.IPv4(192, 0, 2, c.host)} }

// connectFrom makes a handshake over a pipe, and returns a function that closes the connection.
func (c *clientsFixture) connectFrom(host byte, pair *servertest.Pair) (closeConn func()) {
	near, far := net.Pipe()
	c.t.Cleanup(func() { far.Close() })
	cfg := c.ca.ClientConfig(pair)
	cfg.ServerName = "127.0.0.1"
	go tls.Client(far, cfg).Read(make([]byte, 1))

	conn, err := c.Handshake(c.t.Context(), fromHost{near, host}, tls.Server, c.ServerConfig(false))
	require.NoError(c.t, err)
	return func() { conn.NetConn().Close() }
}

// expect checks the subjects and the days of the expiring certificates.
func (c *clientsFixture) expect(want string) {
	c.t.Helper()
	var got []string
	for _, cert := range c.ExpiringClients() {
		got = append(got, fmt.Sprintf("%s:%d", cert.Subject, cert.Expires.Sub(c.began)/day))
	}
	require.Equal(c.t, want, strings.Join(got, " "))
}

func TestExpiringClients(t *testing.T) {
	t.Run("a connection outlasts the notice and the expiry", func(t *testing.T) {
		c := openForClients(t)
		closeConn := c.connectFrom(1, c.issue("app", 31))
		c.connectFrom(1, c.own)
		c.expect("")
		c.ahead.Store(int64(2 * day))
		c.expect("CN=app:31")
		require.Equal(t, "192.0.2.1", c.ExpiringClients()[0].Host)
		c.ahead.Store(int64(40 * day))
		c.expect("CN=app:31")
		closeConn()
		c.expect("")
	})

	t.Run("a short connection counts for a day", func(t *testing.T) {
		c := openForClients(t)
		job := c.issue("job", 20)
		c.connectFrom(1, job)()
		c.connectFrom(2, job)()
		c.connectFrom(1, c.issue("other", 10))()
		c.ahead.Store(int64(day))
		c.expect("CN=other:10 CN=job:20")
		c.ahead.Store(int64(2 * day))
		c.expect("")
	})

	t.Run("a renewal ends it when the old connections have closed", func(t *testing.T) {
		c := openForClients(t)
		closeOld := c.connectFrom(1, c.issue("app", 10))
		c.connectFrom(2, c.issue("app", 365))()
		c.expect("CN=app:10")
		closeOld()
		c.expect("")
	})

	t.Run("without a name, only the same host renews", func(t *testing.T) {
		c := openForClients(t)
		c.connectFrom(1, c.issue("", 10))()
		c.connectFrom(2, c.issue("", 365))()
		c.expect(":10")
		c.connectFrom(1, c.issue("", 365))()
		c.expect("")
	})

	t.Run("memory is bounded", func(t *testing.T) {
		c := openForClients(t)
		for i := range maxExpiringClients + 5 {
			c.connectFrom(1, c.issue(fmt.Sprint(i, strings.Repeat("x", 1000)), 20))
		}
		c.connectFrom(1, c.issue("urgent", 1))()
		all := c.ExpiringClients()
		require.Len(t, all, maxExpiringClients)
		require.Len(t, c.open.recent, maxExpiringClients)
		require.Equal(t, "CN=urgent", all[0].Subject)
		require.Len(t, all[1].Subject, 200)
	})
}

func TestRevokedClients(t *testing.T) {
	c := openForClients(t)
	isRevoked := true
	c.FollowRevocations(func(string) (time.Time, bool) { return time.Now(), isRevoked })
	present := func(name string) {
		leaf := &x509.Certificate{
			Subject: pkix.Name{CommonName: name, Organization: []string{clientOrganization}},
			Issuer:  pkix.Name{OrganizationalUnit: []string{clientsUnit}},
		}
		c.rememberRevoked(leaf, fromHost{host: 1}.RemoteAddr())
	}

	// A client that retries is listed once, and only while its revocation lasts.
	present("shop")
	present("shop")
	require.Len(t, c.RevokedClients(), 1)
	isRevoked = false
	require.Empty(t, c.RevokedClients())

	isRevoked = true
	for i := range 2 * maxRevokedClients {
		present(fmt.Sprint(i))
	}
	require.Len(t, c.RevokedClients(), maxRevokedClients)

	c.ahead.Store(int64(revokedMemory + time.Second))
	require.Empty(t, c.RevokedClients())
}
