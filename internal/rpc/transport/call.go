package transport

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

// serveRequest runs the request of a stream, on a worker goroutine.
func (st *stream) serveRequest() {
	defer st.charge.Release()
	if !st.beginHandler() {
		return
	}
	defer st.endHandler()

	if st.web {
		st.serveWeb()
		return
	}

	ctx := &callContext{Context: st.handler.ctx, st: st}
	if st.method.unary == nil {
		st.finishWithError(st.callStreaming(ctx)) // a nil error sends the status OK
		return
	}

	// A unary call that succeeds has sent its status with the response.
	if err := st.callUnary(ctx); err != nil {
		st.finishWithError(err)
	}
}

// StatusOf returns the status that a client gets for a handler's error; nil is OK.
func StatusOf(err error) *status.Status {
	if s, ok := status.FromError(err); ok {
		return s
	}
	return status.FromContextError(err)
}

// finishWithError ends the response with the status of an error. A nil error means the status OK.
func (st *stream) finishWithError(err error) {
	st.c.mu.Lock()
	defer st.c.mu.Unlock()
	st.finish(StatusOf(err))
}

// beginHandler creates the handler's context and counts the handler as running, until endHandler.
// The context ends at the request's deadline, with the connection, or when the stream closes.
// beginHandler returns false if the stream is already closed, and the handler must then not run.
func (st *stream) beginHandler() bool {
	var ctx context.Context
	var cancel context.CancelFunc
	if st.deadline.IsZero() {
		ctx, cancel = context.WithCancel(st.c.base)
	} else {
		ctx, cancel = context.WithDeadline(st.c.base, st.deadline)
	}

	st.c.mu.Lock()
	defer st.c.mu.Unlock()
	if st.closed != nil {
		cancel()
		return false
	}

	st.handler.ctx, st.handler.cancel = ctx, cancel
	st.c.mu.runningHandlers++
	return true
}

// endHandler cancels the handler's context and stops counting the handler.
func (st *stream) endHandler() {
	st.handler.cancel()
	st.c.mu.Lock()
	defer st.c.mu.Unlock()
	st.c.mu.runningHandlers--
}

// callUnary runs the handler of a unary call and sends its response. If it returns an error, no
// response was sent, and the caller sends the error.
func (st *stream) callUnary(ctx context.Context) error {
	data, err := st.receiveMessage(ctx)
	if err != nil {
		if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
			return status.Error(codes.Unknown, err.Error()) // the same code as grpc-go's
		}
		return err
	}
	if err := st.chargeHandler(data); err != nil {
		return err
	}

	decode := func(v any) error { return DecodeRequest(data, v) }
	m := st.method
	resp, err := m.unary(m.service, ctx, decode, st.c.srv.cfg.Unary)
	st.charge.Release() // before the client can send its next write
	if err != nil {
		return err
	}
	return st.respondSafely(resp)
}

// DecodeRequest decodes the message of a unary call into v. The error is grpc-go's.
func DecodeRequest(data []byte, v any) error {
	if err := unmarshal(data, v); err != nil {
		return status.Errorf(codes.Internal, "grpc: error unmarshalling request: %v", err)
	}
	return nil
}

// respondSafely calls respond and recovers from a panic. Encoding runs outside of the interceptors
// that recover the panics of handlers.
func (st *stream) respondSafely(v any) (err error) {
	defer func() {
		if p := recover(); p != nil {
			st.c.srv.cfg.OnPanic(st.method.full, p)
			ReservationOf(v).Release()
			err = status.Error(codes.Internal, "dolmen: failed to encode the response; the server's log says why")
		}
	}()
	return st.respond(v)
}

// receiveMessage returns the next message, decompressed.
func (st *stream) receiveMessage(ctx context.Context) ([]byte, error) {
	m, err := st.nextMessage(ctx)
	if err != nil {
		return nil, err
	}

	data := m.data
	if m.compressed != formatPlain {
		reserve := func() error { return nil }
		if st.isUnary() {
			reserve = func() error { return st.claimInflated(ctx) }
		}
		if data, err = unpack(m.compressed, data, st.compressor, st.c.srv.cfg.MaxRecvBytes(), reserve); err != nil {
			return nil, err
		}
	}

	st.c.srv.cfg.OnReceived(len(data))
	return data, nil
}

// callStreaming runs the handler of a streaming call, inside the interceptor if there is one, and
// returns its error. The caller sends the status.
func (st *stream) callStreaming(ctx *callContext) error {
	ss := &serverStream{st: st, ctx: ctx}
	m, intercept := st.method, st.c.srv.cfg.Stream
	if intercept == nil {
		return m.stream.Handler(m.service, ss)
	}
	return intercept(m.service, ss, &grpc.StreamServerInfo{
		FullMethod: m.full, IsClientStream: m.stream.ClientStreams, IsServerStream: m.stream.ServerStreams,
	}, m.stream.Handler)
}

// serverStream is the grpc.ServerStream of a streaming call. As gRPC requires, one goroutine may
// send while another receives.
type serverStream struct {
	st       *stream
	ctx      context.Context
	received bool // a message was received; only the receiving goroutine uses it
}

func (s *serverStream) SetHeader(md metadata.MD) error { return s.st.SetHeader(md) }

func (s *serverStream) SendHeader(md metadata.MD) error { return s.st.SendHeader(md) }

