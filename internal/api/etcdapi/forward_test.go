package etcdapi

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/request"
)

// failingExecutor is a Forwarder whose calls all end with one error of the executing member.
type failingExecutor struct {
	Forwarder // is nil, because a write needs only Forward
	err       error
}

func (e failingExecutor) Forward(context.Context, *request.ForwardedCall, func(int64) error,
) (request.ForwardedResult, error) {
	st := status.Convert(toStatus(e.err))
	return request.ForwardedResult{Code: uint32(st.Code()), Error: st.Message()}, nil
}

// TestForwardedErrors: a client gets the errors of the executing member, except for a cancellation
// that it has not asked for.
func TestForwardedErrors(t *testing.T) {
	for cause, want := range map[error]error{
		rpctypes.ErrGRPCLeaseNotFound: rpctypes.ErrGRPCLeaseNotFound,
		context.Canceled:              rpctypes.ErrGRPCTimeoutDueToConnectionLost,
		request.ErrCanceled:           rpctypes.ErrGRPCTimeoutDueToConnectionLost,
	} {
		s := newFixture(t).services
		s.options.Forwarder = failingExecutor{err: cause}

		_, err := s.forward(t.Context(), pb.KV_Put_FullMethodName, &pb.PutRequest{Key: []byte("a")})
		require.ErrorIs(t, toStatus(err), want, "after %v", cause)
	}
}
