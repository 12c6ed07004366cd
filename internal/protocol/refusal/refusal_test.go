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

func TestMessagesOfEarlierReleases(t *testing.T) {
	const full = "prefix /a/ has no room for new keys within its limit of "
	const raise = ", or raise --prefix-limits"

	for reason, messages := range map[refusal.Reason][]string{
		refusal.Rate: {
			"too many requests: more than 5 a second from one client; --max-client-requests",
			"prefix /a/ gets more writes than its limit of 1 a second; try again later" + raise,
		},
		refusal.ResponseSize: {
			"the answer is longer than 10 bytes: 20; ask for pages (--max-response-bytes)",
			"the answer needs 9 MiB of memory or more, and this member has 1 MiB left; ask for pages (--limit)",
		},
		refusal.PrefixKeys: {
			full + "2 keys; delete keys there" + raise,
			full + "2 keys; write fewer keys there" + raise,
		},
		refusal.PrefixBytes: {
			full + "2MiB; delete keys there and compact" + raise,
			full + "2MiB; write less data there" + raise,
		},
	} {
		for _, message := range messages {
			err := status.Error(codes.ResourceExhausted, "dolmen: "+message)
			require.Equal(t, reason, refusal.ReasonOf(err), message)
		}
	}
}