func (s *serverStream) SetTrailer(md metadata.MD) { _ = s.st.SetTrailer(md) } // it cannot fail

func (s *serverStream) Context() context.Context { return s.ctx }

// SendMsg implements grpc.ServerStream. A small message is encoded directly in the connection's
// output buffer if possible. SendMsg releases the memory that is reserved for v when it returns,
// also after an error.
func (s *serverStream) SendMsg(v any) error {
	defer ReservationOf(v).Release()
	if raw, ok := v.(Marshaler); ok && s.st.sendInPlace(raw) {
		return nil
	}

	p, err := s.st.encodePiece(v)
	if err != nil {
		return err
	}
	return s.st.sendData(s.ctx, p)
}

// TrySend sends a message if that is possible without blocking. If it returns false, the caller
// still owns the message. Any goroutine may call it while no other goroutine sends.
func (s *serverStream) TrySend(raw Marshaler) bool {
	if !s.st.sendInPlace(raw) {
		return false
	}
	ReservationOf(raw).Release()
	return true
}

// grpc-go's errors for a method that takes one message and gets none, or several.
var (
	errNoRequest = status.Error(codes.Internal,
		"cardinality violation: received no request message from non-client-streaming RPC")
	errSeveralRequests = status.Error(codes.Internal,
		"cardinality violation: received multiple request messages for non-client-streaming RPC")
)

// RecvMsg implements grpc.ServerStream. For a method that takes one message it waits until the
// client has closed its side, as grpc-go does.
func (s *serverStream) RecvMsg(v any) error {
	takesOneMessage := !s.st.method.stream.ClientStreams
	data, err := s.receiveMessage()
	if errors.Is(err, io.EOF) && takesOneMessage && !s.received {
		return errNoRequest
	}
	if err != nil {
		return err
	}

	s.received = true
	if err := unmarshal(data, v); err != nil {
		return status.Errorf(codes.Internal, "grpc: failed to unmarshal the received message: %v", err)
	}

	if !takesOneMessage {
		return nil
	}

	// The end of the request must follow the only message.
	_, err = s.receiveMessage()
	switch {
	case errors.Is(err, io.EOF):
		return nil
	case err == nil:
		return errSeveralRequests
	}
	return err
}

// receiveMessage returns the next message, or io.EOF after the last.
func (s *serverStream) receiveMessage() ([]byte, error) {
	data, err := s.st.receiveMessage(s.ctx)
	if errors.Is(err, io.ErrUnexpectedEOF) {
		err = status.Error(codes.Internal, err.Error())
	}
	return data, err
}

// Method implements grpc.ServerTransportStream.
func (st *stream) Method() string { return st.method.full }

var errHeaderSent = status.Error(codes.Internal, "transport: the header of the answer has been sent")

// SetHeader implements grpc.ServerTransportStream.
func (st *stream) SetHeader(md metadata.MD) error {
	st.c.mu.Lock()
	defer st.c.mu.Unlock()
	return st.setHeader(md)
}

// setHeader is SetHeader, called with the connection's lock.
func (st *stream) setHeader(md metadata.MD) error {
	if st.outbox.headers || st.outbox.finished {
		return errHeaderSent
	}
	st.meta.Lock()
	defer st.meta.Unlock()
	st.meta.header = metadata.Join(st.meta.header, md)
	return nil
}

// SendHeader implements grpc.ServerTransportStream.
func (st *stream) SendHeader(md metadata.MD) error {
	st.c.mu.Lock()
	defer st.c.mu.Unlock()
	if err := st.setHeader(md); err != nil {
		return err
	}
	if st.closed != nil {
		return st.closed
	}
	st.openResponse()
	st.c.responseReady()
	return nil
}

// SetTrailer implements grpc.ServerTransportStream.
func (st *stream) SetTrailer(md metadata.MD) error {
	st.meta.Lock()
	defer st.meta.Unlock()
	st.meta.trailer = metadata.Join(st.meta.trailer, md)
	return nil
}

// callContext is the context of a handler. It builds the metadata on first use, because few
// handlers read it.
type callContext struct {
	context.Context
	st *stream

	// once builds meta, which has the metadata and the grpc.ServerTransportStream.
	once sync.Once
	meta context.Context
}

// Value implements context.Context.
func (c *callContext) Value(key any) any {
	switch key.(type) {
	case checkedKey:
		return c.st.early.checked
	case repeatedKey:
		return c.st.early.isRepeated
	}
	if v := c.Context.Value(key); v != nil {
		return v
	}

	c.once.Do(func() {
		ctx := metadata.NewIncomingContext(context.Background(), c.st.request.metadata())
		c.meta = grpc.NewContextWithServerTransportStream(ctx, c.st)
	})
	return c.meta.Value(key)
}

// chooseCompression selects the compressor that the client uses. Responses use the same one, as in
// grpc-go. If the compressor is not known, it returns the error response; otherwise it returns nil.
func (st *stream) chooseCompression() *earlyResponse {
	name := st.request.encoding
	if name == "" || name == "identity" {
		return nil
	}

	comp := encoding.GetCompressor(name)
	if comp == nil {
		return &earlyResponse{200, status.New(codes.Unimplemented,
			fmt.Sprintf("grpc: Decompressor is not installed for grpc-encoding %q", name))}
	}
	st.compressor = comp
	return nil
}
