package locks

import (
	"context"
	"errors"
	"fmt"
	"io"
	"path"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/base/panics"
	"github.com/dolmen-io/dolmen/internal/client/lockqueue"
	"github.com/dolmen-io/dolmen/internal/rpc"
)

// methodTable has the gRPC methods that recipes can call in this process, by their full names.
type methodTable struct {
	lg *zap.Logger

	// The maps are filled before the first call and only read afterwards, so they need no lock.
	unary  map[string]func(ctx context.Context, decode func(any) error) (any, error)
	stream map[string]func(grpc.ServerStream) error
}

func newMethodTable(lg *zap.Logger) *methodTable {
	return &methodTable{
		lg:     lg,
		unary:  map[string]func(context.Context, func(any) error) (any, error){},
		stream: map[string]func(grpc.ServerStream) error{},
	}
}

// addService adds the methods of a service.
func (m *methodTable) addService(desc *grpc.ServiceDesc, service any) {
	for _, d := range desc.Methods {
		m.unary["/"+desc.ServiceName+"/"+d.MethodName] = func(
			ctx context.Context, decode func(any) error,
		) (any, error) {
			return d.Handler(service, ctx, decode, nil)
		}
	}
	for _, d := range desc.Streams {
		m.stream["/"+desc.ServiceName+"/"+d.StreamName] = func(s grpc.ServerStream) error {
			return d.Handler(service, s)
		}
	}
}

// localConn is a grpc.ClientConnInterface that calls methods in this process directly. The called
// services see the context of the original caller, with its metadata and identity. Interceptors are
// not run, because the call of Lock or Election has already passed them.
//
// An rpc.Loopback cannot replace it. A connection would lose the caller's identity, count each step
// of a recipe against the caller's limits, and refuse the cleanup of a recipe during a shutdown.
type localConn struct {
	methods *methodTable
	streams sync.WaitGroup // counts the running stream handlers

	// endCall cancels the call of Lock or Election with a cause.
	endCall context.CancelCauseFunc
}

func unknownMethodError(method string) error {
	return status.Errorf(codes.Unimplemented, "locks: no service has %s", method)
}

// Invoke implements grpc.ClientConnInterface. A transaction is not canceled with ctx. It may create
// the key of a lock or an election, and the caller needs its outcome to know whether it must remove
// that key. If the rate of its prefix refuses it, it is repeated until ctx ends.
func (c *localConn) Invoke(ctx context.Context, method string, args, reply any, _ ...grpc.CallOption) error {
	call, found := c.methods.unary[method]
	if !found {
		return unknownMethodError(method)
	}

	request, err := encode(args)
	if err != nil {
		return err
	}

	callCtx := ctx
	if method == pb.KV_Txn_FullMethodName {
		callCtx = context.WithoutCancel(ctx) // the member limits how long a transaction takes
	}
	res, err := lockqueue.RetryAtRate(ctx, func() (any, error) {
		return call(callCtx, func(req any) error { return decode(request, req) })
	})
	if err != nil {
		return err
	}

	answer, err := encode(res)
	if err != nil {
		return err
	}
	return decode(answer, reply)
}

// encode encodes a message. The client and the service exchange encoded messages, as over a
// connection, so that they share no memory.
func encode(m any) ([]byte, error) {
	// The memory of the copy is not reserved, because locks and elections read few keys.
	defer rpc.ReservationOf(m).Release()
	switch m := m.(type) {
	case rpc.Marshaler:
		return m.AppendTo(make([]byte, 0, m.Size())), nil
	case proto.Message:
		return proto.Marshal(m)
	}
	return nil, status.Errorf(codes.Internal, "locks: %T is no message", m)
}

// decode decodes a message into m.
func decode(b []byte, m any) error {
	into, ok := m.(proto.Message)
	if !ok {
		return status.Errorf(codes.Internal, "locks: %T is no message", m)
	}
	return proto.Unmarshal(b, into)
}

// NewStream implements grpc.ClientConnInterface. It runs the handler of the stream in a goroutine.
// The handler must return when ctx ends.
func (c *localConn) NewStream(
	ctx context.Context, _ *grpc.StreamDesc, method string, _ ...grpc.CallOption,
) (grpc.ClientStream, error) {
	handle, found := c.methods.stream[method]
	if !found {
		return nil, unknownMethodError(method)
	}

	ctx, cancel := context.WithCancel(ctx)
	p := &pipe{
		ctx:        ctx,
		toHandler:  make(chan []byte, 1),
		toCaller:   make(chan []byte, 1),
		sendClosed: make(chan struct{}),
		done:       make(chan struct{}),
	}

	c.streams.Go(func() {
		defer cancel()
		defer close(p.done)
		p.err = c.methods.recoverPanics(path.Base(method), func() error { return handle(serverEnd{p}) })

		// ErrAccessLost means that the member has ended the stream because the user has lost
		// access. The code that waits on the stream for a lock or an election would not return this
		// error to the client. So cancel the client's whole call, with the error as the cause.
		if errors.Is(p.err, rpc.ErrAccessLost) {
			c.endCall(p.err)
		}
	})
	return clientEnd{p}, nil
}

