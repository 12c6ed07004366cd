package rpcerr

import (
	"errors"
	"strings"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"

	"github.com/dolmen-io/dolmen/internal/protocol/refusal"
)

// raftDropped is the text of the error with which a server refuses a write while its leader steps
// down. This error has no code of its own.
const raftDropped = "raft proposal dropped"

// IsTemporary reports whether the same request may succeed later: the server is down or too busy,
// the cluster has no leader, or the request exceeds a rate.
func IsTemporary(err error) bool {
	return IsUnavailable(err) || ExceedsRate(err) || errors.Is(err, rpctypes.ErrTooManyRequests) ||
		codeOf(err) == codes.Unknown && rpctypes.ErrorDesc(err) == raftDropped
}

// IsUnavailable reports whether a member cannot be reached or has given up a request, as it does
// without a leader. A member may notice the request's deadline before the client does.
func IsUnavailable(err error) bool {
	code := codeOf(err)
	return code == codes.Unavailable || code == codes.DeadlineExceeded
}

// ExceedsRate reports whether a limit on the rate has refused a request. The request has had no
// effect, so any write may be repeated.
func ExceedsRate(err error) bool { return refusal.ReasonOf(err) == refusal.Rate }

// ExceedsPrefixSize reports whether a limit on the keys or bytes of a prefix has refused a write.
func ExceedsPrefixSize(err error) bool {
	reason := refusal.ReasonOf(err)
	return reason == refusal.PrefixBytes || reason == refusal.PrefixKeys
}

// IsTooLarge reports whether a request or its response was larger than one side accepts, or than
// the member has memory for.
func IsTooLarge(err error) bool {
	return is(err, rpctypes.ErrRequestTooLarge, rpctypes.ErrTooManyOps) ||
		refusal.ReasonOf(err) == refusal.ResponseSize || ExceedsMessageSize(err)
}

// ExceedsMessageSize reports whether gRPC has refused a message because of its size. gRPC says so
// only in the text of its error.
func ExceedsMessageSize(err error) bool {
	return codeOf(err) == codes.ResourceExhausted && strings.Contains(err.Error(), "larger than max")
}

// IsLasting reports whether the same write would fail again because of its content, a full prefix
// or an alarm. Unlike after a final error, other requests may succeed.
func IsLasting(err error) bool {
	return IsTooLarge(err) || ExceedsPrefixSize(err) ||
		is(err, rpctypes.ErrNoSpace, rpctypes.ErrDuplicateKey, rpctypes.ErrEmptyKey, rpctypes.ErrCorrupt)
}

type finalError struct{ error }

func (f finalError) Unwrap() error { return f.error }

// Final marks an error as one that no retry can cure. The text stays the same.
func Final(err error) error { return finalError{err} }

// IsFinal reports whether a task that retries all other errors must give up, because only an
// operator can help: the error is marked with Final, or the task needs another user.
func IsFinal(err error) bool { return errors.As(err, new(finalError)) || NeedsOtherUser(err) }

// IsRefused reports whether a write was certainly not applied, and will not be applied later. The
// error of the quota is not such an error, because etcd can return it for an applied write.
func IsRefused(err error) bool {
	switch codeOf(err) {
	case codes.InvalidArgument, codes.NotFound, codes.PermissionDenied, codes.Unauthenticated, codes.FailedPrecondition:
		return true
	}
	return ExceedsRate(err) || ExceedsPrefixSize(err) || errors.Is(err, rpctypes.ErrTooManyRequests)
}

// IsDecided reports whether a write will not be applied later, so that a read shows its outcome. A
// server that runs out of space may return an error for a write that it has applied.
func IsDecided(err error) bool {
	code := codeOf(err)
	return err == nil || IsRefused(err) || code == codes.ResourceExhausted || code == codes.DataLoss
}
