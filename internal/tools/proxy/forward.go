package proxy

import (
	"cmp"
	"context"
	"errors"
	"io"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/dolmen-io/dolmen/internal/base/panics"
	"github.com/dolmen-io/dolmen/internal/protocol"
)

// forwardedServices returns the services that the proxy forwards.
func forwardedServices() []*grpc.ServiceDesc {
	return []*grpc.ServiceDesc{
		&pb.KV_ServiceDesc, &pb.Watch_ServiceDesc, &pb.Lease_ServiceDesc, &pb.Cluster_ServiceDesc,
		&pb.Maintenance_ServiceDesc,
		&pb.Auth_ServiceDesc, &v3lockpb.Lock_ServiceDesc, &v3electionpb.Election_ServiceDesc,
	}
}

// forwarder forwards calls of clients to a member, and the responses back.
type forwarder struct {
	revocations *revocations // nil unless the proxy enforces them

	members grpc.ClientConnInterface

	// longLived is the connection for streams, and for calls that wait for other clients.
	longLived grpc.ClientConnInterface
	options   []grpc.CallOption

	// rewrites holds the rewrite of each method whose messages the proxy changes. All other
	// messages are forwarded without decoding.
	rewrites map[string]rewrite

	// listMembers answers requests for the member list. If it is nil, they are forwarded.
	listMembers func(context.Context) *pb.MemberListResponse

	// order is nil unless GRPCConfig.Ordered is set.
	order *revisionOrder

	// decodeAll is set if the log needs all messages decoded.
	decodeAll bool
}

// rewrite decodes and changes the messages of one method.
type rewrite struct {
	newRequest, newResponse func() proto.Message
	toMember, toClient      func(proto.Message)
}

// forwardUnchanged returns the rewrite for messages of any type that the proxy does not change.
// They are decoded into an empty message, which keeps all fields as unknown fields.
func forwardUnchanged() rewrite {
	empty, keep := func() proto.Message { return &emptypb.Empty{} }, func(proto.Message) {}
	return rewrite{empty, empty, keep, keep}
}

// newRewrite returns the rewrite of a method with requests Q and responses S.
func newRewrite[Q, S proto.Message](toMember func(Q), toClient func(S)) rewrite {
	var (
		request  Q
		response S
	)
	return rewrite{
		newRequest:  func() proto.Message { return request.ProtoReflect().New().Interface() },
		newResponse: func() proto.Message { return response.ProtoReflect().New().Interface() },
		toMember:    func(m proto.Message) { toMember(m.(Q)) },
		toClient:    func(m proto.Message) { toClient(m.(S)) },
	}
}

// forwardingDesc returns a copy of a member's service description whose handlers forward to
// members.
func (f *forwarder) forwardingDesc(service *grpc.ServiceDesc) (*grpc.ServiceDesc, error) {
	// The handlers do not call the registered server, so HandlerType is an interface that any value
	// implements.
	forwarding := &grpc.ServiceDesc{
		ServiceName: service.ServiceName, HandlerType: (*any)(nil), Metadata: service.Metadata,
	}
	for _, m := range service.Methods {
		rw, err := f.rewriteOf(service.ServiceName, m.MethodName)
		if err != nil {
			return nil, err
		}
		m.Handler = f.unaryHandler("/"+service.ServiceName+"/"+m.MethodName, &rw)
		forwarding.Methods = append(forwarding.Methods, m)
	}

	for _, s := range service.Streams {
		rw, err := f.rewriteOf(service.ServiceName, s.StreamName)
		if err != nil {
			return nil, err
		}
		s.Handler = f.streamHandler("/"+service.ServiceName+"/"+s.StreamName, s.ClientStreams, &rw)
		forwarding.Streams = append(forwarding.Streams, s)
	}
	return forwarding, nil
}

