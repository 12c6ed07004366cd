package rpc

import (
	"context"
	"encoding/binary"
	"errors"
	"io"
	"slices"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/rpc/transport"
)

// grpc-go reads the whole message of a unary call before it runs any code of the server. So unary
// methods are registered as streams, whose handler reads the prefix of the message, claims the
// memory, and only then reads the rest. The error texts are grpc-go's.

// grpcGoStream has the methods of grpc-go's stream that read a message in steps.
type grpcGoStream interface {
	grpc.ServerTransportStream
	ReadMessageHeader(header []byte) error
	Read(n int) (mem.BufferSlice, error)
	RecvCompress() string
}

// unaryAsStreams returns a service like desc, but whose unary methods are streams.
func (s *Server) unaryAsStreams(desc *grpc.ServiceDesc) *grpc.ServiceDesc {
	unary, _ := s.interceptors()
	intercept := chainUnary(append([]grpc.UnaryServerInterceptor{deliverUnary}, unary...))

	converted := *desc
	converted.Methods, converted.Streams = nil, slices.Clone(desc.Streams)
	for _, m := range desc.Methods {
		s.isUnary["/"+desc.ServiceName+"/"+m.MethodName] = true
		converted.Streams = append(converted.Streams, grpc.StreamDesc{
			StreamName: m.MethodName,
			Handler: func(service any, ss grpc.ServerStream) error {
				response, err := s.callUnary(ss.Context(), func(decode func(any) error) (any, error) {
					return m.Handler(service, ss.Context(), decode, intercept)
				})
				if err != nil {
					return err
				}
				return ss.SendMsg(response)
			},
		})
	}
	return &converted
}

// exceptUnary returns an interceptor that leaves out the streams of unaryAsStreams.
func exceptUnary(intercept grpc.StreamServerInterceptor) grpc.StreamServerInterceptor {
	return func(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
		if !info.IsClientStream && !info.IsServerStream {
			return handler(srv, ss)
		}
		return intercept(srv, ss, info, handler)
	}
}

// callUnary receives the message of a unary call, and runs its handler.
func (s *Server) callUnary(ctx context.Context, handle func(decode func(any) error) (any, error)) (any, error) {
	stream, ok := grpc.ServerTransportStreamFromContext(ctx).(grpcGoStream)
	if !ok {
		return nil, status.Error(codes.Internal, "dolmen: this version of grpc-go cannot be used as the transport")
	}
	r := unaryReceiver{srv: s, stream: stream}
	r.body, _ = ctx.Value(throttledBodyKey{}).(*throttledBody)
	defer func() { r.claim.Release() }()

	data, err := r.receive(ctx)
	if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
		return nil, status.Error(codes.Unknown, err.Error())
	}
	if err != nil {
		return nil, err
	}

	s.metrics.received.Add(float64(len(data)))
	return handle(func(v any) error { return transport.DecodeRequest(data, v) })
}

// unaryReceiver reads the message of one unary call.
type unaryReceiver struct {
	srv    *Server
	stream grpcGoStream
	body   *throttledBody // nil unless net/http reads the request
	claim  *request.Claim // nil for a small message
}

// receive returns the decompressed message.
func (r *unaryReceiver) receive(ctx context.Context) ([]byte, error) {
	var prefix [messagePrefixSize]byte
	if err := r.stream.ReadMessageHeader(prefix[:]); err != nil {
		return nil, err
	}
	format, length := prefix[0], binary.BigEndian.Uint32(prefix[1:])
	limit := r.srv.maxGRPCGoMessage
	if err := transport.CheckLength(length, limit); err != nil {
		return nil, err
	}

	var data []byte
	var err error
	switch n := int(length); {
	case n <= request.SmallRequest:
		data, err = r.read(n)
	case n > request.LargeRequest && format != 0:
		data, err = r.readClaimed(ctx, n, limit) // its real size is not known yet
	default:
		data, err = r.readClaimed(ctx, n, n)
	}
	if err != nil {
		return nil, err
	}

	return transport.Unpack(format, data, encoding.GetCompressor(r.stream.RecvCompress()), limit, func() error {
		r.claimMemory(ctx, limit, transport.InflatingBytes, func() {})
		r.claim.Complete()
		return r.claim.Wait(ctx)
	})
}

// claimMemory replaces r.claim by one of size bytes.
func (r *unaryReceiver) claimMemory(ctx context.Context, size int, window int64, abort func()) {
	r.claim.Release()
	client, _ := peer.FromContext(ctx)
	r.claim, _ = r.srv.intakeFor(client.Addr).Claim(request.Upload{
		Connection: client.Addr.String(), Bytes: int64(size), Window: window, Abort: abort,
	})
}

// readClaimed reads a message of n bytes, once it has got size bytes of memory.
func (r *unaryReceiver) readClaimed(ctx context.Context, n, size int) ([]byte, error) {
	stalled := make(chan struct{})
	r.claimMemory(ctx, size, r.srv.fixedWindow(), func() { close(stalled) })
	if err := r.claim.Wait(ctx); err != nil {
		return nil, err
	}

	if r.body != nil {
		r.body.allowClaimed(r.claim)
	} else if client, ok := peer.FromContext(ctx); ok {
		if a, ok := client.Addr.(taggedAddr); ok {
			defer a.conn.countUpload(grpcStreamID(r.stream), r.claim)()
		}
	}

	// Only the end of the call interrupts a read, so the handler must be able to return meanwhile.
	var data []byte
	done := make(chan error, 1)
	go func() {
		var err error
		data, err = r.read(n)
		done <- err
	}()
	select {
	case err := <-done:
		r.claim.Complete()
		return data, err
	case <-stalled:
		return nil, rpctypes.ErrGRPCRequestTooManyRequests
	}
}

// read reads the n bytes after the prefix.
func (r *unaryReceiver) read(n int) ([]byte, error) {
	parts, err := r.stream.Read(n)
	if errors.Is(err, io.EOF) {
		err = io.ErrUnexpectedEOF
	}
	defer parts.Free()
	return parts.Materialize(), err
}
