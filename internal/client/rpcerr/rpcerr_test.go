package rpcerr

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/protocol/refusal"
)

// classify returns the names of the rules that hold for an error.
func classify(err error) (names []string) {
	for name, holds := range map[string]func(error) bool{
		"login": NeedsLogin, "other-user": NeedsOtherUser, "denied": IsDenied, "temporary": IsTemporary,
		"unavailable": IsUnavailable, "rate": ExceedsRate, "large": IsTooLarge, "lasting": IsLasting,
		"final": IsFinal, "refused": IsRefused, "decided": IsDecided,
	} {
		if holds(err) {
			names = append(names, name)
		}
	}
	return names
}

// TestErrorsOfEtcd: an error means the same from a plain call, from etcd's client, and wrapped.
func TestErrorsOfEtcd(t *testing.T) {
	for plain, want := range map[error]string{
		rpctypes.ErrGRPCUserEmpty:        "login other-user denied final refused decided",
		rpctypes.ErrGRPCInvalidAuthToken: "login refused decided",
		rpctypes.ErrGRPCAuthOldRevision:  "login refused decided",
		rpctypes.ErrGRPCAuthFailed:       "other-user final refused decided",
		rpctypes.ErrGRPCUserNotFound:     "other-user final refused decided",
		rpctypes.ErrGRPCPermissionDenied: "other-user denied final refused decided",

		rpctypes.ErrGRPCLeaseNotFound:          "refused decided",
		rpctypes.ErrGRPCNotSupportedForLearner: "refused decided",
		rpctypes.ErrGRPCRequestTooLarge:        "large lasting refused decided",
		rpctypes.ErrGRPCTooManyOps:             "large lasting refused decided",
		rpctypes.ErrGRPCDuplicateKey:           "lasting refused decided",
		rpctypes.ErrGRPCEmptyKey:               "lasting refused decided",

		// The write may have been applied.
		rpctypes.ErrGRPCNoSpace: "lasting decided",
		rpctypes.ErrGRPCCorrupt: "lasting decided",

		// The write may still be applied.
		rpctypes.ErrGRPCTimeout:                    "temporary unavailable",
		rpctypes.ErrGRPCTimeoutDueToLeaderFail:     "temporary unavailable",
		rpctypes.ErrGRPCTimeoutDueToConnectionLost: "temporary unavailable",
		rpctypes.ErrGRPCNoLeader:                   "temporary unavailable",
		rpctypes.ErrGRPCLeaderChanged:              "temporary unavailable",
		rpctypes.ErrGRPCStopped:                    "temporary unavailable",
		rpctypes.ErrGRPCCompacted:                  "",
	} {
		for _, err := range []error{plain, rpctypes.Error(plain), fmt.Errorf("put: %w", rpctypes.Error(plain))} {
			assert.ElementsMatch(t, strings.Fields(want), classify(err), "%v", err)
			assert.Equal(t, strings.Contains(want, "login") || strings.Contains(want, "user"), IsAboutUser(err))
		}
	}
}

func TestOtherErrors(t *testing.T) {
	for _, tc := range []struct {
		err  error
		want string
	}{
		{nil, "decided"},
		{io.EOF, ""},
		{context.Canceled, ""},
		{context.DeadlineExceeded, ""},
		{errors.New(`the key "etcdserver: permission denied" differs`), ""},
		{fmt.Errorf("compare: %w", Final(io.EOF)), "final"},

		{rpctypes.ErrTooManyRequests, "temporary refused decided"},
		{status.Error(codes.Unavailable, "connection refused"), "temporary unavailable"},
		{status.Error(codes.DeadlineExceeded, "context deadline exceeded"), "temporary unavailable"},
		{status.Error(codes.Unknown, "raft proposal dropped"), "temporary"},
		{status.Error(codes.Unknown, "other"), ""},
		{status.Error(codes.Internal, "the request failed unexpectedly"), ""},
		{status.Error(codes.FailedPrecondition, "dolmen: this cluster is a read-only standby"), "refused decided"},

		{refusal.New(refusal.Rate, "cause", "advice"), "temporary rate refused decided"},
		{refusal.New(refusal.PrefixBytes, "cause", "advice"), "lasting refused decided"},
		{refusal.New(refusal.PrefixKeys, "cause", "advice"), "lasting refused decided"},

		// These can be about the response to a write that was applied.
		{refusal.New(refusal.ResponseSize, "cause", "advice"), "large lasting decided"},
		{status.Error(codes.ResourceExhausted, "received message larger than max"), "large lasting decided"},
	} {
		assert.ElementsMatch(t, strings.Fields(tc.want), classify(tc.err), "%v", tc.err)
	}
}

func TestFinalKeepsTheError(t *testing.T) {
	require.ErrorIs(t, Final(io.EOF), io.EOF)
	require.EqualError(t, Final(io.EOF), io.EOF.Error())
}

func TestMentioned(t *testing.T) {
	for text, want := range map[string][2]bool{
		"open ca.pem: permission denied":                          {false, false},
		rpctypes.ErrGRPCInvalidAuthToken.Error():                  {true, false},
		"403 Forbidden: etcdserver: permission denied":            {false, true},
		"auth: permission denied":                                 {false, true},
		"etcdserver: invalid auth token\nauth: permission denied": {true, true},
	} {
		found := Mentioned(text)
		assert.Equal(t, want, [2]bool{NeedsLogin(found), NeedsOtherUser(found)}, text)
	}
}

func TestText(t *testing.T) {
	require.Equal(t, "etcdserver: no leader", Text(rpctypes.ErrGRPCNoLeader))
	require.Equal(t, "put: etcdserver: no leader", Text(fmt.Errorf("put: %w", rpctypes.ErrGRPCNoLeader)))
	require.Equal(t, "EOF", Text(io.EOF))
}
