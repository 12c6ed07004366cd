package etcdapi

import (
	"context"
	"errors"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/audit"
	"github.com/dolmen-io/dolmen/internal/rpc"
	"github.com/dolmen-io/dolmen/internal/state"
)

// Errors for clients whose requests need a line in the audit log. errUnaudited and errAuditedLate mean that the audit log cannot be written.
var (
	errUnaudited     = status.Error(codes.Unavailable, "dolmen: the audit log cannot be written; the request was not begun")
	errAuditedLate   = status.Error(codes.Unavailable, "dolmen: the audit log cannot be written; the request may have been carried out")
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

// auditUnary is a grpc.UnaryServerInterceptor. It writes a line to the audit log for each request that the rules of the log select. If the line
// cannot be written, the client gets an error and no response.
func (s *Services) auditUnary(ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (resp any, err error) {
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
	returned := false
	defer func() {
		if !returned { // the handler has panicked, but may have executed the request
			_ = line.finish(ctx, nil, errAuditedFailed)
		}
	}()
	resp, err = handler(ctx, req)
	returned = true
	if auditErr := line.finish(ctx, resp, err); auditErr != nil && err == nil {
		rpc.ReservationOf(resp).Release()
		return nil, auditErr
	}
	return resp, err
}

// auditStream is the equivalent of auditUnary for streams on which the client sends a single message. It writes the audit line when the stream ends.
// On other streams each message is audited separately, by the services themselves.
func (s *Services) auditStream(srv any, stream grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
	if info.IsClientStream || s.audit.Off() {
		return handler(srv, stream)
	}
	a := &auditedStream{ServerStream: stream, services: s, method: info.FullMethod}
	err := errAuditedFailed // for the audit line if the handler panics
	defer func() {
		if a.line != nil {
			_ = a.line.finish(stream.Context(), a.last, err) // the client cannot get an error any more, because the messages have been sent
		}
	}()
	err = handler(srv, a)
	return err
}

// auditedStream is a stream with an audit line. The line begins when the stream receives the only message of the client.
type auditedStream struct {
	grpc.ServerStream
	services *Services
	method   string
	line     *auditLine // nil before the message, and if no rule selects the request
	last     any        // the last message that was sent to the client
}

// SendMsg implements grpc.ServerStream.
func (a *auditedStream) SendMsg(m any) error {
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
	// unidentified says that the caller could not be identified. The login of its token may not have been applied on this
	// member yet, so finish tries again.
	unidentified bool
}

// beginLine returns the audit line for a request before it is executed, nil if no rule selects the request. The caller writes the line with finish.
// If the queue of the audit log is full, beginLine waits. Errors: errUnaudited if the log cannot be written, or the error of ctx.
func (s *Services) beginLine(ctx context.Context, method string, req any) (*auditLine, error) {
	ops := auditOperations(req)
	if !s.mustAudit(ops) {
		return nil, nil
	}
	err := s.audit.AwaitRoom(ctx)
	if errors.Is(err, audit.ErrStuck) {
		return nil, errUnaudited
	}
	if err != nil {
		return nil, toStatus(err)
	}
	line := &auditLine{services: s, request: req, Record: audit.Record{Begun: time.Now(), Method: method, Operations: ops}}
	line.identifyCaller(ctx)
	if p, ok := peer.FromContext(ctx); ok {
		line.Certificate, _ = certificateName(rpc.CallMetadataOf(ctx))
		line.Address = rpc.ClientAddr(ctx, p)
	}
	return line, nil
}

// mustAudit reports whether the rules of the audit log select one of the operations. A change of permissions also has keys, but a rule that excludes
// these keys does not exclude the change.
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

// finish completes the line with the response or the error of the request, and writes it. Errors: errAuditedLate if the log cannot be written, or the
// error of ctx.
func (l *auditLine) finish(ctx context.Context, resp any, err error) error {
	l.Took = time.Since(l.Begun)
	st := status.Convert(toStatus(err))
	l.Code, l.Error = st.Code().String(), st.Message()
	if err == nil {
		l.addResponse(resp)
	}
	if l.unidentified {
		l.identifyCaller(ctx)
	}
	err = l.services.audit.Write(ctx, &l.Record)
	if errors.Is(err, audit.ErrStuck) {
		return errAuditedLate
	}
	return toStatus(err)
}

// addResponse adds the fields that are only known from the response: the revision, the executed branches of a transaction, and IDs that the server
// has chosen.
func (l *auditLine) addResponse(resp any) {
	switch r := resp.(type) {
	case interface{ headerRevision() int64 }: // a response that encodes itself
		l.Revision = r.headerRevision()
	case interface{ GetHeader() *pb.ResponseHeader }:
		l.Revision = r.GetHeader().GetRevision()
	}
	if a, ok := resp.(*kvResponse); ok {
		if t, ok := a.response.(*state.TxnResponse); ok {
			l.Succeeded = &t.Succeeded
			l.Operations = txnOperations(l.request.(*pb.TxnRequest), t)
		}
	}
	if len(l.Operations) == 1 {
		addAssigned(&l.Operations[0], resp)
	}
}

// identifyCaller sets the user that has sent the request.
func (l *auditLine) identifyCaller(ctx context.Context) {
	who, err := l.services.identifyCaller(ctx, l.services.member.Users())
	l.User, l.unidentified = who.User, err != nil
}

// auditOperations returns the operations of a request for the audit log and its rules. There is at least one: a request that is not known here counts
// as a read without keys.
func auditOperations(req any) []audit.Operation {
	if t, ok := req.(*pb.TxnRequest); ok {
		if ops := txnOperations(t, nil); len(ops) > 0 {
			return ops
		}
	}
	for _, describe := range []func(any) (audit.Operation, bool){keyOperation, leaseOperation, memberOperation, authOperation, lockOperation} {
		if op, ok := describe(req); ok {
			return []audit.Operation{op}
		}
	}
	return []audit.Operation{{Level: audit.All}}
}

// txnOperations returns the comparisons of a transaction and the operations of both branches, including those of nested transactions. done is the
// result of the transaction, nil if it is not executed yet.
//
// A line of the audit log has the field Succeeded for the outermost transaction, and each operation has the mark InFailureBranch. If done is nil,
// this mark is true for operations in a failure branch. After the execution it is set so that a reader of the log needs no more than these two
// values: an operation was executed if its mark differs from Succeeded. This is also true for operations of nested transactions, which may have had
// another outcome than the outermost one.
func txnOperations(t *pb.TxnRequest, done *state.TxnResponse) []audit.Operation {
	d := txnAudit{done: done}
	d.addTxn(t, done, false, false)
	return d.ops
}

// txnAudit collects the operations for txnOperations.
type txnAudit struct {
	ops  []audit.Operation
	done *state.TxnResponse // the result of the outermost transaction, nil if it is not executed yet
}

// addTxn adds the operations of a transaction, which may be nested. res is its result, nil if it was not executed. mark is the InFailureBranch of its
// comparisons. inFailure says that the transaction is in a failure branch.
func (d *txnAudit) addTxn(t *pb.TxnRequest, res *state.TxnResponse, mark, inFailure bool) {
	for _, c := range t.GetCompare() {
		d.ops = append(d.ops, audit.Operation{Level: audit.All, Kind: "compare", Key: c.GetKey(), End: c.GetRangeEnd(), InFailureBranch: mark})
	}
	d.addBranch(t.GetSuccess(), res, res != nil && res.Succeeded, inFailure)
	d.addBranch(t.GetFailure(), res, res != nil && !res.Succeeded, true)
}

// addBranch adds the operations of a branch. res is the result of its transaction. executed says whether the branch was executed, and inFailure
// whether it is a failure branch or in one.
func (d *txnAudit) addBranch(ops []*pb.RequestOp, res *state.TxnResponse, executed, inFailure bool) {
	mark := inFailure
	if d.done != nil {
		mark = executed != d.done.Succeeded // see txnOperations
	}
	for i, o := range ops {
		var op audit.Operation
		switch r := o.GetRequest().(type) {
		case *pb.RequestOp_RequestRange:
			op, _ = keyOperation(r.RequestRange)
		case *pb.RequestOp_RequestPut:
			op, _ = keyOperation(r.RequestPut)
		case *pb.RequestOp_RequestDeleteRange:
			op, _ = keyOperation(r.RequestDeleteRange)
		case *pb.RequestOp_RequestTxn:
			var inner *state.TxnResponse
			if executed {
				inner = res.Ops[i].Txn
			}
			d.addTxn(r.RequestTxn, inner, mark, inFailure)
			continue
		default:
			continue
		}
		op.InFailureBranch = mark
		d.ops = append(d.ops, op)
	}
}

// keyOperation describes a request about keys for the audit log. ok is false if req is another request. The functions leaseOperation,
// memberOperation, authOperation and lockOperation do the same for other kinds of requests.
//
// A snapshot reads all keys, but its line names none. So the keys are in From and To, which only the rules of the log use.
func keyOperation(req any) (op audit.Operation, ok bool) {
	switch r := req.(type) {
	case *pb.RangeRequest:
		return audit.Operation{Level: audit.All, Kind: "range", Key: r.GetKey(), End: r.GetRangeEnd()}, true
	case *pb.WatchCreateRequest:
		return audit.Operation{Level: audit.All, Kind: "watch", Key: r.GetKey(), End: r.GetRangeEnd()}, true
	case *pb.PutRequest:
		return audit.Operation{Level: audit.Write, Kind: "put", Key: r.GetKey(), Lease: r.GetLease()}, true
	case *pb.DeleteRangeRequest:
		return audit.Operation{Level: audit.Write, Kind: "delete", Key: r.GetKey(), End: r.GetRangeEnd()}, true
	case *pb.SnapshotRequest:
		return audit.Operation{Level: audit.All, From: []byte{0}, To: []byte{0}}, true
	case *pb.CompactionRequest:
		return audit.Operation{Level: audit.Write, Compact: r.GetRevision()}, true
	}
	return op, false
}

// leaseOperation describes a request about a lease, see keyOperation.
func leaseOperation(req any) (op audit.Operation, ok bool) {
	switch r := req.(type) {
	case *pb.LeaseGrantRequest:
		return audit.Operation{Level: audit.Write, Lease: r.GetID()}, true
	case *pb.LeaseRevokeRequest:
		return audit.Operation{Level: audit.Write, Lease: r.GetID()}, true
	case *pb.LeaseKeepAliveRequest:
		return audit.Operation{Level: audit.All, Lease: r.GetID()}, true
	case *pb.LeaseTimeToLiveRequest:
		return audit.Operation{Level: audit.All, Lease: r.GetID()}, true
	}
	return op, false
}

// memberOperation describes a request that changes the members of the cluster or one member, see keyOperation.
func memberOperation(req any) (op audit.Operation, ok bool) {
	op.Level = audit.Write
	switch r := req.(type) {
	case *pb.MemberAddRequest:
		op.URLs = r.GetPeerURLs()
	case *pb.MemberUpdateRequest:
		op.Member, op.URLs = r.GetID(), r.GetPeerURLs()
	case *pb.MemberRemoveRequest:
		op.Member = r.GetID()
	case *pb.MemberPromoteRequest:
		op.Member = r.GetID()
	case *pb.MoveLeaderRequest:
		op.Member = r.GetTargetID()
	case *pb.AlarmRequest:
		op.Member = r.GetMemberID()
		if r.GetAction() == pb.AlarmRequest_GET {
			op.Level = audit.All
		}
	case *pb.DefragmentRequest, *pb.DowngradeRequest:
	default:
		return op, false
	}
	return op, true
}

// authOperation describes a login, or a request that changes users, roles or authentication, see keyOperation.
func authOperation(req any) (op audit.Operation, ok bool) {
	op.Level = audit.Auth
	switch r := req.(type) {
	case *pb.AuthenticateRequest:
		op.User = r.GetName()
	case *pb.AuthUserAddRequest:
		op.User = r.GetName()
	case *pb.AuthUserDeleteRequest:
		op.User = r.GetName()
	case *pb.AuthUserChangePasswordRequest:
		op.User = r.GetName()
	case *pb.AuthUserGrantRoleRequest:
		op.User, op.Role = r.GetUser(), r.GetRole()
	case *pb.AuthUserRevokeRoleRequest:
		op.User, op.Role = r.GetName(), r.GetRole()
	case *pb.AuthRoleAddRequest:
		op.Role = r.GetName()
	case *pb.AuthRoleDeleteRequest:
		op.Role = r.GetRole()
	case *pb.AuthRoleGrantPermissionRequest:
		op.Role, op.Key, op.End = r.GetName(), r.GetPerm().GetKey(), r.GetPerm().GetRangeEnd()
		op.Kind = r.GetPerm().GetPermType().String()
	case *pb.AuthRoleRevokePermissionRequest:
		op.Role, op.Key, op.End = r.GetRole(), r.GetKey(), r.GetRangeEnd()
	case *pb.AuthEnableRequest, *pb.AuthDisableRequest:
	default:
		return op, false
	}
	return op, true
}

// lockOperation describes a request about a lock or an election, see keyOperation. Such a request writes keys in the name of the caller.
func lockOperation(req any) (op audit.Operation, ok bool) {
	op.Level = audit.Write
	switch r := req.(type) {
	case *v3lockpb.LockRequest:
		op.Lease = r.GetLease()
		setKeysBelow(&op, r.GetName())
	case *v3lockpb.UnlockRequest:
		op.Key = r.GetKey()
	case *v3electionpb.CampaignRequest:
		op.Lease = r.GetLease()
		setKeysBelow(&op, r.GetName())
	case *v3electionpb.ProclaimRequest:
		op.Key = r.GetLeader().GetKey()
	case *v3electionpb.ResignRequest:
		op.Key = r.GetLeader().GetKey()
	case *v3electionpb.LeaderRequest:
		op.Level = audit.All
		setKeysBelow(&op, r.GetName())
	default:
		return op, false
	}
	return op, true
}

// setKeysBelow sets the keys that a request about a lock or an election uses. They begin with the name and a slash. The line of the audit log has
// only the name, and the rules use the range of keys.
func setKeysBelow(op *audit.Operation, name []byte) {
	op.Key = name
	op.From, op.To = append(name[:len(name):len(name)], '/'), append(name[:len(name):len(name)], '/'+1)
}

// addAssigned adds the IDs and keys that the server has chosen for the request. They are only in the response.
func addAssigned(op *audit.Operation, resp any) {
	switch r := resp.(type) {
	case *grantResponse:
		op.Lease = r.GetID()
	case *pb.MemberAddResponse:
		op.Member = r.GetMember().GetID()
	case *v3lockpb.LockResponse:
		op.Key = r.GetKey()
	case *v3electionpb.CampaignResponse:
		op.Key, op.Lease = r.GetLeader().GetKey(), r.GetLeader().GetLease()
	}
}
