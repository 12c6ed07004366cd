package etcdapi

import (
	"context"
	"errors"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/certs"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/protocol/refusal"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/rpc"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/state/lease"
)

// identifyMethod returns the name of the user of a token. Only members call it, with an empty
// message.
const identifyMethod = "/dolmen.Forwarding/Identify"

const (
	errUnverified request.SettingError = "clients have certificates, so members need them too; " +
		"give all members https peer URLs and --peer-trusted-ca-file"
	errNotAudited request.SettingError = "the audit log of the other member would omit a request; " +
		"give all members the same audit settings"
)

// Executor executes the calls that other members forward, with the handlers that serve this
// member's own clients. It never forwards a call again.
type Executor struct {
	services *Services

	// needsCertificate says that this member's own clients need a certificate.
	needsCertificate bool

	// appliedIndex returns the index of the last log entry that this member has applied.
	appliedIndex func() uint64

	// methods has the handlers by full method name. It does not change after the first Execute.
	methods map[string]unaryHandler

	// slots has an element for each call in flight. Drain fills it, so that later calls are
	// refused.
	slots chan struct{}
}

// unaryHandler is a grpc.MethodHandler that is bound to its service.
type unaryHandler func(context.Context, func(any) error, grpc.UnaryServerInterceptor) (any, error)

// NewExecutor returns an Executor for the services. needsCertificate says that this member's own
// clients need a certificate. appliedIndex returns the last log entry that this member has applied.
// maxCalls limits the calls in flight, each of which has a connection and a goroutine.
func NewExecutor(s *Services, needsCertificate bool, appliedIndex func() uint64, maxCalls int) *Executor {
	e := &Executor{
		services: s, needsCertificate: needsCertificate, appliedIndex: appliedIndex,
		methods: map[string]unaryHandler{}, slots: make(chan struct{}, maxCalls),
	}

	// Register calls e.RegisterService for each service, which fills e.methods with the unary
	// methods that can be forwarded.
	s.Register(e)

	// LeaseKeepAlive is a stream, so Register has not added it. Keep-alives are forwarded one at a
	// time, as unary calls.
	renew := unaryMethod(&pb.Lease_ServiceDesc, "LeaseKeepAlive", leaseServer.renewOnce)
	e.addMethod(pb.Lease_LeaseKeepAlive_FullMethodName, renew, leaseServer{Services: s})

	// identifyMethod belongs to no gRPC service, so it has no request and no grpc.UnaryServerInfo.
	e.methods[identifyMethod] = func(
		ctx context.Context, _ func(any) error, intercept grpc.UnaryServerInterceptor,
	) (any, error) {
		return intercept(ctx, nil, nil, s.nameCaller)
	}
	return e
}

// Refusal returns the reason for which all calls of a sender are refused, "" if there is none.
// isVerified is as for Execute.
func (e *Executor) Refusal(isVerified bool) request.SettingError {
	if e.needsCertificate && !isVerified {
		return errUnverified
	}
	return ""
}

// RegisterService implements grpc.ServiceRegistrar. It must not be called after the first Execute.
func (e *Executor) RegisterService(desc *grpc.ServiceDesc, service any) {
	for _, m := range desc.Methods {
		if name := "/" + desc.ServiceName + "/" + m.MethodName; isForwardable(name) {
			e.addMethod(name, m, service)
		}
	}
}

func (e *Executor) addMethod(name string, m grpc.MethodDesc, service any) {
	e.methods[name] = func(ctx context.Context, decode func(any) error, i grpc.UnaryServerInterceptor) (any, error) {
		return m.Handler(service, ctx, decode, i)
	}
}

// Execute executes a call that another member, the sender, has forwarded, and passes the response
// or the error of the call to respond. If Execute refuses the call before it has begun, it returns
// an error and does not call respond.
//
// isVerified says that the sender has a certificate from the cluster's CA. Only then does Execute
// trust the client certificate that the sender reports. A call of an unverified sender has only the
// rights of its token. It is refused if this member's clients need a certificate, or if the
// reported certificate is meant to identify the user.
func (e *Executor) Execute(
	ctx context.Context, call *request.ForwardedCall, isVerified bool, respond func(request.ForwardedResult),
) error {
	handle, found := e.methods[call.Method]
	switch {
	case !found:
		return fmt.Errorf("the method %.100q cannot be forwarded", call.Method)
	case e.Refusal(isVerified) != "": // this member's clients need a certificate, and the sender has none
		return errUnverified
	case call.CertificateIsUser && !isVerified: // only a verified sender may name the user
		return errUnverified
	}

	// No slot is free if too many calls are in flight, or if Drain has taken the slots.
	select {
	case e.slots <- struct{}{}:
		defer func() { <-e.slots }()
	default:
		return errors.New("this member stops, or has too many forwarded requests")
	}

	res, begun, err := e.runHandler(clientContext(ctx, call, isVerified), call, handle)
	if !begun {
		return err
	}

	// Applied tells the sender the newest log entry that the response may reflect.
	result := request.ForwardedResult{Applied: e.appliedIndex()}
	if err == nil {
		// The memory for the response stays reserved until respond has sent it.
		defer rpc.ReservationOf(res).Release()
		result.Message, err = encodeResponse(res)
	}

	st := status.Convert(toStatus(err))
	result.Code, result.Error = uint32(st.Code()), st.Message()
	result.Reason = string(refusal.ReasonOf(st.Err()))
	respond(result)
	return nil
}

