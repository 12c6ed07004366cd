package rpc

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/encoding/gzip"

	"github.com/dolmen-io/dolmen/internal/base/machine"
	"github.com/dolmen-io/dolmen/internal/config/live"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// largeBytes is about the size of the large requests, and intakeBytes has room for eight of them.
const largeBytes, intakeBytes = 500_000, 4 << 20

// intakeOf returns an intake in which requests may reserve limit bytes.
func intakeOf(limit int64) *request.Intake {
	return request.NewIntake(machine.DivideMemory(16*limit, machine.Memory{}))
}

// uploads is a server whose handlers hold large requests until proceed is closed.
type uploads struct {
	pipes   *pipes
	client  *tls.Config
	intake  *request.Intake
	serving atomic.Int64
	proceed chan struct{}
	written atomic.Int64 // by all clients
	dialled atomic.Int64
}

func (u *uploads) serve(size int) {
	if size > request.LargeRequest {
		u.serving.Add(1)
		<-u.proceed
	}
}

// meteredConn counts what a client writes, and loses all that follows the first bytes.
type meteredConn struct {
	net.Conn
	written *atomic.Int64
	left    int
}

func (c *meteredConn) Write(p []byte) (int, error) {
	if c.left -= len(p); c.left < 0 {
		return len(p), nil
	}
	n, err := c.Conn.Write(p)
	c.written.Add(int64(n))
	return n, err
}

// numberedPipes gives each connection an address of its own.
type numberedPipes struct {
	*pipes
	last *atomic.Int64
}

func (p numberedPipes) Accept() (net.Conn, error) {
	conn, err := p.pipes.Accept()
	if err != nil {
		return nil, err
	}
	return loopbackConn{conn, &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: int(p.last.Add(1))}}, nil
}

// uploadWay opens a connection that carries so many bytes, and returns a function that sends a
// request on it.
type uploadWay func(t *testing.T, u *uploads, carries int) (send func(size int) error)

func overGRPC(options ...grpc.CallOption) uploadWay {
	return func(t *testing.T, u *uploads, carries int) func(int) error {
		conn, err := grpc.NewClient("passthrough:///s", grpc.WithTransportCredentials(credentials.NewTLS(u.client)),
			grpc.WithContextDialer(func(context.Context, string) (net.Conn, error) {
				return &meteredConn{u.pipes.dial(), &u.written, carries}, nil
			}))
		require.NoError(t, err)
		t.Cleanup(func() { _ = conn.Close() })
		return func(size int) error {
			_, err := pb.NewKVClient(conn).Range(t.Context(), &pb.RangeRequest{Key: make([]byte, size)}, options...)
			return err
		}
	}
}

func overJSON(isHTTP2, hasLength bool) uploadWay {
	return func(t *testing.T, u *uploads, carries int) func(int) error {
		transport := &http.Transport{
			TLSClientConfig: u.client.Clone(), ForceAttemptHTTP2: isHTTP2, MaxConnsPerHost: 1,
			DialContext: func(context.Context, string, string) (net.Conn, error) {
				conn := u.pipes.dial()
				t.Cleanup(func() { _ = conn.Close() })
				return &meteredConn{conn, &u.written, carries}, nil
			},
		}
		return func(size int) error {
			var body io.Reader = bytes.NewReader(make([]byte, size/jsonWeight))
			if !hasLength {
				body = io.MultiReader(body)
			}
			post, err := http.NewRequestWithContext(t.Context(), http.MethodPost, "https://s/v3/kv/put", body)
			require.NoError(t, err)
			response, err := transport.RoundTrip(post)
			if err != nil {
				return err
			}
			text, err := io.ReadAll(response.Body)
			if response.StatusCode != http.StatusOK {
				err = fmt.Errorf("%d %s", response.StatusCode, text)
			}
			return errors.Join(err, response.Body.Close())
		}
	}
}

// forEachUploadWay runs a test in a bubble, with each kind of request.
func forEachUploadWay(t *testing.T, test func(*testing.T, *uploads, uploadWay)) {
	for name, c := range map[string]struct {
		way     uploadWay
		hasHTTP bool
	}{
		"gRPC alone":           {overGRPC(), false},
		"gRPC beside HTTP":     {overGRPC(), true},
		"JSON over HTTP1":      {overJSON(false, true), true},
		"JSON over HTTP2":      {overJSON(true, true), true},
		"JSON without length":  {overJSON(false, false), true},
		"HTTP2 without length": {overJSON(true, false), true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { test(t, startUploads(t, c.hasHTTP), c.way) })
		})
	}
}

func startUploads(t *testing.T, hasHTTP bool) *uploads {
	ca := servertest.NewAuthority(t, "authority")
	u := &uploads{
		pipes: newPipes(), client: ca.ClientConfig(nil), intake: intakeOf(intakeBytes),
		proceed: make(chan struct{}),
	}
	u.client.ServerName = "s"
	ep := Endpoint{Listener: numberedPipes{u.pipes, &u.dialled}, GRPC: true, TLS: &tls.Config{
		MinVersion: tls.VersionTLS12, NextProtos: []string{"h2", "http/1.1"},
		Certificates: []tls.Certificate{ca.Issue("s", []string{"s"}).TLSCertificate()},
	}}
	if hasHTTP {
		ep.Handler = http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			if n, err := io.Copy(io.Discard, r.Body); err == nil {
				u.serve(int(n))
			}
		})
	}

	start(t, u.pipes, func(c *Config) {
		c.Intake, c.Live = u.intake, live.New(live.Settings{})
		c.ElectionTimeout = time.Minute
		c.Unary = append(c.Unary,
			func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
				u.serve(len(req.(*pb.RangeRequest).GetKey()))
				return next(ctx, req)
			})
	}, func(s *Server, _ net.Listener) error { return s.Serve(ep) })
	return u
}

