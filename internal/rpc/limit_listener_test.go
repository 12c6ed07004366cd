package rpc

import (
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
)

// addressedConn is a connection with the given remote address.
type addressedConn struct {
	net.Conn
	addr string
}

func (c addressedConn) RemoteAddr() net.Addr { return &net.TCPAddr{IP: net.ParseIP(c.addr), Port: 1} }

// limitFixture is a LimitListener in a synctest bubble, with the connections that it accepts.
type limitFixture struct {
	*LimitListener
	t     *testing.T
	pipes *pipes
}

// connect returns both ends of a new connection from an address.
func (f limitFixture) connect(addr string) (client, server net.Conn) {
	client, server = net.Pipe()
	go func() { f.pipes.conns <- addressedConn{server, addr} }()
	server, err := f.Accept()
	require.NoError(f.t, err)
	return client, server
}

// open reports whether the client's end of a connection is still open.
func (f limitFixture) open(client net.Conn) bool {
	if client.SetReadDeadline(time.Now().Add(time.Second)) != nil {
		return false // the error of a pipe whose other end is closed
	}
	_, err := client.Read(make([]byte, 1))
	return errors.Is(err, os.ErrDeadlineExceeded)
}

func withLimitListener(t *testing.T, most int, f func(limitFixture)) {
	synctest.Test(t, func(t *testing.T) {
		p := newPipes()
		f(limitFixture{NewLimitListener(p, most, nil), t, p})
	})
}

// TestEvictsOldestPending: the listener evicts the oldest pending connection of the address that
// has too many, or of all addresses. Connections that have sent nothing are evicted first.
func TestEvictsOldestPending(t *testing.T) {
	withLimitListener(t, 0, func(g limitFixture) {
		g.pendingLimit, g.clientPendingLimit = 4, 3
		clients := map[string]net.Conn{}
		connect := func(name, addr string) net.Conn {
			client, server := g.connect(addr)
			clients[name] = client
			return server
		}
		expect := func(closed ...string) {
			t.Helper()
			for name, client := range clients {
				open := g.open(client)
				require.Equal(t, !contains(closed, name), open, name)
				if !open {
					delete(clients, name)
				}
			}
		}
		speaks := connect("speaks", "10.0.0.1")
		go func() { _, _ = clients["speaks"].Write([]byte("P")) }()
		_, err := speaks.Read(make([]byte, 1))
		require.NoError(t, err)
		asked := connect("asked", "10.0.0.1")
		establishConn(&sniffedConn{Conn: asked})
		establishConn(asked)
		connect("silent 1", "10.0.0.1")
		connect("silent 2", "10.0.0.1")
		expect()
		connect("silent 3", "10.0.0.1")
		expect("silent 1")
		connect("other 1", "10.0.0.2")
		expect()
		connect("other 2", "10.0.0.2")
		expect("silent 2")
		connect("other 3", "10.0.0.3")
		connect("other 4", "10.0.0.4")
		connect("other 5", "10.0.0.5")
		expect("silent 3", "other 1", "other 2")
		for name, client := range clients {
			require.NoError(t, client.Close(), name)
		}
	})
}

func contains(all []string, one string) bool {
	for _, s := range all {
		if s == one {
			return true
		}
	}
	return false
}

// TestConnectionLimit: at the limit of open connections a pending one is evicted, but never an
// established connection.
func TestConnectionLimit(t *testing.T) {
	withLimitListener(t, 2, func(g limitFixture) {
		first, server := g.connect("10.0.0.1")
		establishConn(server)
		second, _ := g.connect("10.0.0.2")
		require.True(t, g.open(second), "nobody needs its place")
		third, server := g.connect("10.0.0.3")
		require.False(t, g.open(second))
		establishConn(server)
		accepted := make(chan error, 1)
		accept := func() {
			_, err := g.Accept()
			accepted <- err
		}
		go accept()
		_, fourth := net.Pipe()
		g.pipes.conns <- addressedConn{fourth, "10.0.0.4"}
		synctest.Wait()
		require.Empty(t, accepted)
		require.True(t, g.open(first))
		require.True(t, g.open(third))
		require.NoError(t, server.Close())
		require.NoError(t, server.Close(), "again, which frees no second place")
		require.NoError(t, <-accepted)
		go accept()
		g.pipes.conns <- errors.New("failed")
		require.EqualError(t, <-accepted, "failed")

		g.mu.Lock()
		last := g.mu.all.oldest()
		g.mu.Unlock()
		establishConn(last)
		go accept()
		_, fifth := net.Pipe()
		g.pipes.conns <- addressedConn{fifth, "10.0.0.5"}
		synctest.Wait()
		require.NoError(t, g.Close())
		require.ErrorIs(t, <-accepted, net.ErrClosed, "it has waited")
	})
}

