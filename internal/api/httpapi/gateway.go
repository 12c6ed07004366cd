package httpapi

import (
	"bytes"
	"context"
	"crypto/fips140"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"sync"

	"github.com/coder/websocket"
	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	gw "go.etcd.io/etcd/api/v3/etcdserverpb/gw"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	electiongw "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb/gw"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	lockgw "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb/gw"
	"golang.org/x/net/http/httpguts"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/api/etcdapi"
	"github.com/dolmen-io/dolmen/internal/base/panics"
	"github.com/dolmen-io/dolmen/internal/config/live"
	"github.com/dolmen-io/dolmen/internal/protocol/refusal"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/rpc"
)

// GatewayConfig configures a Gateway.
type GatewayConfig struct {
	// Conn is a gRPC connection to the services of this member. The caller must close it after the
	// gateway.
	Conn grpc.ClientConnInterface
	// Live has the limits on the size and the operations of a request.
	Live *live.Current
	// ResponseBudget limits the memory of responses in flight. If it is nil, the gateway uses a
	// budget of the default size.
	ResponseBudget *request.Budget
}

// Gateway serves the methods of the services as JSON over HTTP, at paths below /v3/. The client
// POSTs the request. The response is one JSON value, or one line with a JSON value for each message
// of a stream. Streams can also use a websocket.
type Gateway struct {
	mux     *runtime.ServeMux
	limits  *live.Current
	running context.Context // ends when Close is called
	stop    context.CancelFunc

	mu struct {
		sync.Mutex
		stopped bool // Close was called
	}
	sockets sync.WaitGroup // the handlers of websockets
}

// NewGateway returns a gateway for all gRPC services. The caller must close it.
func NewGateway(cfg GatewayConfig) (*Gateway, error) {
	if cfg.ResponseBudget == nil {
		cfg.ResponseBudget = request.NewBudget(0)
	}

	conn := reservingConn{ClientConnInterface: cfg.Conn, budget: cfg.ResponseBudget}

	// The audit log needs the name in the HTTP client's certificate, so add it to each gRPC call.
	withCertName := runtime.WithMetadata(func(_ context.Context, r *http.Request) metadata.MD {
		return metadata.New(etcdapi.GatewayMetadata(r.TLS))
	})
	marshaler := boundedMarshaler{
		Marshaler: keyValueMarshaler{errorMarshaler{&runtime.HTTPBodyMarshaler{Marshaler: &runtime.JSONPb{
			MarshalOptions: protojson.MarshalOptions{UseProtoNames: true},
		}}}},
		limits: cfg.Live,
	}

	mux := runtime.NewServeMux(withCertName, runtime.WithMarshalerOption(runtime.MIMEWildcard, marshaler),
		runtime.WithForwardResponseOption(forbidBuffering))
	g := &Gateway{mux: mux, limits: cfg.Live}
	g.running, g.stop = context.WithCancel(context.Background())

	ctx := context.Background() // the handlers stay registered for as long as the mux exists
	err := errors.Join(
		gw.RegisterKVHandlerClient(ctx, g.mux, pb.NewKVClient(conn)),
		gw.RegisterWatchHandlerClient(ctx, g.mux, pb.NewWatchClient(conn)),
		gw.RegisterLeaseHandlerClient(ctx, g.mux, pb.NewLeaseClient(conn)),
		gw.RegisterClusterHandlerClient(ctx, g.mux, pb.NewClusterClient(conn)),
		gw.RegisterMaintenanceHandlerClient(ctx, g.mux, pb.NewMaintenanceClient(conn)),
		gw.RegisterAuthHandlerClient(ctx, g.mux, pb.NewAuthClient(conn)),
		lockgw.RegisterLockHandlerClient(ctx, g.mux, v3lockpb.NewLockClient(conn)),
		electiongw.RegisterElectionHandlerClient(ctx, g.mux, v3electionpb.NewElectionClient(conn)),
	)
	if err != nil {
		return nil, fmt.Errorf("httpapi: register the gateway's paths: %w", err)
	}
	return g, nil
}

// forbidBuffering tells nginx to pass each message of a stream on at once. Otherwise nginx holds
// the events of a watch back until its buffer is full. response is nil only when a stream begins.
func forbidBuffering(_ context.Context, w http.ResponseWriter, response proto.Message) error {
	if response == nil {
		w.Header().Set("X-Accel-Buffering", "no")
	}
	return nil
}

// ServeHTTP implements http.Handler. It counts the handlers of websockets, because Close has to
// wait for them.
func (g *Gateway) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if !isWebsocketUpgrade(r) {
		g.serveRequest(w, r)
		return
	}

	// The lock ensures that no handler is added after Close has begun to wait.
	g.mu.Lock()
	if g.mu.stopped {
		g.mu.Unlock()
		http.Error(w, "the server is stopping", http.StatusServiceUnavailable)
		return
	}
	g.sockets.Add(1)
	g.mu.Unlock()
	defer g.sockets.Done()

	g.serveSocket(w, r)
}

