package rpc

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"math"
	"net"
	"net/http"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
	"go.uber.org/zap/zaptest/observer"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// pipes is a listener whose connections are created by the test.
type pipes struct {
	conns  chan any // a net.Conn or an error
	closed chan struct{}
	once   sync.Once
}

func newPipes() *pipes { return &pipes{conns: make(chan any), closed: make(chan struct{})} }

func (p *pipes) Accept() (net.Conn, error) {
	select {
	case c := <-p.conns:
		if err, ok := c.(error); ok {
			return nil, err
		}
		return c.(net.Conn), nil
	case <-p.closed:
		return nil, net.ErrClosed
	}
}

func (p *pipes) Close() error {
	p.once.Do(func() { close(p.closed) })
	return nil
}

func (p *pipes) Addr() net.Addr { return &net.UnixAddr{Name: "pipe", Net: "unix"} }

// dial returns the client's end of a new connection.
func (p *pipes) dial() net.Conn {
	client, server := net.Pipe()
	p.conns <- server
	return client
}

// splitting runs f with a splitter in a synctest bubble.
func splitting(t *testing.T, f func(t *testing.T, p *pipes, s *splitter)) {
	synctest.Test(t, func(t *testing.T) {
		p := newPipes()
		s := newSplitter(p, sniffProtocol)
		for _, k := range []protocol{protocolOther, protocolHTTP2, protocolTLS} {
			s.addBranch(k)
		}
		ended := make(chan error, 1)
		go func() { ended <- s.run() }()
		f(t, p, s)
		require.NoError(t, s.close())
		require.NoError(t, s.close(), "again")
		require.Error(t, <-ended)
		_, err := s.branches[protocolOther].Accept()
		require.ErrorIs(t, err, net.ErrClosed)
	})
}

func TestSplit(t *testing.T) {
	for name, test := range map[string]struct {
		writes []string
		kind   protocol
	}{
		"HTTP/2":                {[]string{preface + "rest"}, protocolHTTP2},
		"HTTP/2, one by one":    {[]string{"P", "RI * HTTP/2.0\r\n\r\nSM\r\n\r", "\n", "rest"}, protocolHTTP2},
		"HTTP/1":                {[]string{"GET / HTTP/1.1\r\n"}, protocolOther},
		"PRI but not HTTP/2":    {[]string{"PRI", " * HTTP/1.1"}, protocolOther},
		"PUT begins like it":    {[]string{"P", "UT / HTTP/1.1"}, protocolOther},
		"TLS":                   {[]string{"\x16", "\x03\x01"}, protocolTLS},
		"anything else is HTTP": {[]string{"\x00"}, protocolOther},
	} {
		t.Run(name, func(t *testing.T) {
			splitting(t, func(t *testing.T, p *pipes, s *splitter) {
				client := p.dial()
				want := ""
				for _, w := range test.writes {
					want += w
				}
				go func() {
					for _, w := range test.writes {
						if _, err := io.WriteString(client, w); err != nil {
							return
						}
					}
				}()
				branch := s.branches[test.kind]
				require.Equal(t, p.Addr(), branch.Addr())
				conn, err := branch.Accept()
				require.NoError(t, err)
				// The read deadline of the detection has been removed.
				time.Sleep(2 * sniffTimeout)
				got := make([]byte, len(want))
				_, err = io.ReadFull(conn, got)
				require.NoError(t, err)
				require.Equal(t, want, string(got))
			})
		})
	}
}

func TestSilentConnectionIsClosed(t *testing.T) {
	splitting(t, func(t *testing.T, p *pipes, _ *splitter) {
		begin := time.Now()
		for _, said := range []string{"", "PRI"} {
			client := p.dial()
			if said != "" {
				_, err := io.WriteString(client, said)
				require.NoError(t, err)
			}
			_, err := client.Read(make([]byte, 1))
			require.ErrorIs(t, err, io.EOF)
		}
		require.Equal(t, 2*sniffTimeout, time.Since(begin))
	})
}

