// Package transport is a gRPC server over HTTP/2 (RFC 9113), on golang.org/x/net/http2's Framer and
// hpack's decoder.
//
// A connection has two goroutines and one output buffer:
//
//	socket -> reader: frames, windows, header blocks, messages -> a worker runs the handler
//	                                                                  | the response's frames, encoded in place
//	socket <- writer: one Write for all frames in the buffer <- out <-+
//
// The reader never waits for the writer, and no handler waits for the socket. A stream keeps the
// data that does not fit the client's flow-control windows or the buffer. Such streams take turns
// to send. One lock per connection guards the state that both directions share. It is not held
// during I/O, and comments in this package call it "the lock".
//
// A constant or a field of Config bounds each resource that a client can consume: unsent bytes,
// responses that wait for windows, incomplete messages, header lists and pending replies to control
// frames. The numbers of streams that a client may reset and of useless frames that it may send are
// bounded too. A request.Intake bounds the large requests of all connections together (claim.go).
//
// While a connection has too much unsent output (maxUnsent), its new requests are refused. A client
// that stops reading its socket is disconnected (writeTimeout). floodLimiter limits the frames that
// belong to no request, such as pings.
//
// # Why not grpc-go
//
// The reader itself usually answers small ranges whose data is in memory. It also begins small
// writes and, while authentication is off, small linearizable reads. On an AMD EPYC, a unary call
// takes 15 to 20 microseconds with grpc-go. It takes 1.2 microseconds if one goroutine reads all
// waiting requests, answers them, and flushes once (responses of 290 bytes, 8 connections with 64
// streams).
package transport

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/http"
	"reflect"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/request"
)

// ErrStopped is the error of Serve after the server was stopped.
var ErrStopped = errors.New("transport: the server has been stopped")

// Marshaler is a message that encodes itself.
type Marshaler interface {
	// Size returns the number of bytes that AppendTo appends.
	Size() int

	// AppendTo appends the message's encoding to b and returns it. It may be called on any
	// goroutine, with a lock held.
	AppendTo(b []byte) []byte
}

// Unmarshaler is a message that decodes itself.
type Unmarshaler interface {
	// UnmarshalFrom decodes data, and must not keep it.
	UnmarshalFrom(data []byte) error
}

// Batchable is a message of a stream that may share a write with other messages.
type Batchable interface {
	// MoreFollows reports whether another message follows at once. Then both are sent in one write.
	MoreFollows() bool

	// Batch returns the batch of the goroutine that sends the message, or nil. The message is sent
	// with that batch.
	Batch() *request.ResponseBatch
}

// ReservationHolder is a message that holds a reservation of the memory for responses.
type ReservationHolder interface {
	// Reservation returns the reservation, or nil. The transport releases it when the message has
	// been copied to the connection's output buffer, or when its call has ended. For a message
	// within a stream, it is released when at most streamQuota bytes of the stream are unsent.
	Reservation() *request.Reservation
}

// ReservationOf returns the reservation that a message holds, nil for none.
func ReservationOf(v any) *request.Reservation {
	if h, ok := v.(ReservationHolder); ok {
		return h.Reservation()
	}
	return nil
}

// KeepAlive says how often the two sides of a connection may or must ping each other.
type KeepAlive struct {
	// MinTime is the shortest tolerated interval between a client's pings. 0 means five minutes, as
	// in grpc-go.
	MinTime time.Duration

	// Interval is the idle time after which the server pings, and Timeout how long it then waits
	// before it closes the connection. If either is 0, the server does not ping.
	Interval, Timeout time.Duration
}

// Pings reports whether the server pings idle clients.
func (k KeepAlive) Pings() bool { return k.Interval > 0 && k.Timeout > 0 }

