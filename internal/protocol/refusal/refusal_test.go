package refusal_test

import (
	"context"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/protocol/refusal"
)

func TestReasonIgnoresTheMessage(t *testing.T) {
	err := refusal.New(refusal.PrefixKeys, "prefix /a; b/ is full", "ask for pages (--limit)")

	require.Equal(t, refusal.PrefixKeys, refusal.ReasonOf(err))
	require.Equal(t, refusal.PrefixKeys, refusal.ReasonOf(fmt.Errorf("write: %w", err)))
	require.Equal(t, "prefix /a; b/ is full", refusal.CauseOf(err))
}

func TestOtherErrorsHaveNoReason(t *testing.T) {
	for _, err := range []error{
		nil, context.Canceled, rpctypes.ErrGRPCNoSpace, rpctypes.ErrGRPCRequestTooManyRequests,
		status.Error(codes.ResourceExhausted, "dolmen: too many requests: more than 5 leases; --max-leases"),
		status.Error(codes.Internal, "more than 5 a second from one client; --max-client-requests"),
	} {
		require.Empty(t, refusal.ReasonOf(err), "%v", err)
	}
}