func TestCloseEndsSniffing(t *testing.T) {
	splitting(t, func(t *testing.T, p *pipes, s *splitter) {
		silent, waiting := p.dial(), p.dial()
		_, err := io.WriteString(waiting, "G") // of a known protocol, but no server accepts it
		require.NoError(t, err)
		synctest.Wait()
		require.NoError(t, s.close())
		for _, c := range []net.Conn{silent, waiting} {
			_, err := c.Read(make([]byte, 1))
			require.ErrorIs(t, err, io.EOF)
		}
		late, server := net.Pipe()
		require.False(t, s.trackConn(server))
		_, err = late.Read(make([]byte, 1))
		require.ErrorIs(t, err, io.EOF)
	})
}

// passing is a temporary error of Accept, such as a lack of file descriptors.
type passing struct{ error }

func (passing) Temporary() bool { return true }

func TestAcceptIsRepeated(t *testing.T) {
	splitting(t, func(t *testing.T, p *pipes, s *splitter) {
		begin := time.Now()
		for range 4 {
			p.conns <- passing{errors.New("too many open files")}
		}
		client := p.dial()
		require.Equal(t, (5+10+20+40)*time.Millisecond, time.Since(begin))
		_, err := io.WriteString(client, "G")
		require.NoError(t, err)
		_, err = s.branches[protocolOther].Accept()
		require.NoError(t, err)
		p.conns <- passing{errors.New("too many open files")} // and close meanwhile
		synctest.Wait()
	})
}

// TestProtocolWithoutBranch: a connection of a protocol without a branch is closed.
func TestProtocolWithoutBranch(t *testing.T) {
	splitting(t, func(t *testing.T, p *pipes, s *splitter) {
		s.branches[protocolTLS] = nil
		client := p.dial()
		_, err := io.WriteString(client, "\x16")
		require.NoError(t, err)
		_, err = client.Read(make([]byte, 1))
		require.ErrorIs(t, err, io.EOF)
	})
}

// TestHalfClosed: the server can shut down its write side of a split connection while the client
// still sends.
func TestHalfClosed(t *testing.T) {
	ln := listen(t)
	defer ln.Close()
	client, err := net.Dial("tcp", ln.Addr().String())
	require.NoError(t, err)
	defer client.Close()
	conn, err := ln.Accept()
	require.NoError(t, err)
	defer conn.Close()
	ours := &sniffedConn{Conn: conn, sniffed: []byte("a")}
	require.NoError(t, ours.CloseWrite())
	_, err = client.Read(make([]byte, 1))
	require.ErrorIs(t, err, io.EOF)
	_, err = client.Write([]byte("bc"))
	require.NoError(t, err)
	got := make([]byte, 3)
	_, err = io.ReadFull(ours, got)
	require.NoError(t, err)
	require.Equal(t, "abc", string(got))

	one, other := net.Pipe()
	defer other.Close()
	require.ErrorIs(t, (&sniffedConn{Conn: one}).CloseWrite(), errors.ErrUnsupported)
}

// secured is a server that serves some or all of its connections with TLS.
type secured struct {
	*fixture
	ca     *servertest.Authority
	client *tls.Config
	// peers are the callers as the handlers saw them, the newest last.
	peers chan *peer.Peer
}