// Config configures a Server.
type Config struct {
	// MaxRecvBytes returns the current limit of the size of a request's message.
	MaxRecvBytes func() int

	// IntakeFor returns the intake that bounds the requests from an address. If it is nil, all
	// connections share one of the default size.
	IntakeFor func(net.Addr) *request.Intake

	// DecodedSizeOf returns nil unless the calls of a unary method count as writes in the intake.
	// Its result tells how many bytes a decoded message takes besides its content. DecodedSizeOf
	// may be nil.
	DecodedSizeOf func(method string) func(message []byte) int64

	// MaxConcurrentStreams is the maximum number of open streams on a connection. 0 means no limit.
	MaxConcurrentStreams uint32

	KeepAlive KeepAlive

	// CountConnection counts a connection from an address. It returns either a function that stops
	// counting the connection, or the reason to refuse it. It may be nil.
	CountConnection func(net.Addr) (leave func(), refused string)

	// OnEstablished, if not nil, is called for a connection when the client's preface and SETTINGS
	// are complete. If it returns false, the connection is closed and no request is served. It must
	// not block.
	OnEstablished func(net.Conn) bool

	// OnHeaderField, if not nil, is called for each header field of each request. It is for
	// debugging clients.
	OnHeaderField func(hpack.HeaderField)

	// OnSent and OnReceived are called with the sizes of messages, from many goroutines. They may
	// be nil.
	OnSent, OnReceived func(bytes int)

	Unary  grpc.UnaryServerInterceptor  // nil = none
	Stream grpc.StreamServerInterceptor // nil = none

	// OnPanic is called for panics outside of handlers, and for those that no interceptor has
	// recovered. Its first argument names the request or connection that failed.
	OnPanic func(what string, p any)

	Logger *zap.Logger

	// clock is the time source of the floodLimiter; nil means time.Now.
	clock func() time.Time
}

// method is one method of a registered service.
type method struct {
	full        string // "/service/method"
	service     any
	unary       grpc.MethodHandler // nil for a stream
	nonBlocking NonBlockingHandler // nil if requests start in a handler
	room        Room
	decodedSize func(message []byte) int64 // see Config.DecodedSizeOf
	stream      *grpc.StreamDesc
}

// Server is a gRPC server. Register the services first, then call Serve for each listener; Shutdown
// ends them.
type Server struct {
	cfg Config

	// methods and services do not change after the first Serve, so they need no lock.
	methods  map[string]*method // by full name
	services map[string]bool    // by name

	// work passes requests to idle workers. It is unbuffered, so no request waits for a busy
	// worker.
	work chan *stream

	buffers bufferPool
	streams request.Pool[stream] // newStream takes one, Call.Release returns it
	floods  atomic.Uint64        // connections ended because of a flood

	// refusing is the number of open connections that were refused and are being told the reason.
	refusing atomic.Int64

	// Lock order: mu comes before the lock of a connection.
	mu struct {
		sync.Mutex
		draining  bool // set by Shutdown; no listener or connection is added afterwards
		conns     map[*conn]struct{}
		listeners map[net.Listener]struct{}
	}

	drained chan struct{} // receives an element when the last connection ends during a shutdown
	stopped chan struct{} // closed when Shutdown ends, so that idle workers end
}

// New returns a server without services.
func New(cfg Config) *Server {
	if cfg.Logger == nil {
		cfg.Logger = zap.NewNop()
	}
	if cfg.OnPanic == nil {
		cfg.OnPanic = func(what string, p any) {
			cfg.Logger.Error("a request failed because its handler panicked; the member continues, please report this",
				zap.String("method", what), zap.Any("panic", p), zap.Stack("stack"))
		}
	}
	if cfg.OnSent == nil {
		cfg.OnSent = func(int) {}
	}
	if cfg.OnReceived == nil {
		cfg.OnReceived = func(int) {}
	}
	if cfg.IntakeFor == nil {
		intake := request.NewDefaultIntake()
		cfg.IntakeFor = func(net.Addr) *request.Intake { return intake }
	}
	if cfg.DecodedSizeOf == nil {
		cfg.DecodedSizeOf = func(string) func([]byte) int64 { return nil }
	}
	if cfg.clock == nil {
		cfg.clock = time.Now
	}

	s := &Server{
		cfg:      cfg,
		methods:  map[string]*method{},
		services: map[string]bool{},
		work:     make(chan *stream),
		drained:  make(chan struct{}, 1),
		stopped:  make(chan struct{}),
	}
	s.mu.conns, s.mu.listeners = map[*conn]struct{}{}, map[net.Listener]struct{}{}
	return s
}