// sendLarge sends n large requests on each of so many connections. It returns when all are blocked.
func (u *uploads) sendLarge(t *testing.T, way uploadWay, connections, n, carries int) (results chan error) {
	results = make(chan error, connections*n)
	for range connections {
		send := way(t, u, carries)
		for range n {
			go func() { results <- send(largeBytes) }()
			synctest.Wait()
		}
	}
	return results
}

func (u *uploads) requireAllSucceed(t *testing.T, results chan error) {
	close(u.proceed)
	for range cap(results) {
		require.NoError(t, <-results)
	}
	synctest.Wait()
	require.Zero(t, u.intake.Reserved())
}

const unlimited = 1 << 40

// TestLargeRequestsTakeTurns: the server reads only the large requests that fit its memory. The
// others wait, and small ones pass them.
func TestLargeRequestsTakeTurns(t *testing.T) {
	forEachUploadWay(t, func(t *testing.T, u *uploads, way uploadWay) {
		const senders = 30
		results := u.sendLarge(t, way, senders, 1, unlimited)
		require.LessOrEqual(t, u.serving.Load(), int64(intakeBytes/largeBytes))
		require.Less(t, u.written.Load(), int64(intakeBytes+senders*100_000))
		require.NoError(t, way(t, u, unlimited)(10_000))
		u.requireAllSucceed(t, results)
	})
}

// TestRequestsBelowAWindowTakeTurns: a request reserves memory even if it can arrive unasked.
func TestRequestsBelowAWindowTakeTurns(t *testing.T) {
	forEachUploadWay(t, func(t *testing.T, u *uploads, way uploadWay) {
		other, _ := u.intake.Claim(request.Upload{Connection: "a", Bytes: intakeBytes / 2})
		other.Complete()
		rest, _ := u.intake.Claim(request.Upload{Connection: "b", Bytes: intakeBytes / 2})
		rest.Complete()
		defer rest.Release()

		send, result := way(t, u, unlimited), make(chan error)
		go func() { result <- send(60_000) }()
		synctest.Wait()
		require.EqualValues(t, 1, u.intake.Waiting())

		other.Release()
		require.NoError(t, <-result)
	})
}

// TestOneConnectionGetsAQuarter: its further requests wait, and hold up none that is arriving.
func TestOneConnectionGetsAQuarter(t *testing.T) {
	slowtest.Skip(t)
	forEachUploadWay(t, func(t *testing.T, u *uploads, way uploadWay) {
		results := u.sendLarge(t, way, 1, 30, unlimited)
		require.LessOrEqual(t, u.serving.Load(), int64(intakeBytes/4/largeBytes))
		require.LessOrEqual(t, u.intake.Reserved(), int64(intakeBytes/4))
		u.requireAllSucceed(t, results)
	})
}

// TestStalledUploads: clients that stop sending lose their memory to one that waits.
func TestStalledUploads(t *testing.T) {
	forEachUploadWay(t, func(t *testing.T, u *uploads, way uploadWay) {
		u.sendLarge(t, way, 3*intakeBytes/largeBytes, 1, 150_000)
		close(u.proceed)
		require.NoError(t, way(t, u, unlimited)(largeBytes))
		require.Positive(t, u.intake.Refused())
	})
}

// TestCompressedUploads: a request counts with the size that it has after decompression.
func TestCompressedUploads(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		u := startUploads(t, false)
		results := u.sendLarge(t, overGRPC(grpc.UseCompressor(gzip.Name)), 1, 10, unlimited)
		require.EqualValues(t, 2, u.serving.Load())
		u.requireAllSucceed(t, results)
	})
}

// TestFullIntake: a request for which not even the buffers have room is refused with etcd's error.
func TestFullIntake(t *testing.T) {
	forEachUploadWay(t, func(t *testing.T, u *uploads, way uploadWay) {
		for u.intake.Refused() == 0 {
			claim, _ := u.intake.Claim(request.Upload{
				Connection: new(int), Bytes: intakeBytes / 4, Window: request.LargeRequest, Abort: func() {},
			})
			claim.Complete()
			defer claim.Release()
		}
		err := way(t, u, unlimited)(largeBytes)
		require.ErrorContains(t, err, rpctypes.ErrTooManyRequests.Error())
	})
}

// TestSocketMessages: a large message of a websocket waits for its memory, and a small one does
// not.
func TestSocketMessages(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		intake := intakeOf(1 << 20)
		s := &Server{cfg: Config{Intake: intake, Live: live.New(live.Settings{})}}
		other, _ := intake.Claim(request.Upload{Connection: "other", Bytes: 1 << 20})

		var read atomic.Int64
		handler := s.reserveJSON(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			for _, size := range []int{request.LargeRequest, largeBytes, largeBytes} {
				message, _ := ReadSocketMessage(r.Context(), bytes.NewReader(make([]byte, size)), func() {})
				read.Add(int64(len(message)))
			}
		}))
		upgrade := httptest.NewRequest(http.MethodGet, "/v3/watch", nil)
		upgrade.Header.Set("Upgrade", "websocket")
		go handler.ServeHTTP(httptest.NewRecorder(), upgrade)
		synctest.Wait()
		require.EqualValues(t, request.LargeRequest, read.Load())

		other.Release()
		synctest.Wait()
		require.EqualValues(t, request.LargeRequest+2*largeBytes, read.Load())
		require.Zero(t, intake.Reserved())
	})
}