// startSecure serves gRPC and, unless handler is nil, HTTP. All connections use TLS, unless plain
// ones are enabled too.
func startSecure(t *testing.T, plain bool, handler http.Handler, change func(*Config)) *secured {
	s := &secured{ca: servertest.NewAuthority(t, "authority"), peers: make(chan *peer.Peer, 100)}
	protocols := []string{"h2", "http/1.1"}
	if handler == nil {
		protocols = protocols[:1]
	}
	server := &tls.Config{
		MinVersion: tls.VersionTLS12, NextProtos: protocols,
		Certificates: []tls.Certificate{s.ca.Issue("server", []string{"127.0.0.1"}).TLSCertificate()},
		ClientAuth:   tls.RequireAndVerifyClientCert, ClientCAs: s.ca.CertPool(),
	}
	s.client = s.ca.ClientConfig(s.ca.Issue("alice", nil))
	s.fixture = start(t, listen(t), func(c *Config) {
		c.Unary = append(c.Unary,
			func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
				p, _ := peer.FromContext(ctx)
				s.peers <- p
				return next(ctx, req)
			})
		if change != nil {
			change(c)
		}
	}, func(srv *Server, ln net.Listener) error {
		return srv.Serve(Endpoint{Listener: ln, Plain: plain, TLS: server, GRPC: true, Handler: handler})
	})
	require.NoError(t, s.conn.Close())
	var err error
	s.conn, err = grpc.NewClient(s.addr, grpc.WithTransportCredentials(credentials.NewTLS(s.client)))
	require.NoError(t, err)
	return s
}

func (s *secured) dial(t *testing.T, cfg *tls.Config) *grpc.ClientConn {
	creds := insecure.NewCredentials()
	if cfg != nil {
		creds = credentials.NewTLS(cfg)
	}
	conn, err := grpc.NewClient(s.addr, grpc.WithTransportCredentials(creds))
	require.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	return conn
}

// web returns a client for HTTP/1.1 or HTTP/2.
func (s *secured) web(t *testing.T, http2 bool) *http.Client {
	transport := &http.Transport{TLSClientConfig: s.client.Clone(), ForceAttemptHTTP2: http2}
	t.Cleanup(transport.CloseIdleConnections)
	return &http.Client{Transport: transport}
}

// TestSecure serves gRPC and HTTP with TLS, on one port and on separate ports, with and without
// plain connections beside them.
func TestSecure(t *testing.T) {
	for _, plain := range []bool{false, true} {
		for _, handler := range []http.Handler{web, nil} {
			t.Run(fmt.Sprintf("plain %v, HTTP %v", plain, handler != nil), func(t *testing.T) {
				f := startSecure(t, plain, handler, func(c *Config) { c.MaxConnections = 100 })
				require.NoError(t, f.put(t.Context()))
				info, ok := (<-f.peers).AuthInfo.(credentials.TLSInfo)
				require.True(t, ok)
				require.Equal(t, "alice", info.State.VerifiedChains[0][0].Subject.CommonName)
				require.Equal(t, credentials.PrivacyAndIntegrity, info.SecurityLevel)
				f.watch(t, t.Context())

				_, err := pb.NewKVClient(f.dial(t, nil)).Range(t.Context(), &pb.RangeRequest{Key: []byte("k")})
				if plain {
					require.NoError(t, err)
					_, ok := (<-f.peers).AuthInfo.(credentials.TLSInfo)
					require.False(t, ok)
				} else {
					require.Equal(t, codes.Unavailable, status.Code(err))
				}
				if handler != nil {
					require.Equal(t, "HTTP/1.1 /x", get(t, f.web(t, false), "https://"+f.addr+"/x"))
					require.Equal(t, "HTTP/2.0 /x", get(t, f.web(t, true), "https://"+f.addr+"/x"))
					if plain {
						require.Equal(t, "HTTP/1.1 /x", get(t, http.DefaultClient, "http://"+f.addr+"/x"))
					}
				}
				_, err = pb.NewKVClient(f.dial(t, f.ca.ClientConfig(nil))).Range(t.Context(),
					&pb.RangeRequest{Key: []byte("k")})
				require.Equal(t, codes.Unavailable, status.Code(err))
				require.NoError(t, f.server.Shutdown(t.Context()))
				require.NoError(t, <-f.served)
				line := f.logs.FilterMessage("rejected connection on client endpoint").
					FilterField(zap.String("server-name", "")).All()[0]
				require.Equal(t, zapcore.WarnLevel, line.Level)
				require.Contains(t, line.ContextMap()["remote-addr"], "127.0.0.1:")
			})
		}
	}
}