// isWebsocketUpgrade reports whether a request asks for a websocket.
func isWebsocketUpgrade(r *http.Request) bool {
	return httpguts.HeaderValuesContainsToken(r.Header["Connection"], "upgrade") &&
		httpguts.HeaderValuesContainsToken(r.Header["Upgrade"], "websocket")
}

// Close closes all websockets and waits for their handlers. When the HTTP server is shut down, it
// does not close websockets, because it does not manage these connections any more.
func (g *Gateway) Close() {
	g.mu.Lock()
	g.mu.stopped = true
	g.mu.Unlock()
	g.stop()
	g.sockets.Wait()
}

// reservingConn is a gRPC connection that counts the memory for converting each large response to
// JSON. serveRequest releases it when the HTTP request ends. No memory is reserved for streams,
// because their messages are small.
type reservingConn struct {
	grpc.ClientConnInterface
	budget *request.Budget
}

// Invoke implements grpc.ClientConnInterface.
func (c reservingConn) Invoke(ctx context.Context, method string, args, reply any, opts ...grpc.CallOption) error {
	holder := ctx.Value(reservationKey{}).(*requestReservation)
	holder.relay = c.budget.OpenRelay()

	// These requests can return many keys or leases, and so wait for their memory in the services.
	switch args.(type) {
	case *pb.RangeRequest, *pb.TxnRequest, *pb.DeleteRangeRequest, *pb.LeaseTimeToLiveRequest, *pb.LeaseLeasesRequest:
		ctx = metadata.AppendToOutgoingContext(ctx, request.RelayMetadata, holder.relay.ID())
	}

	if err := c.ClientConnInterface.Invoke(ctx, method, args, reply, opts...); err != nil {
		return err
	}
	holder.relay.Deliver(int64(proto.Size(reply.(proto.Message))), holder.writer)
	return nil
}

// requestReservation has the memory for the response to an HTTP request, which makes only one gRPC
// call.
type requestReservation struct {
	relay  *request.Relay // nil before the call, and for a stream
	writer *rpc.DeliveryWriter
}

// reservationKey is the key of the requestReservation in the context of a request.
type reservationKey struct{}

// serveRequest serves a request that is not a websocket, or the stream of a websocket. At the end
// it releases the memory that reservingConn has reserved for the response.
func (g *Gateway) serveRequest(w http.ResponseWriter, r *http.Request) {
	h := &requestReservation{writer: rpc.NewDeliveryWriter(w, r)}
	defer func() {
		h.relay.Close()
		h.writer.End()
	}()
	r = r.WithContext(context.WithValue(r.Context(), reservationKey{}, h))
	if _, _, err := net.SplitHostPort(r.RemoteAddr); err != nil {
		// This is the address of a unix socket. Without a port the mux would ignore it and use the
		// address that the client claims in a header.
		r.RemoteAddr = net.JoinHostPort(r.RemoteAddr, "0")
	}
	g.mux.ServeHTTP(retryAfterWriter{h.writer}, r)
}

// retryAfterWriter adds the header Retry-After to a response with the status 429. An error handler
// of the mux cannot do that, because it is not called for a stream that fails.
type retryAfterWriter struct{ *rpc.DeliveryWriter }

// WriteHeader implements http.ResponseWriter.
func (w retryAfterWriter) WriteHeader(status int) {
	if status == http.StatusTooManyRequests {
		w.Header().Set("Retry-After", refusal.RetryAfter)
	}
	w.DeliveryWriter.WriteHeader(status)
}

const (
	// protocolBearer is a subprotocol that carries a token: "Bearer, TOKEN". It is for pages in a
	// browser, which cannot set headers. They can also use the cookie tokenCookie.
	protocolBearer = "Bearer"
	tokenCookie    = "token"
)

// serveSocket serves a gRPC stream over a websocket. Each message of the client is a request, and
// the client gets each response as one message.
//
// The messages are passed through serveRequest, like the body of a long HTTP request: a goroutine
// writes the client's messages into a pipe, from which the body is read, and a socketWriter sends
// the response.
func (g *Gateway) serveSocket(w http.ResponseWriter, r *http.Request) {
	var conn *websocket.Conn
	var err error
	fips140.WithoutEnforcement(func() { // the handshake has a SHA-1, which protects nothing
		conn, err = websocket.Accept(w, r, &websocket.AcceptOptions{
			Subprotocols:       []string{protocolBearer},
			InsecureSkipVerify: true, // AccessControl has checked the origin
		})
	})
	if err != nil {
		return // Accept has sent the error response
	}
	conn.SetReadLimit(maxBodyBytes(g.limits.Load()))

	// The stream ends with the request, or when the gateway is closed.
	ctx, cancel := context.WithCancel(r.Context())
	defer cancel()
	unregister := context.AfterFunc(g.running, cancel)
	defer unregister()

	body, bodyWriter := io.Pipe()
	receiverPanic := make(chan error, 1) // gets the panic of the goroutine when it ends, or nil
	go func() {
		var err error
		defer func() { receiverPanic <- err }()
		defer cancel() // receiveMessages returns when the connection is closed, which ends the stream
		defer panics.Catch(&err)
		receiveMessages(ctx, conn, bodyWriter)
	}()

	// Close the connection and wait for the goroutine. This must also happen after a panic, because
	// the HTTP server does not manage the connection any more.
	defer func() {
		_ = bodyWriter.CloseWithError(io.EOF)
		_ = conn.CloseNow()
		panics.Resume(<-receiverPanic)
	}()

	g.serveSocketStream(ctx, conn, r, body) // blocks until the stream ends

	_ = bodyWriter.CloseWithError(io.EOF) // unblocks the reader of the pipe and the goroutine that writes to it
	if ctx.Err() == nil {
		// The stream has ended while the connection is still open, so send a close frame.
		_ = conn.Close(websocket.StatusNormalClosure, "") // the client may have gone meanwhile
	}
}

