package rpc

import (
	"context"
	"log"
	"net"
	"net/http"
	"os"
	"strings"
	"time"

	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/rpc/transport"
)

// newTransport returns a transport that runs this package's interceptors around its handlers.
func (s *Server) newTransport() *transport.Server {
	unary, stream := s.interceptors()
	return transport.New(transport.Config{
		MaxRecvBytes:         func() int { return MaxMessageBytes(s.cfg.Live.Load()) },
		IntakeFor:            s.intakeFor,
		DecodedSizeOf:        decodedSizeOf,
		MaxConcurrentStreams: s.cfg.MaxConcurrentStreams,
		KeepAlive:            s.cfg.KeepAlive,
		OnSent:               func(bytes int) { s.metrics.sent.Add(float64(bytes)) },
		OnReceived:           func(bytes int) { s.metrics.received.Add(float64(bytes)) },
		OnHeaderField:        headerFieldLogger(os.Getenv("GODEBUG")),
		CountConnection:      s.countConnection,
		OnEstablished:        establishConn,
		Unary:                chainUnary(unary),
		Stream:               chainStream(stream),
		OnPanic:              s.reportPanic,
		Logger:               s.cfg.Logger,
	})
}

// headerFieldLogger returns a function that logs header fields to standard error if GODEBUG
// contains http2debug=2, as Go's HTTP/2 server, and so etcd, does. Otherwise it returns nil.
func headerFieldLogger(godebug string) func(hpack.HeaderField) {
	if !strings.Contains(godebug, "http2debug=2") {
		return nil
	}
	return func(f hpack.HeaderField) { log.Printf("http2: decoded hpack field %+v", f) }
}

// chainUnary combines interceptors into one; the first is the outermost.
func chainUnary(all []grpc.UnaryServerInterceptor) grpc.UnaryServerInterceptor {
	if len(all) == 1 {
		return all[0]
	}
	first, rest := all[0], chainUnary(all[1:])
	return func(ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
		return first(ctx, req, info, func(ctx context.Context, req any) (any, error) {
			return rest(ctx, req, info, handler)
		})
	}
}

// chainStream is chainUnary for streaming interceptors.
func chainStream(all []grpc.StreamServerInterceptor) grpc.StreamServerInterceptor {
	if len(all) == 1 {
		return all[0]
	}
	first, rest := all[0], chainStream(all[1:])
	return func(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
		return first(srv, ss, info, func(srv any, ss grpc.ServerStream) error { return rest(srv, ss, info, handler) })
	}
}

// serveALPN serves TLS connections by the protocol negotiated in the handshake. Dolmen's transport
// serves HTTP/2 and passes requests that are not gRPC to handler; web serves the other connections.
func (s *Server) serveALPN(ln net.Listener, web *http.Server, handler http.Handler) error {
	split := newSplitter(ln, negotiatedProtocol)
	return serveSplit(split, []protocolServer{
		{
			serve:    func(ln net.Listener) error { return s.transport.Serve(ln, handler) },
			listener: split.addBranch(protocolHTTP2),
		},
		{serve: web.Serve, listener: split.addBranch(protocolOther)},
	})
}

// NonBlockingCall is a unary request that is begun on its connection's reader, with Call as its
// context. The checks of metadata, the counters and the slow-request log apply to it as to other
// requests.
type NonBlockingCall struct {
	*transport.Call
	srv     *Server
	metrics *methodMetrics
	start   time.Time

	// queueReport is set if the call ends on a goroutine that other requests need. Its report is
	// queued then, not written there.
	queueReport bool
}

// NonBlockingHandler begins a request; it must not block. It either returns false, before any
// effect, to have the method's handler run instead, or it ends the call, now or later, with
// Respond, Fail or RunHandler.
type NonBlockingHandler func(NonBlockingCall) bool

// MaxNonBlockingMessage is the largest message that a NonBlockingHandler gets, in bytes.
const MaxNonBlockingMessage = transport.MaxCallMessage

// Room is the free space that a NonBlockingHandler needs around a message; see transport.Room.
type Room = transport.Room

