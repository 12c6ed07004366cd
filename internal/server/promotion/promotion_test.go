package promotion

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// TestMayVote: a learner gets a vote if the cluster is better off with it.
func TestMayVote(t *testing.T) {
	voters := func(n int) (members []membership.Member) {
		for range n {
			members = append(members, membership.Member{})
		}
		return append(members, membership.Member{IsLearner: true})
	}
	all, none := func(uint64) bool { return true }, func(uint64) bool { return false }
	require.True(t, mayVote(voters(2), all, false))
	require.False(t, mayVote(voters(3), all, false))
	require.True(t, mayVote(append(voters(3), membership.Member{IsLearner: true}), all, false), "another one joins")
	require.True(t, mayVote(voters(3), all, true), "another one asks to join")
	require.False(t, mayVote(voters(2), none, true), "voters are not connected")
}

// TestMayBeScaledAway: only a new pod that enlarges the cluster waits for its vote.
func TestMayBeScaledAway(t *testing.T) {
	pod := config.Pod{UID: "first"}
	oneVoter := []membership.Member{{}, {IsLearner: true}}
	twoVoters := []membership.Member{{}, {}, {IsLearner: true}}
	require.True(t, mayBeScaledAway(pod, oneVoter, config.ScaleDownTime-1))
	require.False(t, mayBeScaledAway(pod, oneVoter, config.ScaleDownTime))
	require.False(t, mayBeScaledAway(pod, twoVoters, 0))
	require.False(t, mayBeScaledAway(config.Pod{}, oneVoter, 0))
}

// TestRun: a learner asks for its vote only when it serves clients, and repeats a refused request.
func TestRun(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		core, lines := observer.New(zap.InfoLevel)
		members, requests := []membership.Member{{ID: 1}, {ID: 2}, {ID: 3, IsLearner: true}}, 0
		ready, began := make(chan struct{}), time.Now()
		time.AfterFunc(time.Minute, func() { close(ready) })

		p := &Promoter{
			Logger: zap.New(core), Flags: config.Default(), MemberID: 3, Ready: ready,
			AwaitMembership: func(context.Context) bool { return true },
			Members:         func() []membership.Member { return members },
			ActiveSince:     func(uint64) time.Time { return began },
			LastJoinRequest: func() time.Time { return time.Time{} },
			Promote: func(context.Context, uint64, auth.ForwardedCaller) ([]membership.Member, error) {
				require.True(t, chans.IsClosed(ready))
				if requests++; requests < 3 {
					return nil, errors.New("the learner lags")
				}
				members[2].IsLearner = false
				return members, nil
			},
		}
		require.NoError(t, p.Run(t.Context()))
		require.Equal(t, 3, requests)
		require.Equal(t, 1, lines.Len(), "a repeated refusal is logged once")
	})
}