// rewriteOf returns the rewrite of a method. If the log needs all messages decoded, the rewrite
// decodes them into their own types.
func (f *forwarder) rewriteOf(service, method string) (rewrite, error) {
	rw, found := f.rewrites["/"+service+"/"+method]
	if !found {
		rw = forwardUnchanged()
	}
	if !f.decodeAll {
		return rw, nil
	}
	err := rw.useMessageTypes(service, method)
	return rw, err
}

// unaryHandler returns the handler of a unary method, which forwards each call to a member. The
// exception is MemberList: if f.listMembers is set, that function answers the call instead.
func (f *forwarder) unaryHandler(method string, rw *rewrite) grpc.MethodHandler {
	return func(
		srv any, ctx context.Context, decode func(any) error, interceptor grpc.UnaryServerInterceptor,
	) (any, error) {
		req := rw.newRequest()
		if err := decode(req); err != nil {
			return nil, err
		}

		call := func(ctx context.Context, req any) (any, error) {
			if err := f.revocations.admit(ctx); err != nil {
				return nil, err
			}
			if method == pb.Cluster_MemberList_FullMethodName && f.listMembers != nil {
				return f.listMembers(outgoingContext(ctx)), nil
			}
			return f.forwardCall(outgoingContext(ctx), method, rw, req.(proto.Message))
		}

		if interceptor == nil {
			return call(ctx, req)
		}
		return interceptor(ctx, req, &grpc.UnaryServerInfo{Server: srv, FullMethod: method}, call)
	}
}

// forwardCall forwards a unary call to a member and returns the response. It rewrites both
// messages, req in place.
func (f *forwarder) forwardCall(
	ctx context.Context, method string, rw *rewrite, req proto.Message,
) (proto.Message, error) {
	rw.toMember(req)

	conn := f.members
	if waitsForOthers(method) {
		conn = f.longLived
	}
	invoke := func() (proto.Message, error) {
		resp := rw.newResponse()
		if err := conn.Invoke(ctx, method, req, resp, f.options...); err != nil {
			return nil, err
		}
		return resp, nil
	}
	resp, err := invoke()
	if err != nil {
		return nil, err
	}

	// With GRPCConfig.Ordered, a read is repeated if its response is older than an earlier one.
	if f.order != nil {
		if resp, err = f.order.ensureFresh(req, resp, invoke); err != nil {
			return nil, err
		}
	}
	rw.toClient(resp)
	return resp, nil
}

// streamHandler returns the handler of a streaming method. clientStreams says that the client may
// send more than one request. Each stream of a client has its own stream to a member. If the
// member's stream ends, the handler ends the client's too, and does not reconnect: the client
// itself resumes its watches, from the revisions that it has reached.
func (f *forwarder) streamHandler(method string, clientStreams bool, rw *rewrite) grpc.StreamHandler {
	return func(_ any, client grpc.ServerStream) error {
		if err := f.revocations.admit(client.Context()); err != nil {
			return err
		}

		ctx, cancel := context.WithCancelCause(outgoingContext(client.Context()))
		defer cancel(nil)
		member, err := f.longLived.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true},
			method, f.options...)
		if err != nil {
			return err
		}

		if clientStreams {
			go func() {
				// Only an error cancels the stream. After a normal end of the requests, the member
				// can still respond.
				if err := rw.sendRequests(client, member); err != nil {
					cancel(err)
				}
			}()
		} else if err := rw.sendRequest(client, member); err != nil {
			return err
		}

		err = rw.sendResponses(member, client)
		// sendRequests returns its panic as an error, which then is the cause of ctx. Raise it
		// again in this goroutine, so that it fails the call like a panic of any handler.
		panics.Resume(context.Cause(ctx))
		return err
	}
}

// sendRequests forwards the requests of a stream until the client closes its side or either stream
// ends.
func (r *rewrite) sendRequests(client grpc.ServerStream, member grpc.ClientStream) (err error) {
	defer panics.Catch(&err)
	for {
		switch err := r.forwardRequest(client, member); {
		case errors.Is(err, io.EOF):
			return member.CloseSend()
		case err != nil:
			return err
		}
	}
}

