package etcdapi

import (
	"context"
	"errors"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/audit"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/rpc"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/auth"
)

// Errors for clients whose requests need a line in the audit log. errUnaudited and errAuditedLate
// mean that the audit log cannot be written.
var (
	errUnaudited = status.Error(codes.Unavailable,
		"dolmen: the audit log cannot be written; the request was not begun")
	errAuditedLate = status.Error(codes.Unavailable,
		"dolmen: the audit log cannot be written; the request may have been carried out")
	errAuditedFailed = status.Error(codes.Internal, "dolmen: the request failed unexpectedly")
)

// Interceptors returns the interceptors that a gRPC server with these services must use. They
// forward calls and write the audit log, in this order: the member that executes a call audits it.
func (s *Services) Interceptors() (unary []grpc.UnaryServerInterceptor, stream []grpc.StreamServerInterceptor) {
	if s.options.Forwarder != nil {
		unary = append(unary, s.forwardUnary)
	}
	if s.audit != nil {
		unary, stream = append(unary, s.auditUnary), append(stream, s.auditStream)
	}
	return unary, stream
}

// auditUnary is a grpc.UnaryServerInterceptor. It writes a line to the audit log for each request
// that the rules of the log select. If the line cannot be written, the client gets an error and no
// response.
func (s *Services) auditUnary(
	ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler,
) (resp any, err error) {
	if s.audit.Off() {
		return handler(ctx, req)
	}

	line, err := s.beginLine(ctx, info.FullMethod, req)
	if err != nil {
		return nil, err
	}
	if line == nil {
		return handler(ctx, req)
	}

	// A handler that panics may still have executed the request, so its line is written too.
	panicked := true
	defer func() {
		if panicked {
			_ = line.finish(ctx, nil, errAuditedFailed)
		}
	}()

	resp, err = handler(ctx, req)
	panicked = false

	// An error of the handler takes precedence over one of the audit log.
	auditErr := line.finish(ctx, resp, err)
	if err == nil && auditErr != nil {
		rpc.ReservationOf(resp).Release() // the response is dropped, so the transport will not release it
		return nil, auditErr
	}
	return resp, err
}

// auditCheck runs check, which decides about a request that is not a gRPC call, and writes the
// outcome to the audit log as auditUnary does. path is the method in the line. req is the gRPC
// request that the line describes; nil counts as a read without keys.
func (s *Services) auditCheck(ctx context.Context, path string, req any, check func(context.Context) error) error {
	handler := func(ctx context.Context, _ any) (any, error) { return nil, check(ctx) }
	_, err := s.auditUnary(ctx, req, &grpc.UnaryServerInfo{FullMethod: path}, handler)
	return err
}

// auditStream is a grpc.StreamServerInterceptor. It audits streams on which the client sends a
// single request, such as Snapshot. If a rule selects the request, its line is written before the
// first response, and again with the outcome when the stream ends.
//
// Streams on which the client sends many messages pass through, because their services audit each
// message themselves.
func (s *Services) auditStream(
	srv any, stream grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler,
) error {
	if info.IsClientStream || s.audit.Off() {
		return handler(srv, stream)
	}

	audited := &auditedStream{ServerStream: stream, services: s, method: info.FullMethod}
	err := errAuditedFailed // for the audit line if the handler panics
	defer func() {
		if audited.line != nil { // the request has arrived, and a rule selects it
			// An error of the audit log is ignored, because the client already has the responses.
			_ = audited.line.finish(stream.Context(), audited.last, err)
		}
	}()

	err = handler(srv, audited)
	return err
}

// auditedStream is a stream with an audit line. The line begins when the stream receives the only
// message of the client.
type auditedStream struct {
	grpc.ServerStream
	services *Services
	method   string
	line     *auditLine // nil before the message, and if no rule selects the request
	last     any        // the last message that was sent to the client
}

