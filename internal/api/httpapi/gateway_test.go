package httpapi

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coder/websocket"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/dolmen-io/dolmen/internal/config/live"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/rpc"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// services are the services behind the gateway of a test.
type services struct {
	pb.UnimplementedKVServer
	pb.UnimplementedWatchServer
}

// Range returns the number of metadata values that have the key as their name, and one value whose
// length is the limit of the request.
func (services) Range(ctx context.Context, r *pb.RangeRequest) (*pb.RangeResponse, error) {
	if len(r.GetKey()) == 0 {
		return nil, rpctypes.ErrGRPCEmptyKey
	}
	if string(r.GetKey()) == "panic" {
		panic("as asked")
	}
	values := metadata.ValueFromIncomingContext(ctx, string(r.GetKey()))
	return &pb.RangeResponse{
		Header: &pb.ResponseHeader{Revision: 7, ClusterId: 1 << 63},
		Count:  int64(len(values)),
		More:   len(r.GetRangeEnd()) > 0,
		Kvs:    []*mvccpb.KeyValue{{Value: make([]byte, r.GetLimit())}}[:min(1, r.GetLimit())],
	}, nil
}

// Put returns the length of the value as the revision.
func (services) Put(_ context.Context, r *pb.PutRequest) (*pb.PutResponse, error) {
	return &pb.PutResponse{Header: &pb.ResponseHeader{Revision: int64(len(r.GetValue()))}}, nil
}

// Watch responds to each request with the caller's token as the cancel reason. A cancellation of
// watch 5 ends the stream.
func (services) Watch(s pb.Watch_WatchServer) error {
	for {
		r, err := s.Recv()
		if errors.Is(err, io.EOF) {
			<-s.Context().Done()
			return s.Context().Err()
		}
		if err != nil {
			return err
		}
		if r.GetCancelRequest().GetWatchId() == 5 {
			return rpctypes.ErrGRPCWatchCanceled
		}
		if err := s.Send(&pb.WatchResponse{
			CancelReason: fmt.Sprint(metadata.ValueFromIncomingContext(s.Context(), "authorization")),
		}); err != nil {
			return err
		}
	}
}

// voter is an rpc.Membership.
type voter struct{}

func (voter) HasLeader() bool { return true }
func (voter) ServesAll() bool { return true }

func testLimits() *live.Current {
	return live.New(live.Settings{MaxRequestBytes: 1 << 16, MaxTxnOps: 128, SlowRequest: time.Minute})
}

func newGateway(t *testing.T) *Gateway { return newGatewayOn(t, nil) }

func newGatewayOn(t *testing.T, answers *request.Budget) *Gateway {
	server, err := rpc.New(rpc.Config{Live: testLimits(), ElectionTimeout: time.Second,
		Logger: zap.NewNop(), Registry: prometheus.NewRegistry(), Membership: voter{}})
	require.NoError(t, err)
	pb.RegisterKVServer(server, services{})
	pb.RegisterWatchServer(server, services{})
	conn, err := server.DialLoopback()
	require.NoError(t, err)
	g, err := NewGateway(GatewayConfig{
		Conn:           conn,
		Live:           testLimits(),
		ResponseBudget: answers,
	})
	require.NoError(t, err)
	t.Cleanup(func() {
		ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
		defer cancel()
		require.NoError(t, server.Shutdown(ctx))
		g.Close()
		require.NoError(t, conn.Close())
	})
	return g
}

func post(h http.Handler, path, body string, headers ...string) *httptest.ResponseRecorder {
	w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, path, strings.NewReader(body))
	for i := 0; i < len(headers); i += 2 {
		r.Header.Set(headers[i], headers[i+1])
	}
	h.ServeHTTP(w, r)
	return w
}

// errorJSON returns an error with the fields of etcd 3.7 and 3.5.
func errorJSON(code int, message string) string {
	return fmt.Sprintf(`{"code":%d,"message":%q,"error":%[2]q}`, code, message)
}

// TestErrorOfAStream: the error has the fields of etcd 3.7 and 3.5.
func TestErrorOfAStream(t *testing.T) {
	conn := dial(t.Context(), t, newGateway(t), nil)
	require.JSONEq(t,
		`{"error":{"code":1,"message":"etcdserver: watch canceled","grpc_code":1,"http_code":499,"http_status":""}}`,
		ask(t.Context(), t, conn, `{"cancel_request":{"watch_id":5}}`))
}