// sendRequest forwards the single request of a stream.
func (r *rewrite) sendRequest(client grpc.ServerStream, member grpc.ClientStream) error {
	if err := r.forwardRequest(client, member); err != nil {
		return err
	}
	return member.CloseSend()
}

// forwardRequest forwards the next request of a stream. It returns io.EOF if the client sends no
// more.
func (r *rewrite) forwardRequest(client grpc.ServerStream, member grpc.ClientStream) error {
	req := r.newRequest()
	if err := client.RecvMsg(req); err != nil {
		return err
	}
	r.toMember(req)
	if err := member.SendMsg(req); err != nil && !errors.Is(err, io.EOF) {
		return err
	}
	return nil // after io.EOF the member has ended the stream, and RecvMsg returns the reason
}

// sendResponses forwards the member's responses to the client until the member ends the stream. It
// returns nil after a normal end. Otherwise it returns the error of receiving or sending.
func (r *rewrite) sendResponses(member grpc.ClientStream, client grpc.ServerStream) error {
	for {
		resp := r.newResponse()
		err := member.RecvMsg(resp)
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}

		r.toClient(resp)
		if err := client.SendMsg(resp); err != nil {
			return err
		}
	}
}

// outgoingContext returns a context for a call to a member, with the metadata of the client's call:
// its token, its API version, and whether it requires a leader. Metadata that describes the
// client's connection is left out. So is the request for the revocations, which a member answers
// because of the proxy's certificate.
func outgoingContext(ctx context.Context) context.Context {
	received, _ := metadata.FromIncomingContext(ctx) // a call without metadata gives an empty map
	md := make(metadata.MD, len(received))
	for name, values := range received {
		if !isConnectionHeader(name) && name != protocol.RevocationsField {
			md[name] = values
		}
	}
	return metadata.NewOutgoingContext(ctx, md)
}

func isConnectionHeader(name string) bool {
	return strings.HasPrefix(name, ":") || strings.HasPrefix(name, "grpc-") ||
		slices.Contains([]string{
			"accept-encoding", "connection", "content-length", "content-type", "host", "te", "user-agent",
		}, name)
}

const (
	// openTimeout is how long a long-lasting call waits for a free stream to a member. It is longer
	// than connectTimeout, so that a failing connection is reported as such.
	openTimeout = connectTimeout + time.Second
	// warnInterval is the shortest time between two warnings that no stream was free.
	warnInterval = time.Minute
)

// errNoStream is the error of a long-lasting call above the members' limit of streams. Clients may
// retry calls that fail with Unavailable: etcd's client then reopens its watch or its keep-alive
// stream, and gives up neither.
var errNoStream = status.Error(codes.Unavailable,
	"dolmen: the members accept no more streams from the proxy; raise their --max-concurrent-streams or end watches")

// longLivedConn forwards long-lasting calls: streams, and unary calls that wait for other clients.
// They have a connection of their own, because members limit the streams per connection, and
// grpc-go blocks all further calls at the limit.
type longLivedConn struct {
	members grpc.ClientConnInterface
	timeout time.Duration
	log     *zap.Logger
}

// newLongLivedConn returns a longLivedConn that forwards calls to members. A timeout of 0 means
// openTimeout.
func newLongLivedConn(members grpc.ClientConnInterface, timeout time.Duration, log *zap.Logger) *longLivedConn {
	timeout = cmp.Or(timeout, openTimeout)
	seldom := func(core zapcore.Core) zapcore.Core { return zapcore.NewSamplerWithOptions(core, warnInterval, 1, 0) }
	return &longLivedConn{members: members, timeout: timeout, log: log.WithOptions(zap.WrapCore(seldom))}
}