// TestSecureHTTPOnly: a TLS listener for HTTP alone refuses gRPC.
func TestSecureHTTPOnly(t *testing.T) {
	slowtest.Skip(t)
	ca := servertest.NewAuthority(t, "authority")
	cfg := &tls.Config{
		MinVersion: tls.VersionTLS12, NextProtos: []string{"h2", "http/1.1"},
		Certificates: []tls.Certificate{ca.Issue("server", []string{"127.0.0.1"}).TLSCertificate()},
	}
	for _, plain := range []bool{false, true} {
		f := start(t, listen(t), nil, func(s *Server, ln net.Listener) error {
			return s.Serve(Endpoint{Listener: ln, Plain: plain, TLS: cfg, Handler: web})
		})
		s := &secured{fixture: f, client: ca.ClientConfig(nil)}
		require.Equal(t, "HTTP/2.0 /x", get(t, s.web(t, true), "https://"+f.addr+"/x"))
		_, err := pb.NewKVClient(s.dial(t, s.client)).Range(t.Context(), &pb.RangeRequest{})
		require.Equal(t, codes.Unknown, status.Code(err), "the answer is no gRPC")
		if plain {
			require.Equal(t, "HTTP/1.1 /x", get(t, http.DefaultClient, "http://"+f.addr+"/x"))
		}
		require.NoError(t, f.server.Shutdown(t.Context()))
		require.NoError(t, <-f.served)
	}
}

// TestSecureNeedsHTTP2: a TLS listener for gRPC alone serves only clients that negotiate h2.
func TestSecureNeedsHTTP2(t *testing.T) {
	f := startSecure(t, false, nil, nil)
	conn, err := tls.Dial("tcp", f.addr, f.client)
	require.NoError(t, err)
	defer conn.Close()
	_, err = conn.Read(make([]byte, 1))
	require.Error(t, err)
}

func TestSecureFailures(t *testing.T) {
	f := startSecure(t, false, web, nil)
	cfg := &tls.Config{
		MinVersion:   tls.VersionTLS12,
		NextProtos:   []string{"h2"},
		Certificates: []tls.Certificate{f.ca.Issue("x", nil).TLSCertificate()},
	}
	for i := range 100 { // one kind of connection may fail before the next is served
		ln := listen(t)
		require.NoError(t, ln.Close())
		err := f.server.Serve(Endpoint{Listener: ln, Plain: i%2 == 0, TLS: cfg, GRPC: true, Handler: web})
		require.ErrorIs(t, err, net.ErrClosed)
	}
	ln := listen(t)
	require.NoError(t, ln.Close())
	err := f.server.Serve(Endpoint{Listener: ln, TLS: cfg, GRPC: true})
	require.ErrorIs(t, err, net.ErrClosed)
	for _, ep := range []Endpoint{{}, {Listener: ln, Plain: true}, {Listener: ln, GRPC: true}} {
		require.ErrorIs(t, f.server.Serve(ep), errInvalidEndpoint)
	}
}

// TestSecureStreamLimit: net/http's HTTP/2 server has the same limit of concurrent streams as the
// gRPC transport.
func TestSecureStreamLimit(t *testing.T) {
	limits := map[uint32]uint32{7: 7, 0: 0, math.MaxUint32: 0}
	for limit, want := range limits {
		f := startSecure(t, false, web, func(c *Config) { c.MaxConcurrentStreams = limit })
		cfg := f.client.Clone()
		cfg.NextProtos = []string{"h2"}
		conn, err := tls.Dial("tcp", f.addr, cfg)
		require.NoError(t, err)
		_, err = io.WriteString(conn, http2.ClientPreface)
		require.NoError(t, err)
		framer := http2.NewFramer(conn, conn)
		require.NoError(t, framer.WriteSettings())
		frame, err := framer.ReadFrame()
		require.NoError(t, err)
		got, ok := frame.(*http2.SettingsFrame).Value(http2.SettingMaxConcurrentStreams)
		require.Equal(t, want > 0, ok, "no limit is not told")
		require.Equal(t, want, got)
		require.NoError(t, conn.Close())
	}
}