func TestGateway(t *testing.T) {
	f := newFixture(t, &member{}, func(c *Config) { c.Gateway = newGateway(t) })
	for _, tc := range []struct {
		path, body string
		headers    []string
		status     int
		want       string
	}{
		{"/v3/kv/range", `{"key":"YQ==","unknown":1}`, nil, 200,
			`{"header":{"cluster_id":"9223372036854775808","revision":"7"}}`},
		{"/v3beta/kv/range", `{"key":"YQ==","rangeEnd":"Yg=="}`, nil, 200,
			`{"header":{"cluster_id":"9223372036854775808","revision":"7"},"more":true}`},
		{"/v3/kv/range", `{"key":"YXV0aG9yaXphdGlvbg=="}`, []string{"Authorization", "secret"}, 200,
			`{"header":{"cluster_id":"9223372036854775808","revision":"7"},"count":"1"}`},
		{"/v3/kv/range", `{"key":"Z3JwY2dhdGV3YXktYWNjZXB0"}`, []string{"Accept", "*/*"}, 200,
			`{"header":{"cluster_id":"9223372036854775808","revision":"7"},"count":"1"}`},
		{"/v3/kv/range", ``, nil, 400, errorJSON(3, "etcdserver: key is not provided")},
		{"/v3/kv/range", `{"key":"cGFuaWM="}`, nil, 500,
			errorJSON(13, "dolmen: the request failed unexpectedly; the server's log says why")},
		{"/v3/kv/compaction", `{}`, nil, 501, errorJSON(12, "method Compact not implemented")},
		{"/v3/nothing", `{}`, nil, 404, errorJSON(5, "Not Found")},
		{"/v3/kv/put", `{"value":"` + strings.Repeat("AAAA", 10_000) + `"}`, nil, 200,
			`{"header":{"revision":"30000"}}`},
	} {
		w := post(f.Client, tc.path, tc.body, tc.headers...)
		require.Equal(t, tc.status, w.Code, "%s: %s", tc.path, w.Body)
		require.JSONEq(t, tc.want, w.Body.String(), tc.path)
	}
	require.Equal(t, 501, do(f.Client, http.MethodGet, "/v3/kv/range").Code)
	require.Equal(t, 400, post(f.Client, "/v3/kv/range", `{"key":`).Code)

	large := `{"value":"` + strings.Repeat("AAAA", rpc.MaxMessageBytes(testLimits().Load())/3) + `"}`
	require.Equal(t, 429, post(f.Client, "/v3/kv/put", large).Code, "the services refuse what they do not take")
}

func TestGatewayReadsABoundedBody(t *testing.T) {
	g, limit := newGateway(t), maxBodyBytes(testLimits().Load())
	w := post(g, "/v3/kv/put", `{"value":"`+strings.Repeat("A", int(limit))+`"}`)
	require.Equal(t, 400, w.Code)
	require.Contains(t, w.Body.String(), fmt.Sprintf("the message is larger than %d bytes", limit))
}

func TestProxiesDoNotBufferStreams(t *testing.T) {
	g := newGateway(t)
	watch := post(g, "/v3/watch", `{"create_request":{}} {"cancel_request":{"watch_id":5}}`)
	require.Equal(t, "no", watch.Result().Header.Get("X-Accel-Buffering"))
	require.Empty(t, post(g, "/v3/kv/put", "{}").Header().Get("X-Accel-Buffering"))
}

func TestGatewayIsOffWithoutOne(t *testing.T) {
	require.Equal(t, 404, post(newFixture(t, &member{}, nil).Client, "/v3/kv/range", `{"key":"YQ=="}`).Code)
}

// TestCommonNamesAreNotLost: the gateway refuses a client that is identified by its certificate,
// because its name would be lost.
func TestCommonNamesAreNotLost(t *testing.T) {
	counts := true
	f := newFixture(t, &member{}, func(c *Config) {
		c.Gateway, c.CertificatesNameUsers, c.HasUsers = newGateway(t), true, func() bool { return counts }
	})
	ask := func(path, name string) int {
		r := httptest.NewRequest(http.MethodPost, path, strings.NewReader(`{"key":"YQ=="}`))
		r.TLS = &tls.ConnectionState{
			VerifiedChains: [][]*x509.Certificate{{}, {{Subject: pkix.Name{CommonName: name}}}},
		}
		w := httptest.NewRecorder()
		f.Client.ServeHTTP(w, r)
		if w.Code == http.StatusBadRequest {
			require.Contains(t, w.Body.String(),
				"CommonName of client sending a request against gateway will be ignored")
		}
		return w.Code
	}
	require.Equal(t, 400, ask("/v3/kv/range", "root"))
	require.Equal(t, 400, ask("/v3beta/kv/range", "root"))
	require.Equal(t, 200, ask("/v3/kv/range", ""))
	require.Equal(t, 405, ask("/health", "root"))
	counts = false
	require.Equal(t, 200, ask("/v3/kv/range", "root"))
}

