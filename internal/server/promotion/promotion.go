// Package promotion gets a vote for a member that has joined as a learner with --join, when the
// cluster benefits from another voter.
package promotion

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/server/start"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

const (
	// voteInterval is how often a learner checks whether it should have a vote.
	voteInterval = time.Second

	// joinRequestAge is how long another machine counts as waiting after its last request to join,
	// which it repeats more often.
	joinRequestAge = 30 * time.Second
)

// Promoter asks the leader to make this member a voter.
type Promoter struct {
	Logger   *zap.Logger
	Flags    *config.Config
	MemberID uint64
	Ready    <-chan struct{} // closed when the member serves clients

	// AwaitMembership waits until Members lists this member. It returns false if ctx ends first.
	AwaitMembership func(ctx context.Context) bool
	Members         func() []membership.Member

	// ActiveSince returns the zero time if there is no connection to a member.
	ActiveSince func(id uint64) time.Time

	// LastJoinRequest returns when another machine has last asked to join.
	LastJoinRequest func() time.Time

	// Promote is operations.Operator.PromoteByLeader.
	Promote func(ctx context.Context, id uint64, by auth.ForwardedCaller) ([]membership.Member, error)
}

// Run repeatedly asks the leader to promote this member from learner to voter. It asks
// only once the member serves clients, and only while the cluster would benefit from another voter
// (see mayVote and mayBeScaledAway). It returns when the member is a voter or ctx ends. It runs on
// members that have joined the cluster by --join.
func (p *Promoter) Run(ctx context.Context) error {
	ticker := time.NewTicker(voteInterval)
	defer ticker.Stop()

	started := time.Now()
	logPause := sync.OnceFunc(func() {
		p.Logger.Info("this learner waits before it asks for a vote, in case a scale-down deletes its pod",
			zap.Time("until", started.Add(config.ScaleDownTime)))
	})

	lastRefusal := "" // a repeated refusal is not logged again
	for {
		if !p.AwaitMembership(ctx) {
			return nil // ctx has ended
		}

		members := membership.WithoutReplicas(p.Members())
		isOwnLearner := func(m membership.Member) bool { return m.ID == p.MemberID && m.IsLearner }
		if !slices.ContainsFunc(members, isOwnLearner) {
			return nil
		}

		isReady := chans.IsClosed(p.Ready)
		if isReady && mayBeScaledAway(p.Flags.Pod, members, time.Since(started)) {
			logPause()
		} else if isReady && mayVote(members, p.isConnected, p.isAnotherJoining()) {
			// The request is made in the name of root. While authentication is on, a leader that
			// runs Dolmen accepts this name only if this member has a peer certificate.
			_, err := p.Promote(ctx, p.MemberID, auth.ForwardedCaller{User: auth.RootUser})
			isRefused := err != nil && ctx.Err() == nil // ctx ends when the member stops
			if isRefused && err.Error() != lastRefusal {
				lastRefusal = err.Error()
				p.logRefusedVote(err, members)
			}
		}

		select {
		case <-ctx.Done():
			return nil
		case <-ticker.C:
		}
	}
}

// logRefusedVote logs why the leader has not promoted this member.
func (p *Promoter) logRefusedVote(err error, members []membership.Member) {
	if !errors.Is(err, rpctypes.ErrGRPCUserEmpty) {
		p.Logger.Info("the leader has not promoted this learner yet; asking again", zap.Error(err))
		return
	}

	voter := members[slices.IndexFunc(members, func(other membership.Member) bool { return !other.IsLearner })]
	promote := start.Contact{Member: voter, HasUsers: true}.
		Command(p.Flags, "ctl", "member", "promote", types.ID(p.MemberID).String())
	p.Logger.Warn("this learner has no peer certificate, so only an administrator can give it a vote",
		zap.String("advice", "run "+promote))
}

func (p *Promoter) isConnected(id uint64) bool { return !p.ActiveSince(id).IsZero() }

// isAnotherJoining reports whether a machine has recently asked to join.
func (p *Promoter) isAnotherJoining() bool {
	return time.Since(p.LastJoinRequest()) < joinRequestAge
}

// mayVote reports whether the cluster benefits if a learner gets a vote now. All voters must be
// connected. An even number of voters tolerates no more failures than one voter fewer, so a learner
// that would make the number even waits for another machine to join.
func mayVote(members []membership.Member, isConnected func(id uint64) bool, isAnotherJoining bool) bool {
	for _, other := range members {
		if !other.IsLearner && !isConnected(other.ID) {
			return false
		}
	}

	// If the voters are even now, this vote makes them odd. Otherwise a second machine must be able
	// to follow: another learner, or a machine that has recently asked to join.
	learners := membership.CountLearners(members)
	return (len(members)-learners)%2 == 0 || learners > 1 || isAnotherJoining
}

// mayBeScaledAway reports whether a learner that has run for the given time may have joined after a
// scale-down has removed its last member. Its pod is then about to be deleted, and its vote could
// cost the cluster the quorum.
//
// A scale-down leaves an odd number of voters. So a learner that finds an even number, as the
// successor of a lost member does, need not wait.
func mayBeScaledAway(pod config.Pod, members []membership.Member, uptime time.Duration) bool {
	voters := len(members) - membership.CountLearners(members)
	return pod.UID != "" && voters%2 == 1 && uptime < config.ScaleDownTime
}