// TestSecurePings: net/http's HTTP/2 server pings like the gRPC transport, and not at all if either
// time is 0.
func TestSecurePings(t *testing.T) {
	for _, test := range []struct{ interval, timeout, wantInterval, wantTimeout time.Duration }{
		{time.Hour, time.Minute, time.Hour, time.Minute},
		{time.Hour, 0, 0, 0},
		{0, time.Minute, 0, 0},
	} {
		s := &Server{
			cfg: Config{
				KeepAlive: KeepAlive{Interval: test.interval, Timeout: test.timeout},
				Intake:    request.NewDefaultIntake(),
				Logger:    zap.NewNop(),
			},
		}
		got := s.newHTTPServer(Endpoint{Handler: web}).HTTP2
		require.Equal(t, test.wantInterval, got.SendPingTimeout)
		require.Equal(t, test.wantTimeout, got.PingTimeout)
	}
}

// forEachEndpoint runs a test on each kind of endpoint that serves gRPC.
func forEachEndpoint(t *testing.T, test func(t *testing.T, f *fixture)) {
	t.Run("plain", func(t *testing.T) { test(t, startBoth(t, nil)) })
	t.Run("TLS", func(t *testing.T) { test(t, startSecure(t, false, nil, nil).fixture) })
	t.Run("TLS, with HTTP", func(t *testing.T) { test(t, startSecure(t, false, web, nil).fixture) })
}

// tlsListening runs f with a TLS listener in a bubble of its own time.
func tlsListening(
	t *testing.T, f func(t *testing.T, p *pipes, l *TLSListener, ca *servertest.Authority, logs *observer.ObservedLogs),
) {
	synctest.Test(t, func(t *testing.T) {
		ca := servertest.NewAuthority(t, "authority")
		cfg := &tls.Config{
			MinVersion:   tls.VersionTLS12,
			Certificates: []tls.Certificate{ca.Issue("s", []string{"s"}).TLSCertificate()},
		}
		core, logs := observer.New(zapcore.DebugLevel)
		p := newPipes()
		l := NewTLSListener(p, cfg, nil, zap.New(core), "peer")
		require.Equal(t, p.Addr(), l.Addr())
		f(t, p, l, ca, logs)
		require.NoError(t, l.Close())
		_, err := l.Accept()
		require.ErrorIs(t, err, net.ErrClosed)
	})
}

// TestHandshakesDoNotWait: a silent connection does not delay other handshakes, and is closed after
// ten seconds.
func TestHandshakesDoNotWait(t *testing.T) {
	tlsListening(t, func(
		t *testing.T, p *pipes, l *TLSListener, ca *servertest.Authority, logs *observer.ObservedLogs,
	) {
		begin := time.Now()
		silent := p.dial()
		cfg := ca.ClientConfig(nil)
		cfg.ServerName = "s"
		quick := tls.Client(p.dial(), cfg)
		go func() { _ = quick.Handshake() }()
		conn, err := l.Accept()
		require.NoError(t, err)
		require.True(t, conn.(*tls.Conn).ConnectionState().HandshakeComplete)
		require.NoError(t, conn.(*tls.Conn).NetConn().Close())
		_, err = silent.Read(make([]byte, 1))
		require.ErrorIs(t, err, io.EOF)
		require.Equal(t, handshakeTimeout, time.Since(begin))
		synctest.Wait()
		line := logs.FilterMessage("rejected connection on peer endpoint").All()[0]
		require.Equal(t, zapcore.WarnLevel, line.Level)
		require.Equal(t, "context deadline exceeded", line.ContextMap()["error"])
	})
}