// runHandler runs a forwarded call with handle, the handler of its method, and writes the audit
// line. If begun is true, res and err are the outcome of the call. Otherwise the call had no
// effect, and err says why it was refused.
func (e *Executor) runHandler(
	ctx context.Context, call *request.ForwardedCall, handle unaryHandler,
) (res any, begun bool, err error) {
	s := e.services
	decode := func(req any) error { return proto.Unmarshal(call.Message, req.(proto.Message)) }

	// handle calls decode, and then passes the request and the service's method (handler) to
	// intercept. Only intercept sees the decoded request, so the checks are made there.
	intercept := func(
		ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler,
	) (any, error) {
		// Refuse a call that the sender would audit but this member would not, or its audit line
		// would be lost.
		if call.Audited && !s.mayAudit(req) {
			return nil, errNotAudited
		}

		// For a serializable read, the sender sets MinIndex, so that its client does not get older
		// data than it has already seen. Wait until this member has applied that entry, unless no
		// member has acknowledged the entry yet. With MinIndex 0 there is no wait.
		if err := s.member.AwaitAcknowledged(ctx, call.MinIndex); err != nil {
			return nil, err
		}

		begun = true
		if call.Method == identifyMethod {
			// The sender only asks for the user of a token. It serves the client's request itself,
			// and so writes the audit line.
			return handler(ctx, req)
		}
		return s.auditUnary(ctx, req, info, handler)
	}

	res, err = handle(ctx, decode, intercept)
	return res, begun, err
}

// Drain waits until the calls in flight have ended, or until ctx ends. Later calls are refused.
func (e *Executor) Drain(ctx context.Context) {
	for range cap(e.slots) {
		select {
		case e.slots <- struct{}{}:
		case <-ctx.Done():
			return
		}
	}
}

// clientContext returns a context in which the services see the client of a forwarded call. Like
// the console, the forwarding member acts on behalf of a client that is connected to it.
func clientContext(ctx context.Context, call *request.ForwardedCall, isVerified bool) context.Context {
	certificate := ""
	if isVerified {
		certificate = call.Certificate
	}
	md := metadata.New(ConsoleMetadata(call.Address, certificate, certs.IssueTime(call.CertificateIssued)))
	if !call.CertificateIsUser {
		md.Set(metadataGateway, "forwarded") // the certificate is then only for the audit log
	}
	if call.Token != nil {
		md.Set(rpctypes.TokenFieldNameGRPC, string(call.Token))
	}
	if call.Unrevokes {
		md.Set(protocol.UnrevokeField, "true")
	}
	return peer.NewContext(metadata.NewIncomingContext(ctx, md), &peer.Peer{Addr: ConsoleAddr})
}

func encodeResponse(res any) ([]byte, error) {
	if m, ok := res.(rpc.Marshaler); ok {
		return m.AppendTo(make([]byte, 0, m.Size())), nil
	}
	return proto.Marshal(res.(proto.Message))
}

// nameCaller answers identifyMethod.
func (s *Services) nameCaller(ctx context.Context, _ any) (any, error) {
	who, _, err := s.caller(ctx)
	return wrapperspb.Bytes([]byte(who.User)), err
}

// renewOnce answers a forwarded keep-alive. While the lease cannot be renewed yet, it retries until
// ctx ends.
func (s leaseServer) renewOnce(ctx context.Context, r *pb.LeaseKeepAliveRequest) (any, error) {
	if err := s.authorizeLeases(ctx, auth.Write, r.GetID()); err != nil {
		return nil, err
	}

	// The revision for the response header is read before the renewal, because a client may
	// conclude that the lease existed at this revision. A revision that is read after the renewal
	// could already include a revocation of the lease.
	revision, err := s.currentRevision(ctx)
	if err != nil {
		return nil, err
	}

	for {
		ttls, err := s.leases.Renew(ctx, []int64{r.GetID()})
		if err != nil {
			return nil, err
		}
		if ttl := ttls[0]; ttl != lease.RenewLater {
			// A LeaseKeepAliveResponse has the same encoding as a LeaseGrantResponse.
			renewed := state.LeaseResponse{ID: r.GetID(), TTL: ttl}
			return &grantResponse{header: s.member.Header(), revision: revision, lease: renewed}, nil
		}

		if !deadline.Sleep(ctx, lease.RenewalRetry) {
			return nil, ctx.Err()
		}
	}
}