// waitsForOthers reports whether a unary method blocks until another client releases a lock or
// resigns.
func waitsForOthers(method string) bool {
	return method == v3lockpb.Lock_Lock_FullMethodName || method == v3electionpb.Election_Campaign_FullMethodName
}

// NewStream implements grpc.ClientConnInterface. It fails with errNoStream if no stream becomes
// free within the timeout. The caller must cancel ctx when the stream ends.
func (l *longLivedConn) NewStream(
	ctx context.Context, desc *grpc.StreamDesc, method string, opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	ctx, cancel := context.WithCancel(ctx)
	late := time.AfterFunc(l.timeout, cancel)
	stream, err := l.members.NewStream(ctx, desc, method, opts...)
	if late.Stop() { // the timeout has not expired
		return stream, err
	}
	l.log.Warn("the members accept no more streams from this proxy; raise their --max-concurrent-streams",
		zap.String("method", method))
	return nil, errNoStream
}

// Invoke implements grpc.ClientConnInterface. It sends the unary call as a stream, so that the
// timeout limits only the wait for a free stream. The call itself may wait long for other clients.
func (l *longLivedConn) Invoke(ctx context.Context, method string, req, resp any, opts ...grpc.CallOption) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := l.NewStream(ctx, &grpc.StreamDesc{}, method, opts...)
	if err != nil {
		return err
	}
	if err := stream.SendMsg(req); err != nil && !errors.Is(err, io.EOF) { // after io.EOF, RecvMsg returns the reason
		return err
	}
	return stream.RecvMsg(resp)
}

// revisionOrder ensures that serializable reads do not return an older revision than earlier
// responses did, even if another member serves them.
type revisionOrder struct{ newest atomic.Int64 }

// ensureFresh returns resp, unless req is a serializable read and resp is older than a response
// that the proxy has already returned. It then changes req to a linearizable read, and returns the
// result of repeat, which sends req again. Until the proxy has seen a revision, every such read is
// repeated, because clients may have seen a newer revision through another proxy.
func (o *revisionOrder) ensureFresh(
	req, resp proto.Message, repeat func() (proto.Message, error),
) (proto.Message, error) {
	seen := o.newest.Load()
	mayBeStale := seen == 0 || headerRevision(resp) < seen // seen is 0 before the first response
	if mayBeStale && makeLinearizable(req) {
		var err error
		if resp, err = repeat(); err != nil {
			return nil, err
		}
	}

	// Raise newest to the revision of this response.
	revision := headerRevision(resp)
	for revision > seen && !o.newest.CompareAndSwap(seen, revision) {
		seen = o.newest.Load() // another call has changed it meanwhile
	}
	return resp, nil
}

// headerRevision returns the revision in a response's header, 0 if the proxy does not decode the
// response.
func headerRevision(resp proto.Message) int64 {
	if r, ok := resp.(interface{ GetHeader() *pb.ResponseHeader }); ok {
		return r.GetHeader().GetRevision()
	}
	return 0
}

// makeLinearizable makes req linearizable if it is a serializable range, or a transaction that
// consists only of such ranges. It reports whether it has changed req. It leaves all other requests
// unchanged, so a result of true also means that req writes nothing and is safe to send again.
func makeLinearizable(req proto.Message) bool {
	var reads []*pb.RangeRequest
	switch r := req.(type) {
	case *pb.RangeRequest:
		reads = append(reads, r)
	case *pb.TxnRequest:
		for _, ops := range [][]*pb.RequestOp{r.Success, r.Failure} {
			for _, op := range ops {
				// An operation that is no range adds nil, which fails the check below.
				reads = append(reads, op.GetRequestRange())
			}
		}
	}

	// A transaction is serializable only if all its operations are serializable ranges.
	for _, r := range reads {
		if !r.GetSerializable() {
			return false
		}
	}
	for _, r := range reads {
		r.Serializable = false
	}
	return len(reads) > 0 // reads is empty for other types of requests, and for an empty transaction
}