// Floods returns how many connections were ended because their clients sent too many frames that
// belong to no request.
func (s *Server) Floods() uint64 { return s.floods.Load() }

// Connections returns how many connections there are.
func (s *Server) Connections() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.mu.conns)
}

// RegisterService adds a service. Like grpc-go's it panics if impl does not implement the service
// or the name is already registered. It must not be called after the first Serve.
func (s *Server) RegisterService(desc *grpc.ServiceDesc, impl any) {
	// As in grpc-go, a nil impl is not checked. HandlerType is a nil pointer to the interface of
	// the service, so Elem gives that interface.
	if impl != nil {
		if want := reflect.TypeOf(desc.HandlerType).Elem(); !reflect.TypeOf(impl).Implements(want) {
			panic(fmt.Sprintf("transport: %T does not implement the service %s", impl, desc.ServiceName))
		}
	}
	if s.services[desc.ServiceName] {
		panic("transport: the service " + desc.ServiceName + " is registered already")
	}

	for i := range desc.Methods {
		m := &desc.Methods[i]
		full := "/" + desc.ServiceName + "/" + m.MethodName
		s.methods[full] = &method{full: full, service: impl, unary: m.Handler, decodedSize: s.cfg.DecodedSizeOf(full)}
	}
	for i := range desc.Streams {
		d := &desc.Streams[i]
		full := "/" + desc.ServiceName + "/" + d.StreamName
		s.methods[full] = &method{full: full, service: impl, stream: d}
	}

	s.services[desc.ServiceName] = true
}

// unknownMethodText returns the error text for a method that is not registered, in grpc-go's words.
func (s *Server) unknownMethodText(path string) string {
	name, found := strings.CutPrefix(path, "/")
	at := strings.LastIndex(name, "/")
	if !found || at < 0 {
		return fmt.Sprintf("malformed method name: %q", path)
	}

	service, method := name[:at], name[at+1:]
	if !s.services[service] {
		return fmt.Sprintf("unknown service %v", service)
	}
	return fmt.Sprintf("unknown method %v for service %v", method, service)
}

// Serve serves the connections of a listener until Shutdown is called or the listener fails. After
// Shutdown it returns ErrStopped. It closes the listener. A TLS listener must return a *tls.Conn
// only after its handshake. web serves requests that are not gRPC. If web is nil, they get the
// status 415.
func (s *Server) Serve(ln net.Listener, web http.Handler) error {
	if !s.trackListener(ln) {
		return errors.Join(ErrStopped, ln.Close())
	}
	defer s.untrackListener(ln)

	for {
		nc, err := ln.Accept()
		if err != nil {
			if s.isDraining() {
				return ErrStopped
			}
			return err
		}
		go s.serveConn(nc, web)
	}
}

// serveConn serves one connection until it ends, and closes it. If Config.CountConnection refuses
// the connection, serveConn at most tells the client the reason.
func (s *Server) serveConn(nc net.Conn, web http.Handler) {
	var state *tls.ConnectionState
	if secure, ok := nc.(*tls.Conn); ok {
		st := secure.ConnectionState()
		state = &st
		if st.NegotiatedProtocol != "h2" {
			s.cfg.Logger.Debug("a client did not choose h2 in its TLS handshake",
				zap.Stringer("remote", nc.RemoteAddr()))
			_ = nc.Close() // the client would not understand an HTTP/2 error
			return
		}
	}

	c := newConn(s, nc, state, web)
	if !s.trackConn(c) {
		_ = nc.Close() // the server is stopping, and the client sees the connection end
		return
	}
	defer s.untrackConn(c)

	if s.cfg.CountConnection == nil {
		c.serve(notRefused)
		return
	}
	leave, refusalReason := s.cfg.CountConnection(nc.RemoteAddr())
	if refusalReason != notRefused {
		s.serveRefused(c, refusalReason)
		return
	}
	defer leave()
	c.serve(notRefused)
}