// dial opens a websocket to a gateway.
func dial(ctx context.Context, t *testing.T, h http.Handler, options *websocket.DialOptions) *websocket.Conn {
	server := httptest.NewServer(h)
	t.Cleanup(server.Close)
	conn, resp, err := websocket.Dial(ctx, server.URL+"/v3/watch", options) //nolint:bodyclose // it has none
	require.NoError(t, err)
	if options != nil && options.Subprotocols != nil {
		require.Equal(t, "Bearer", resp.Header.Get("Sec-WebSocket-Protocol"))
	}
	t.Cleanup(func() { _ = conn.CloseNow() })
	return conn
}

func ask(ctx context.Context, t *testing.T, conn *websocket.Conn, message string) string {
	require.NoError(t, conn.Write(ctx, websocket.MessageText, []byte(message)))
	kind, answer, err := conn.Read(ctx)
	require.NoError(t, err)
	require.Equal(t, websocket.MessageText, kind)
	return string(answer)
}

func TestWatchOverAWebsocket(t *testing.T) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	for name, tc := range map[string]struct {
		options *websocket.DialOptions
		seen    string
	}{
		"nobody":      {nil, "[]"},
		"subprotocol": {&websocket.DialOptions{Subprotocols: []string{"Bearer", "secret"}}, "[Bearer secret]"},
		"cookie": {&websocket.DialOptions{
			HTTPHeader: http.Header{"Cookie": {"token=secret"}, "Origin": {"http://else"}},
		}, "[Bearer secret]"},
	} {
		t.Run(name, func(t *testing.T) {
			conn := dial(ctx, t, newGateway(t), tc.options)
			for range 3 {
				require.JSONEq(t, fmt.Sprintf(`{"result":{"cancel_reason":%q}}`, tc.seen),
					ask(ctx, t, conn, `{"create_request":{}}`))
			}
			require.Contains(t, ask(ctx, t, conn, `{"cancel_request":{"watch_id":5}}`), "watch canceled")
			_, _, err := conn.Read(ctx)
			require.Equal(t, websocket.StatusNormalClosure, websocket.CloseStatus(err))
		})
	}
}

// TestClosedWebsockets: the stream ends when the client closes the connection, and when the gateway
// is closed.
func TestClosedWebsockets(t *testing.T) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	g := newGateway(t)
	conn := dial(ctx, t, g, nil)
	ask(ctx, t, conn, `{"create_request":{}}`)
	require.NoError(t, conn.Close(websocket.StatusNormalClosure, ""))
	g.sockets.Wait()

	conn = dial(ctx, t, g, nil)
	ask(ctx, t, conn, `{"create_request":{}}`)
	g.Close()
	var err error
	for err == nil { // a message about the end may come first
		_, _, err = conn.Read(ctx)
	}
	require.NoError(t, ctx.Err())
	server := httptest.NewServer(g)
	defer server.Close()
	_, resp, err := websocket.Dial(ctx, server.URL+"/v3/watch", nil) //nolint:bodyclose // the library has read it
	require.Error(t, err)
	require.Equal(t, http.StatusServiceUnavailable, resp.StatusCode)
	require.Equal(t, 405, post(newGateway(t), "/v3/watch", "", "Connection", "keep-alive, Upgrade", "Upgrade",
		"websocket").Code, "no handshake")
}

// trappedListener has connections whose reader panics once they are armed.
type trappedListener struct {
	net.Listener
	armed atomic.Bool
}

type trappedConn struct {
	net.Conn
	armed *atomic.Bool
}

func (l *trappedListener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	return trappedConn{c, &l.armed}, err
}

func (c trappedConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if c.armed.Load() {
		panic("by the test")
	}
	return n, err
}