// serveSocketStream serves the stream of a websocket as a POST request with the given body, and
// sends the response over conn. r is the request that has opened the websocket. If the POST request
// cannot be built, the stream ends without a response.
func (g *Gateway) serveSocketStream(ctx context.Context, conn *websocket.Conn, r *http.Request, body io.Reader) {
	post, err := http.NewRequestWithContext(ctx, http.MethodPost, r.URL.String(), body)
	if err != nil {
		return
	}
	post.RemoteAddr, post.TLS = r.RemoteAddr, r.TLS
	forwardHeaders(post.Header, r)

	answer := &socketWriter{ctx: ctx, conn: conn, header: http.Header{}}
	g.serveRequest(answer, post)
	answer.finish()
}

// receiveMessages writes each message of the client as a line to the request body of the handler.
// It returns when the connection is closed.
func receiveMessages(ctx context.Context, conn *websocket.Conn, body *io.PipeWriter) {
	for {
		var message []byte
		_, reader, err := conn.Reader(ctx)
		if err == nil {
			message, err = rpc.ReadSocketMessage(ctx, reader, func() { _ = conn.CloseNow() })
		}
		if err != nil {
			_ = body.CloseWithError(io.EOF) // the request body ends here
			return
		}
		if _, err := body.Write(append(message, '\n')); err != nil {
			// The handler has ended and closes the connection. The connection must be read until
			// then, to complete the closing handshake.
			<-conn.CloseRead(ctx).Done()
			return
		}
	}
}

// forwardHeaders sets the headers of the POST request that stands for a websocket. r is the request
// that has opened the websocket. The rules are those of etcd's websocket proxy:
//
//   - Origin and Referer are copied. No other header is, not even Authorization.
//   - A token in the subprotocol or in the cookie becomes the header Authorization. The cookie
//     takes precedence.
//   - A subprotocol without a token sets Authorization to "".
func forwardHeaders(to http.Header, r *http.Request) {
	for _, name := range []string{"Origin", "Referer"} {
		if v := r.Header.Get(name); v != "" {
			to.Set(name, v)
		}
	}
	if protocol := r.Header.Get("Sec-WebSocket-Protocol"); protocol != "" {
		authorization := ""
		if _, token, found := strings.Cut(protocol, protocolBearer+","); found {
			authorization = protocolBearer + " " + strings.TrimSpace(token)
		}
		to.Set("Authorization", authorization)
	}
	if cookie, err := r.Cookie(tokenCookie); err == nil {
		to.Set("Authorization", protocolBearer+" "+cookie.Value)
	}
}

// socketWriter is the http.ResponseWriter of a handler that responds over a websocket. It sends
// each line of the response as a message, and ignores the status and the headers. It buffers one
// line, which can be as large as the largest response of the services.
type socketWriter struct {
	ctx    context.Context
	conn   *websocket.Conn
	header http.Header
	line   []byte
}

// Header implements http.ResponseWriter.
func (w *socketWriter) Header() http.Header { return w.header }

// WriteHeader implements http.ResponseWriter.
func (w *socketWriter) WriteHeader(int) {}

// Flush implements http.Flusher. It does nothing, because each line is sent when it ends.
func (w *socketWriter) Flush() {}

// Write implements http.ResponseWriter. It sends each complete line in b as a message, and keeps
// the rest for the next call.
func (w *socketWriter) Write(b []byte) (int, error) {
	for rest := b; ; {
		line, more, found := bytes.Cut(rest, []byte("\n"))
		w.line = append(w.line, line...)
		if !found {
			return len(b), nil
		}
		if err := w.sendLine(); err != nil {
			return 0, err
		}
		rest = more
	}
}

// sendLine sends the buffered line as a message, unless it is empty.
func (w *socketWriter) sendLine() error {
	if len(w.line) == 0 {
		return nil
	}
	err := w.conn.Write(w.ctx, websocket.MessageText, w.line)
	w.line = w.line[:0]
	return err
}

// finish sends the last line if it has no newline.
func (w *socketWriter) finish() { _ = w.sendLine() }