// notRefused takes the place of the reason for a refusal if a connection is accepted.
const notRefused = ""

// serveRefused serves a refused connection, only to tell its client the reason; see refusedFor. If
// too many connections are being told their reason already, it closes the connection at once.
func (s *Server) serveRefused(c *conn, reason string) {
	refusing := s.refusing.Add(1)
	defer s.refusing.Add(-1)
	if refusing > maxRefusing {
		_ = c.nc.Close() // the client sees the connection end
		return
	}
	c.serve(reason)
}

// maxRefusing is the maximum number of refused connections that are open at a time. Each stays open
// for refusedFor, to tell its client the reason.
const maxRefusing = 64

// trackListener registers a listener, which Shutdown closes. It returns false if the server is
// already stopping.
func (s *Server) trackListener(ln net.Listener) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.mu.draining {
		return false
	}
	s.mu.listeners[ln] = struct{}{}
	return true
}

func (s *Server) untrackListener(ln net.Listener) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.mu.listeners, ln)
	_ = ln.Close() // the listener has failed or was closed by Shutdown
}

func (s *Server) isDraining() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.mu.draining
}

// trackConn registers a connection, for which Shutdown waits. It returns false if the server is
// already stopping.
func (s *Server) trackConn(c *conn) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.mu.draining {
		return false
	}
	s.mu.conns[c] = struct{}{}
	return true
}

func (s *Server) untrackConn(c *conn) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.mu.conns, c)
	if s.mu.draining && len(s.mu.conns) == 0 {
		chans.Wake(s.drained)
	}
}

// Shutdown stops accepting connections and streams, and waits until the open ones have ended. When
// ctx ends, it closes the remaining connections and returns ctx's error; the contexts of their
// handlers are cancelled. Further calls do nothing.
func (s *Server) Shutdown(ctx context.Context) error {
	s.mu.Lock()
	if s.mu.draining {
		s.mu.Unlock()
		return nil
	}
	s.mu.draining = true
	defer close(s.stopped)

	for ln := range s.mu.listeners {
		_ = ln.Close() // the listener is not used again, so its error does not matter
	}
	noConns := len(s.mu.conns) == 0
	for c := range s.mu.conns {
		c.drain()
	}
	s.mu.Unlock()

	if noConns {
		return nil
	}
	select {
	case <-s.drained:
		return nil
	case <-ctx.Done():
	}

	// ctx has ended, so cut the connections that are still open.
	s.mu.Lock()
	for c := range s.mu.conns {
		c.fail(ErrStopped)
	}
	s.mu.Unlock()
	return ctx.Err()
}

const (
	// maxWorkerRequests is how many requests a worker runs before it ends. Ending frees a stack
	// that one of the requests has made large.
	maxWorkerRequests = 1 << 14

	// workerIdleTimeout is how long an idle worker waits for the next request.
	workerIdleTimeout = 5 * time.Second
)

// runOnWorker passes a request to an idle worker, or to a new one.
func (s *Server) runOnWorker(st *stream) {
	select {
	case s.work <- st:
	default:
		go s.workerLoop(st)
	}
}

// workerLoop serves the request of st, and then further requests from s.work. It returns when it
// has been idle for workerIdleTimeout, after maxWorkerRequests, or when the server has stopped.
//
// Handlers have deep stacks, and growing a stack costs more than a small request. Reusing the
// goroutine saves that cost.
func (s *Server) workerLoop(st *stream) {
	st.serveRequest()

	timer := time.NewTimer(workerIdleTimeout)
	defer timer.Stop()
	for range maxWorkerRequests {
		select {
		case st = <-s.work:
			st.serveRequest()
			timer.Reset(workerIdleTimeout)
		case <-timer.C:
			return
		case <-s.stopped:
			return
		}
	}
}