// HandleNonBlocking registers serve as the fast path of a method, named "/service/method". serve
// gets a request on the goroutine that reads the connection, and may leave it to the method's
// normal handler. room is the free space that serve needs around the request's message. serve is
// not called on a learner.
//
// HandleNonBlocking must be called after the method's service was registered and before the first
// Serve.
func (s *Server) HandleNonBlocking(method string, room Room, serve NonBlockingHandler) {
	m := s.metrics.grpc.methods[method]
	s.transport.HandleNonBlocking(method, room, func(c *transport.Call) (taken bool) {
		if !s.cfg.Membership.ServesAll() {
			// A learner serves only some requests. Leave the decision to the checks of the handler.
			return false
		}

		call := NonBlockingCall{Call: c, srv: s, metrics: m, start: time.Now()}

		// After a panic, RecoverPanic fails the call. The result must then be true, or the
		// transport would also run the method's handler.
		taken = true //nolint:wastedassign // returned after a panic
		defer call.RecoverPanic()

		if _, err := s.checkMetadata(c, unaryCall, call.start); err != nil {
			call.Fail(err, unknownRequest{})
			return true
		}
		c.MarkChecked() // if serve leaves the call to the handler, the check is not repeated
		return serve(call)
	})
}

// IsRepeated reports whether a handler serves a NonBlockingCall after its RepeatInHandler.
func IsRepeated(ctx context.Context) bool { return transport.IsRepeated(ctx) }

// unknownRequest is the CallDescriber of a call that failed before its request was decoded, or by a
// panic.
type unknownRequest struct{}

// Describe implements CallDescriber.
func (unknownRequest) Describe(NonBlockingCall) (req, resp any) { return nil, nil }

// Stages implements CallDescriber.
func (unknownRequest) Stages(time.Time) request.Stages { return request.Stages{} }

// WithBatch returns the call marked as one that ends on another goroutine than its connection's
// reader. Its response is added to batch, unless that is nil.
func (c NonBlockingCall) WithBatch(batch *request.ResponseBatch) NonBlockingCall {
	if batch != nil {
		c.AddTo(batch)
	}
	c.queueReport = true
	return c
}

// RecoverPanic recovers a panic and fails only this call. Defer it in the function that answers the
// call.
func (c NonBlockingCall) RecoverPanic() {
	if p := recover(); p != nil {
		c.srv.reportPanic(c.metrics.name, p)
		c.Fail(errPanic, unknownRequest{})
	}
}

// CallDescriber describes a call for the log. Its methods are called for few calls.
type CallDescriber interface {
	// Describe returns the request and its response; the response is nil if the call failed.
	Describe(NonBlockingCall) (req, resp any)

	// Stages returns the time that the call, which began at begun, spent in each stage.
	Stages(begun time.Time) request.Stages
}

// Respond ends the call with a message. It reports whether v and about are unreferenced, so that
// the caller can reuse their memory. They are still referenced if the message waits for the client,
// or if the call is reported. The call itself must not be used afterwards.
func (c NonBlockingCall) Respond(v Marshaler, about CallDescriber) (unused bool) {
	size := v.Size()
	c.Call.Respond(v)
	reported := c.recordEnd(codes.OK, "", size, about)
	return !reported && c.Release()
}

// Fail ends the call with an error of gRPC.
func (c NonBlockingCall) Fail(err error, about CallDescriber) {
	st := status.Convert(err)
	c.Call.Fail(st)
	c.recordEnd(st.Code(), st.Message(), 0, about)
}

// recordEnd updates the metrics for a call that has ended. A few calls, such as slow or sampled
// ones, are also reported in the log, a trace or the table of top requests. describer supplies the
// request and the response for that. If reported is true, the caller must not reuse the call,
// because the report refers to it and may still be queued.
func (c NonBlockingCall) recordEnd(
	code codes.Code, errorText string, responseBytes int, describer CallDescriber,
) (reported bool) {
	// Count the call's start here, not when it began. A call that is passed on to the method's
	// handler is counted by countUnary, and would otherwise be counted twice.
	c.metrics.countStart()
	c.metrics.received.Inc()
	c.srv.metrics.received.Add(float64(len(c.Message())))
	took := time.Since(c.start)
	c.srv.recordFinish(c.metrics, nil, code, took)

	bytes := len(c.Message()) + responseBytes
	targets := c.srv.selectTargets(c.Call, took, bytes)
	if !targets.selected() {
		return false
	}

	r := &report{
		reportTargets: targets,
		CallMetadata:  c.Call,
		method:        c.metrics.name,
		begun:         c.start,
		took:          took,
		bytes:         bytes,
		code:          code,
		errorText:     errorText,
		describe: func() (req, resp any, s request.Stages) {
			req, resp = describer.Describe(c)
			return req, resp, describer.Stages(c.start)
		},
	}

	if c.queueReport {
		c.srv.reports.enqueue(r)
		return true
	}
	c.srv.writeReport(r)
	return true
}