// dialSilent opens n connections that send word, which may be empty, and nothing more. They stay
// open until the test ends.
func dialSilent(t *testing.T, addr, word string, n int) []net.Conn {
	t.Helper()
	d := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, 2)}}
	all := make([]net.Conn, n)
	for i := range all {
		c, err := d.DialContext(t.Context(), "tcp", addr)
		require.NoError(t, err)
		t.Cleanup(func() { _ = c.Close() })
		_, err = io.WriteString(c, word)
		require.NoError(t, err)
		all[i] = c
	}
	return all
}

// TestSilentConnectionsDoNotBlock: another client's request is answered while many silent
// connections are open.
func TestSilentConnectionsDoNotBlock(t *testing.T) {
	for _, secure := range []bool{false, true} {
		t.Run(fmt.Sprintf("TLS %v", secure), func(t *testing.T) {
			f := startSecure(t, !secure, web, nil)
			word := map[bool]string{false: "PRI * HTTP/2.0\r\n", true: "\x16\x03\x01"}[secure]
			oldest := append(dialSilent(t, f.addr, "", 1100), dialSilent(t, f.addr, word, 100)...)
			scheme, client := "http://", &http.Client{Transport: &http.Transport{}}
			if secure {
				scheme, client = "https://", f.web(t, false)
			}
			defer client.CloseIdleConnections()
			require.Equal(t, "HTTP/1.1 /version", get(t, client, scheme+f.addr+"/version"))
			var cfg *tls.Config
			if secure {
				cfg = f.client
			}
			_, err := pb.NewKVClient(f.dial(t, cfg)).Range(t.Context(), &pb.RangeRequest{Key: []byte("k")})
			require.NoError(t, err)
			for _, c := range oldest {
				require.NoError(t, c.SetReadDeadline(time.Now().Add(-time.Second)))
				_, err := c.Read(make([]byte, 1))
				require.ErrorIs(t, err, os.ErrDeadlineExceeded, "the server waits for it")
			}
		})
	}
}

// TestEstablished: a gRPC connection is established before its first request, an HTTP/1.1
// connection by its first request.
func TestEstablished(t *testing.T) {
	ca := servertest.NewAuthority(t, "authority")
	secure := &tls.Config{
		MinVersion: tls.VersionTLS12, NextProtos: []string{"h2", "http/1.1"},
		Certificates: []tls.Certificate{ca.Issue("server", []string{"127.0.0.1"}).TLSCertificate()},
	}
	for scheme, cfg := range map[string]*tls.Config{"http": nil, "https": secure} {
		t.Run(scheme, func(t *testing.T) {
			gate := NewLimitListener(listen(t), 0, nil)
			f := start(t, gate, nil, func(s *Server, ln net.Listener) error {
				return s.Serve(Endpoint{Listener: ln, Plain: cfg == nil, TLS: cfg, GRPC: true, Handler: web})
			})
			newcomers := func(n int) {
				require.Eventually(t, func() bool {
					gate.mu.Lock()
					defer gate.mu.Unlock()
					return gate.mu.all.len() == n
				}, 10*time.Second, time.Millisecond)
			}
			creds := insecure.NewCredentials()
			if cfg != nil {
				creds = credentials.NewTLS(ca.ClientConfig(nil))
			}
			idle, err := grpc.NewClient(f.addr, grpc.WithTransportCredentials(creds))
			require.NoError(t, err)
			defer func() { require.NoError(t, idle.Close()) }()
			idle.Connect()
			for state := idle.GetState(); state != connectivity.Ready; state = idle.GetState() {
				require.True(t, idle.WaitForStateChange(t.Context(), state))
			}
			newcomers(0)
			client := &http.Client{Transport: &http.Transport{TLSClientConfig: ca.ClientConfig(nil)}}
			defer client.CloseIdleConnections()
			get(t, client, scheme+"://"+f.addr)
			newcomers(0)
			dialSilent(t, f.addr, "", 1)
			newcomers(1)
		})
	}
}

// closing is a connection that records its Close.
type closing struct {
	net.Conn
	begins func()
}

func (c closing) Close() error {
	c.begins()
	return c.Conn.Close()
}

// TestEvictedIsNotEstablished: a request that arrives while its connection is being evicted is not
// served.
func TestEvictedIsNotEstablished(t *testing.T) {
	withLimitListener(t, 0, func(g limitFixture) {
		g.clientPendingLimit = 1
		client, server := g.connect("10.0.0.1")
		late := true
		c := server.(*limitedConn)
		c.Conn = closing{c.Conn, func() { late = establishConn(server) }}
		other, asked := g.connect("10.0.0.1")
		require.False(t, g.open(client))
		require.False(t, late)
		require.True(t, establishConn(asked))
		g.connect("10.0.0.1")
		require.True(t, g.open(other))
	})
}
