package clientsnapshot

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// TestAwaitCommitted: a member refuses a snapshot only if the client can get a better one.
func TestAwaitCommitted(t *testing.T) {
	const self, other, committed = 1, 2, 10
	for name, test := range map[string]struct {
		applied, leader uint64
		warns, refuses  bool
	}{
		"current":        {applied: committed, leader: other},
		"follower lags":  {applied: committed - 1, leader: other, refuses: true},
		"leader lags":    {applied: committed - 1, leader: self, warns: true},
		"without quorum": {applied: committed - 1, warns: true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				core, lines := observer.New(zap.WarnLevel)
				members := []membership.Member{{ID: other, ClientURLs: []string{"http://leader"}}}
				b := Backup{
					Logger: zap.New(core), Flags: config.Default(), MemberID: self,
					AreFilesGone: func() bool { return false },
					IsHalted:     func() bool { return true },
					AppliedIndex: func() uint64 { return test.applied },
					Leader:       func() uint64 { return test.leader },
					Roster:       membership.Roster{All: func() []membership.Member { return members }},
					AwaitIndex:   func(context.Context, uint64) error { return errors.New("the member is halted") },
					ReadIndex: func(done func(uint64, error)) {
						if test.leader != 0 {
							done(committed, nil)
						}
					},
				}

				err := b.awaitCommitted(t.Context())
				require.Equal(t, test.warns, lines.Len() > 0)
				require.Equal(t, test.refuses, err != nil)
				if test.refuses {
					require.Equal(t, codes.FailedPrecondition, status.Code(err))
					require.ErrorContains(t, err, "--endpoints=http://leader")
				}
			})
		})
	}
}