// SendMsg implements grpc.ServerStream. It sends nothing before the audit log has a line.
func (a *auditedStream) SendMsg(m any) error {
	if a.line != nil && a.last == nil {
		if err := a.line.announce(a.Context()); err != nil {
			rpc.ReservationOf(m).Release() // the transport, which would do that, never gets the message
			return err
		}
	}
	a.last = m
	return a.ServerStream.SendMsg(m)
}

// RecvMsg implements grpc.ServerStream.
func (a *auditedStream) RecvMsg(m any) error {
	err := a.ServerStream.RecvMsg(m)
	if err == nil {
		a.line, err = a.services.beginLine(a.Context(), a.method, m)
	}
	return err
}

// auditLine is the audit line of a request that has not ended.
type auditLine struct {
	services *Services
	request  any
	audit.Record
	single [1]audit.Operation // the memory of Operations if there is only one

	// unidentified says that the caller could not be identified. The login of its token may not
	// have been applied on this member yet, so complete tries again.
	unidentified bool

	// users has the users and roles from when the request began.
	users *auth.View

	// isOnlyExport says that the request has a line only because it reads nearly all keys.
	isOnlyExport bool
}

// selectLine returns the audit line for a request, without its user. It returns nil if no rule
// selects the request. It does not block.
func (s *Services) selectLine(ctx context.Context, method string, req any) *auditLine {
	if method == protocol.BackupNowPath {
		req = &pb.SnapshotRequest{} // a backup exports all data, so it is audited like a snapshot
	}
	line := s.auditLines.Acquire()
	line.Operations = auditOperations(line.single[:], req)
	if isSiteEvent(method) {
		line.Operations[0].Level = audit.Auth
	}
	line.Export = s.isExport(ctx, req)
	isSelected := s.mustAudit(line.Operations)
	if !isSelected && !line.Export {
		s.auditLines.Release(line)
		return nil
	}

	line.services, line.request = s, req
	line.users, line.isOnlyExport = s.member.Users(), !isSelected
	line.Begun, line.Method = time.Now(), method
	c := rpc.CallMetadataOf(ctx)
	line.Certificate, line.Address = auditedCertificate(c), rpc.ClientAddr(c)
	return line
}

// beginLine returns the audit line for a request before it is executed, nil if no rule selects the
// request. The caller writes the line with finish. If the audit log has no room, beginLine waits.
// Errors: errUnaudited if the log cannot be written, or the error of ctx.
func (s *Services) beginLine(ctx context.Context, method string, req any) (*auditLine, error) {
	line := s.selectLine(ctx, method, req)
	if line == nil {
		return nil, nil
	}
	if err := auditStatus(s.audit.AwaitRoom(ctx), errUnaudited); err != nil {
		return nil, err
	}
	line.identifyCaller(ctx)
	return line, nil
}

// auditStatus converts an error of the audit log for the client. stuck replaces audit.ErrStuck.
func auditStatus(err, stuck error) error {
	if errors.Is(err, audit.ErrStuck) {
		return stuck
	}
	return toStatus(err)
}

// mustAudit reports whether the rules of the audit log select one of the operations. A change of
// permissions also has keys, but a rule that excludes these keys does not exclude the change.
func (s *Services) mustAudit(ops []audit.Operation) bool {
	for i := range ops {
		op := &ops[i]
		key, end := op.AffectedRange()
		if s.audit.Selects(op.Level, key, end) || op.Level == audit.Auth && s.audit.Selects(audit.Auth, nil, nil) {
			return true
		}
	}
	return false
}

// announce writes the line of a stream before its first response. The errors are those of
// beginLine.
func (l *auditLine) announce(ctx context.Context) error {
	if l.unidentified {
		l.identifyCaller(ctx)
	}
	l.assignQuota(nil)
	first := l.Record
	first.Begins, first.Took = true, time.Since(l.Begun)
	return auditStatus(l.services.audit.Write(ctx, &first), errUnaudited)
}