// recoverPanics runs call. If it panics, recoverPanics logs the panic and returns an error, so that
// only the request fails and not the process. Each goroutine that works for a request needs this.
func (m *methodTable) recoverPanics(method string, call func() error) (err error) {
	defer func() {
		if r := recover(); r != nil {
			value, stack := panics.Unwrap(r)
			m.lg.Error(
				"a request of a lock or an election failed because its handler panicked; the member continues, please report this",
				zap.String("method", method), zap.Any("panic", value), zap.ByteString("stack", stack))
			err = status.Error(codes.Internal, "dolmen: the request failed unexpectedly; the server's log says why")
		}
	}()
	return call()
}

// pipe is a gRPC stream between two goroutines of this process. It buffers one message in each
// direction. Sending another one blocks.
type pipe struct {
	ctx                 context.Context
	toHandler, toCaller chan []byte // encoded messages

	closeOnce  sync.Once     // closes sendClosed
	sendClosed chan struct{} // closed by CloseSend

	done chan struct{} // closed when the handler has returned
	err  error         // the handler's error; valid once done is closed
}

// clientEnd is the caller's side of a pipe. It implements grpc.ClientStream.
type clientEnd struct{ *pipe }

func (e clientEnd) Header() (metadata.MD, error) { return nil, nil }
func (e clientEnd) Trailer() metadata.MD         { return nil }
func (e clientEnd) Context() context.Context     { return e.ctx }

func (e clientEnd) CloseSend() error {
	e.closeOnce.Do(func() { close(e.sendClosed) })
	return nil
}

// SendMsg implements grpc.ClientStream.
func (e clientEnd) SendMsg(m any) error {
	b, err := encode(m)
	if err != nil {
		return err
	}

	select {
	case e.toHandler <- b:
		return nil
	case <-e.done:
		return io.EOF // RecvMsg returns the reason
	case <-e.ctx.Done():
		return status.FromContextError(e.ctx.Err()).Err()
	}
}

// RecvMsg implements grpc.ClientStream. After the last message it returns the error of the handler,
// io.EOF if there is none.
func (e clientEnd) RecvMsg(m any) error {
	select {
	case b := <-e.toCaller:
		return decode(b, m)
	case <-e.done:
	}

	// The handler has returned. Its last message may still be buffered, and comes before the error.
	select {
	case b := <-e.toCaller:
		return decode(b, m)
	default:
	}

	if e.err == nil {
		return io.EOF
	}
	return toStatus(e.err)
}

func toStatus(err error) error {
	if _, ok := status.FromError(err); ok {
		return err
	}
	return status.FromContextError(err).Err()
}

// serverEnd is the handler's side of a pipe. It implements grpc.ServerStream.
type serverEnd struct{ *pipe }

func (e serverEnd) SetHeader(metadata.MD) error  { return nil }
func (e serverEnd) SendHeader(metadata.MD) error { return nil }
func (e serverEnd) SetTrailer(metadata.MD)       {}
func (e serverEnd) Context() context.Context     { return e.ctx }

// SendMsg implements grpc.ServerStream.
func (e serverEnd) SendMsg(m any) error {
	b, err := encode(m)
	if err != nil {
		return err
	}

	select {
	case e.toCaller <- b:
		return nil
	case <-e.ctx.Done():
		return e.goneError()
	}
}

// RecvMsg implements grpc.ServerStream. It returns io.EOF after the last message of the caller.
func (e serverEnd) RecvMsg(m any) error {
	select {
	case b := <-e.toHandler:
		return decode(b, m)
	case <-e.ctx.Done():
		return e.goneError()
	case <-e.sendClosed:
	}

	// The caller has closed its side. Its last message may still be buffered, and comes first.
	select {
	case b := <-e.toHandler:
		return decode(b, m)
	default:
		return io.EOF
	}
}

func (e serverEnd) goneError() error {
	return fmt.Errorf("locks: the caller has gone: %w", e.ctx.Err())
}