// TestPanicsBehindAWebsocket: if the handler or the reader of the client's messages panics, the
// websocket is closed, and the handler around the gateway receives the panic.
func TestPanicsBehindAWebsocket(t *testing.T) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	for name, trap := range map[string]func(*trappedListener, *Gateway){
		"reader":  func(l *trappedListener, _ *Gateway) { l.armed.Store(true) },
		"handler": func(_ *trappedListener, g *Gateway) { g.mux = nil },
	} {
		t.Run(name, func(t *testing.T) {
			g, caught := newGateway(t), make(chan any, 1)
			server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				defer func() { caught <- recover() }()
				g.ServeHTTP(w, r)
			}))
			ln := &trappedListener{Listener: server.Listener}
			server.Listener = ln
			if name == "handler" {
				trap(ln, g)
			}
			server.Start()
			defer server.Close()
			conn, _, err := websocket.Dial(ctx, server.URL+"/v3/watch", nil) //nolint:bodyclose // it has none
			require.NoError(t, err)
			defer func() { _ = conn.CloseNow() }()
			if name == "reader" {
				ask(ctx, t, conn, `{"create_request":{}}`)
				trap(ln, g)
				require.NoError(t, conn.Write(ctx, websocket.MessageText, []byte(`{"create_request":{}}`)))
			}
			require.NotNil(t, <-caught)
			for err == nil { // a message about the end may come first
				_, _, err = conn.Read(ctx)
			}
			require.NoError(t, ctx.Err())
			g.sockets.Wait()
		})
	}
}

func TestForwardedHeaders(t *testing.T) {
	for protocol, want := range map[string]string{
		"Bearer,x":  "Bearer x",
		"Bearer, x": "Bearer x",
		"chat":      "",
		"Bearer":    "",
	} {
		r := httptest.NewRequest(http.MethodGet, "/v3/watch", nil)
		r.Header.Set("Sec-WebSocket-Protocol", protocol)
		r.Header.Set("Referer", "http://page")
		to := http.Header{}
		forwardHeaders(to, r)
		require.Equal(t, http.Header{"Authorization": {want}, "Referer": {"http://page"}}, to)
	}
}

// asked is a connection that records the metadata of a call.
type asked struct {
	grpc.ClientConnInterface
	md metadata.MD
}

// Invoke implements grpc.ClientConnInterface.
func (a *asked) Invoke(ctx context.Context, _ string, _, _ any, _ ...grpc.CallOption) error {
	a.md, _ = metadata.FromOutgoingContext(ctx)
	return nil
}

// TestForwardedAddress: the last forwarded address, which is the one that counts, is never an
// address that the client claims in a header.
func TestForwardedAddress(t *testing.T) {
	for address, want := range map[string]string{"10.1.2.3:4567": "10.1.2.3", "@": "@", "": ""} {
		conn := &asked{}
		g, err := NewGateway(GatewayConfig{Conn: conn, Live: testLimits()})
		require.NoError(t, err)
		r := httptest.NewRequest(http.MethodPost, "/v3/kv/range", strings.NewReader("{}"))
		r.RemoteAddr = address
		r.Header.Set("X-Forwarded-For", "10.9.9.9")
		r.Header.Set("Grpc-Metadata-X-Forwarded-For", "10.8.8.8")
		g.ServeHTTP(httptest.NewRecorder(), r)
		forwarded := conn.md.Get("x-forwarded-for")
		require.NotEmpty(t, forwarded)
		last := forwarded[len(forwarded)-1]
		require.Equal(t, want, strings.TrimSpace(last[strings.LastIndexByte(last, ',')+1:]))
	}
}

// TestGatewayCounts: a response that is converted to JSON counts as a multiple of its message's
// size until it is sent.
func TestGatewayCounts(t *testing.T) {
	budget := request.NewBudget(1 << 20)
	g := newGatewayOn(t, budget)
	r := httptest.NewRequest(http.MethodPost, "/v3/kv/range", strings.NewReader(`{"key":"YQ==","limit":"300000"}`))
	seen := &measured{ResponseRecorder: httptest.NewRecorder(), budget: budget}
	g.ServeHTTP(seen, r)
	require.GreaterOrEqual(t, seen.used, int64(request.RelayFactor*300_000))
	require.Zero(t, budget.Used())
}

// measured is a ResponseWriter that records how much of a budget is used during its writes.
type measured struct {
	*httptest.ResponseRecorder
	budget *request.Budget
	used   int64
}

func (m *measured) Write(b []byte) (int, error) {
	m.used = max(m.used, m.budget.Used())
	return m.ResponseRecorder.Write(b)
}
