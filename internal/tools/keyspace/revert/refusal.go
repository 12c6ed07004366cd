package revert

import (
	"errors"
	"fmt"
	"slices"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/protocol/refusal"
)

// IsRefused reports whether the cluster has certainly not applied the request that failed with err.
// The error of the quota is not such an error, because etcd can return it for an applied write.
func IsRefused(err error) bool {
	if status.Code(err) == codes.FailedPrecondition { // as at a standby
		return true
	}
	switch refusal.ReasonOf(err) {
	case refusal.Rate, refusal.PrefixBytes, refusal.PrefixKeys:
		return true
	default:
		return errors.As(err, new(*NoRoomError)) || slices.ContainsFunc([]error{
			rpctypes.ErrPermissionDenied, rpctypes.ErrUserEmpty, rpctypes.ErrAuthFailed, rpctypes.ErrTooManyRequests,
		}, func(known error) bool { return errors.Is(err, known) })
	}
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

// ExplainNoRoom converts a refusal because of the bytes of a prefix to a NoRoomError. It returns
// other errors unchanged, and also all errors if a compaction cannot remove the target.
func ExplainNoRoom(err error, target State) error {
	if refusal.ReasonOf(err) != refusal.PrefixBytes || target.Saved != nil {
		return err
	}
	return &NoRoomError{Cause: refusal.CauseOf(err), Revision: target.Revision}
}
