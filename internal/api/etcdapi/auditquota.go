package etcdapi

import (
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/audit"
	"github.com/dolmen-io/dolmen/internal/protocol/refusal"
	"github.com/dolmen-io/dolmen/internal/state/auth"
)

// assignQuota decides whether the line falls under a quota of the audit log. err is the error of
// the request, nil while it runs.
//
// A caller without permissions must not be able to fill the log. So a line is exempt only if the
// request was not refused, and its caller had a permission to use.
func (l *auditLine) assignQuota(err error) {
	l.QuotaUser = l.User
	if login, ok := l.request.(*pb.AuthenticateRequest); ok && err == nil {
		l.QuotaUser = login.GetName()
	}

	// Without authentication, a certificate is the only login.
	hasLogin := l.QuotaUser != "" || !l.users.Enabled() && l.Certificate != ""
	isPermitted := !l.Refused && l.hadPermission(err)
	switch {
	case isPermitted && l.isOnlyExport:
		l.Quota = audit.Exports
	case isPermitted:
		l.Quota = audit.NoQuota
	case hasLogin:
		l.Quota = audit.WithoutPermission
	default:
		l.Quota = audit.WithoutLogin
	}
}

// hadPermission reports whether the caller may have changed something or read keys. The error alone
// cannot tell: a forbidden request also ends with a timeout if its client wants that.
func (l *auditLine) hadPermission(err error) bool {
	if !l.users.Enabled() || err == nil && l.isPrivilegedChange() {
		return true
	}

	// The request may have been checked before or after a change of its user's roles.
	return l.isPermittedBy(l.users) || l.isPermittedBy(l.services.member.Users())
}

// isPrivilegedChange reports whether the request changes something, and succeeds only for a caller
// with a permission.
func (l *auditLine) isPrivilegedChange() bool {
	switch l.request.(type) {
	case *pb.AuthenticateRequest, *pb.LeaseGrantRequest, *pb.LeaseRevokeRequest: // each user may send these
		return false
	}
	return slices.ContainsFunc(l.Operations, func(op audit.Operation) bool { return op.Level < audit.All })
}

// isPermittedBy reports whether the caller may write some key, or may read the keys of a request
// that changes nothing. A quota would not stop a writer, because its puts always get lines.
func (l *auditLine) isPermittedBy(users *auth.View) bool {
	if users.MayWrite(l.QuotaUser) {
		return true
	}

	who := users.Identity(l.QuotaUser)
	isOtherOrForbidden := func(op audit.Operation) bool {
		key, end := op.AffectedRange()
		hasKeys := len(key) > 0 || len(end) > 0
		if len(key) == 0 {
			key = []byte{0} // as in a watch
		}
		return op.Level < audit.All || !hasKeys || users.CheckAccess(who, key, end, auth.Read) != nil
	}
	// The line of an empty transaction has no operations.
	return len(l.Operations) > 0 && !slices.ContainsFunc(l.Operations, isOtherOrForbidden)
}

// isRefusal reports whether a request that ends with this status has certainly changed nothing.
func isRefusal(st *status.Status) bool {
	switch st.Code() {
	case codes.InvalidArgument, codes.NotFound, codes.PermissionDenied, codes.FailedPrecondition, codes.OutOfRange,
		codes.Unauthenticated:
		return true
	case codes.ResourceExhausted:
		// A response can also be too large after its request has taken effect.
		reason := refusal.ReasonOf(st.Err())
		return reason != "" && reason != refusal.ResponseSize
	case codes.Unknown: // as in etcd, the services Lock and Election pass on only the text
		return st.Message() == rpctypes.ErrorDesc(rpctypes.ErrGRPCPermissionDenied)
	}
	return false
}
