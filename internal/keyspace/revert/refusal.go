package revert

import (
	"errors"
	"fmt"
	"regexp"
	"slices"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

var (
	// prefixRefusal matches a refusal because of --prefix-limits. Its group has the cause, without
	// the member's advice.
	prefixRefusal = regexp.MustCompile(`(dolmen: .*); [^;]*, or raise --prefix-limits$`)
	// keyLimit matches the cause of such a refusal if the limit is on the number of keys.
	keyLimit = regexp.MustCompile(`within its limit of \d+ keys`)
)

// findPrefixCause returns the cause of a refusal because of --prefix-limits, and "" for other
// errors.
func findPrefixCause(err error) string {
	if status.Code(err) != codes.ResourceExhausted {
		return ""
	}
	if found := prefixRefusal.FindStringSubmatch(err.Error()); found != nil {
		return found[1]
	}
	return ""
}

// exceedsRate reports whether a member has refused a request because of a rate.
func exceedsRate(err error) bool {
	return status.Code(err) == codes.ResourceExhausted && rateLimit.MatchString(err.Error())
}

// IsRefused reports whether the cluster has certainly not applied the request that failed with err.
// The error of the quota is not such an error, because etcd can return it for an applied write.
func IsRefused(err error) bool {
	return errors.As(err, new(*NoRoomError)) || findPrefixCause(err) != "" || exceedsRate(err) ||
		slices.ContainsFunc([]error{
			rpctypes.ErrPermissionDenied, rpctypes.ErrUserEmpty, rpctypes.ErrAuthFailed, rpctypes.ErrTooManyRequests,
		}, func(known error) bool { return errors.Is(err, known) })
}

// NoRoomError says that the values of an Undo exceed the bytes of a prefix. It replaces the
// member's advice to compact, which would destroy these values.
type NoRoomError struct {
	Cause    string
	Revision int64 // has the values
}

func (e *NoRoomError) Error() string {
	return fmt.Sprintf("%s. Do not compact: that removes the values to restore. Raise --prefix-limits, "+
		`or first save the keys with "dolmen export --rev=%d"`, e.Cause, e.Revision)
}

// explainNoRoom converts a refusal because of the bytes of a prefix to a NoRoomError. It returns
// other errors unchanged, and also all errors if a compaction cannot remove the target.
func explainNoRoom(err error, target State) error {
	cause := findPrefixCause(err)
	if cause == "" || keyLimit.MatchString(cause) || exceedsRate(err) || target.Saved != nil {
		return err
	}
	return &NoRoomError{Cause: cause, Revision: target.Revision}
}