// TestWithdrawnHandshake: a client that disconnects during its handshake causes no warning.
func TestWithdrawnHandshake(t *testing.T) {
	tlsListening(t, func(t *testing.T, p *pipes, _ *TLSListener, _ *servertest.Authority, logs *observer.ObservedLogs) {
		require.NoError(t, p.dial().Close())
		synctest.Wait()
		require.Equal(t, zapcore.DebugLevel, logs.FilterMessage("rejected connection on peer endpoint").All()[0].Level)
	})
}

// TestCloseEndsHandshakes: Close waits neither for silent clients nor for a call of Accept.
func TestCloseEndsHandshakes(t *testing.T) {
	tlsListening(t, func(t *testing.T, p *pipes, l *TLSListener, ca *servertest.Authority, _ *observer.ObservedLogs) {
		silent := p.dial()
		cfg := ca.ClientConfig(nil)
		cfg.ServerName = "s"
		waiting := tls.Client(p.dial(), cfg)
		require.NoError(t, waiting.Handshake())
		synctest.Wait()
		begin := time.Now()
		require.NoError(t, l.Close())
		require.Equal(t, begin, time.Now())
		for _, conn := range []net.Conn{silent, waiting} {
			_, err := conn.Read(make([]byte, 1))
			require.Error(t, err)
		}
	})
}

// TestRefusalBeforeTheBody: if a handler does not read the request's body, the client gets
// net/http's response without a reset, unless it sends the body slowly.
func TestRefusalBeforeTheBody(t *testing.T) {
	answered := make(chan struct{}, 1)
	refuse := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		http.Error(w, "no", http.StatusForbidden)
		answered <- struct{}{}
	})
	ca := servertest.NewAuthority(t, "authority")
	f := start(t, listen(t), nil, func(s *Server, ln net.Listener) error {
		return s.Serve(Endpoint{Listener: ln, Handler: refuse, TLS: &tls.Config{ // without gRPC, net/http serves it
			MinVersion: tls.VersionTLS12, NextProtos: []string{"h2"},
			Certificates: []tls.Certificate{ca.Issue("server", []string{"127.0.0.1"}).TLSCertificate()},
		}})
	})

	cfg := ca.ClientConfig(nil)
	cfg.NextProtos = []string{"h2"}
	conn, err := tls.Dial("tcp", f.addr, cfg)
	require.NoError(t, err)
	defer func() { _ = conn.Close() }()
	_, err = io.WriteString(conn, http2.ClientPreface)
	require.NoError(t, err)
	fr := http2.NewFramer(conn, conn)
	require.NoError(t, fr.WriteSettings())
	var block bytes.Buffer
	enc := hpack.NewEncoder(&block)
	for _, field := range [][2]string{{":method", "POST"}, {":scheme", "https"}, {":path", "/"}, {":authority", "a"}} {
		require.NoError(t, enc.WriteField(hpack.HeaderField{Name: field[0], Value: field[1]}))
	}
	require.NoError(t, fr.WriteHeaders(http2.HeadersFrameParam{
		StreamID:      1,
		BlockFragment: block.Bytes(),
		EndHeaders:    true,
	}))
	<-answered
	const pings = 20 // enough time for a response that does not wait for the body
	for n := range byte(pings + 1) {
		if n == pings {
			require.NoError(t, fr.WriteData(1, true, []byte("body")))
		}
		require.NoError(t, fr.WritePing(false, [8]byte{n}))
		for acked, ended := false, n < pings; !acked || !ended; {
			frame, err := fr.ReadFrame()
			require.NoError(t, err)
			require.NotEqual(t, http2.FrameRSTStream, frame.Header().Type)
			acked = acked || frame.Header().Type == http2.FramePing
			ended = ended || frame.Header().StreamID == 1 && frame.Header().Flags.Has(http2.FlagDataEndStream)
		}
	}
}