// finish completes the line with the response or the error of the request, and writes it. Errors:
// errAuditedLate if the log cannot be written, or the error of ctx.
func (l *auditLine) finish(ctx context.Context, resp any, err error) error {
	l.complete(ctx, resp, err)

	// A renewal changes no data. The renewals of a stream are answered one after the other, so its
	// leases could expire if each waited for a sync.
	if l.Method == pb.Lease_LeaseKeepAlive_FullMethodName {
		l.services.audit.Append(&l.Record)
		return nil
	}
	return auditStatus(l.services.audit.Write(ctx, &l.Record), errAuditedLate)
}

// complete adds the response or the error of the request to the line.
func (l *auditLine) complete(ctx context.Context, resp any, err error) {
	l.Took = time.Since(l.Begun)
	st := status.Convert(toStatus(err))
	l.Code, l.Error, l.Refused = st.Code().String(), st.Message(), isRefusal(st)
	if err == nil {
		l.addResponse(resp)
	}

	if l.unidentified {
		l.identifyCaller(ctx)
	}
	l.assignQuota(err)
}

// addResponse adds the fields that are only known from the response: the revision, the executed
// branches of a transaction, and IDs that the server has chosen.
func (l *auditLine) addResponse(resp any) {
	switch r := resp.(type) {
	case interface{ headerRevision() int64 }: // a response that encodes itself
		l.Revision = r.headerRevision()
	case interface{ GetHeader() *pb.ResponseHeader }:
		l.Revision = r.GetHeader().GetRevision()
	}

	if kv, ok := resp.(*kvResponse); ok {
		if result, ok := kv.response.(*state.TxnResponse); ok {
			l.Succeeded = &result.Succeeded
			l.Operations = txnOperations(l.request.(*pb.TxnRequest), result)
		}
	}

	// The requests for which the server chooses an ID or a key all have a single operation.
	if len(l.Operations) == 1 {
		addAssigned(&l.Operations[0], resp)
	}
}

// identifyCaller sets the user that has sent the request.
func (l *auditLine) identifyCaller(ctx context.Context) {
	who, err := l.services.identifyCaller(ctx, l.services.member.Users())
	l.User, l.unidentified = who.User, err != nil
}

// The methods in the lines of requests that arrive at the peer URLs.
const (
	joinMethod    = "/dolmen/join"
	promoteMethod = "/members/promote"
	changeMethod  = "/dolmen/change-members"
)

// AuditJoin calls join, which adds a machine at its own request, and writes the line of the
// request. ctx must have the peer of the request.
func (s *Services) AuditJoin(ctx context.Context, peerURL string, join func() error) error {
	return s.auditPeerRequest(ctx, joinMethod, &pb.MemberAddRequest{PeerURLs: []string{peerURL}}, "", join)
}

// AuditPromotion is AuditJoin for a promotion that another member has passed on.
func (s *Services) AuditPromotion(ctx context.Context, by auth.ForwardedCaller, id uint64, promote func() error) error {
	return s.auditPeerRequest(ctx, promoteMethod, &pb.MemberPromoteRequest{ID: id}, s.forwardedUser(by), promote)
}

// forwardedUser returns the name of a user for whom another member has passed on a request.
func (s *Services) forwardedUser(by auth.ForwardedCaller) string {
	if users := s.member.Users(); by.Token != "" && users.Enabled() {
		who, _ := s.credentials.Tokens.Identify(by.Token, users.Revision(), time.Now()) // zero if it is invalid
		return who.User
	}
	return by.User
}

// auditPeerRequest calls run, which executes the request req of another machine. If a rule selects
// req, it writes an audit line in the name of user. An error of run takes precedence over one of
// the audit log.
func (s *Services) auditPeerRequest(ctx context.Context, method string, req any, user string, run func() error) error {
	line, err := s.beginLine(ctx, method, req)
	if err != nil {
		return err
	}
	if line == nil {
		return run()
	}

	// The user is final: finish must not try to identify the caller by the machine's certificate.
	line.User, line.unidentified = user, false
	runErr := run()
	auditErr := line.finish(ctx, nil, runErr)
	if runErr != nil {
		return runErr
	}
	return auditErr
}
