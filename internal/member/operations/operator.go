// Package operations changes the members of a cluster, and its leader.
//
//   - Operator adds, promotes and removes members, transfers leadership, and reclaims disk space.
//   - Replacer finishes the replacement of a member, and Shrinker a scale-down.
//   - SuccessorFinder looks for a voter that can take over while the leader's applier is stalled.
package operations

import (
	"context"
	"errors"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/member"
	"github.com/dolmen-io/dolmen/internal/member/forwarding"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// Operator executes the requests of a cluster's operator.
type Operator struct {
	member.Config
	Role              *member.Role
	Proposer          *member.Proposer
	Reader            *member.Reader
	HeartbeatInterval time.Duration
	Defragmenter      *member.Defragmenter
	Turn              Turn

	// Forwarder knows the faults of the other members, and their distances.
	Forwarder *forwarding.Forwarder

	// AskLearnerTerms asks the members on which terms they accept a new learner.
	AskLearnerTerms func(context.Context) LearnerTerms
}

// Defragment asks the engine to reclaim disk space in the background. It does not block.
func (o *Operator) Defragment() { o.Defragmenter.Start() }

// steadyAfter is how long a connection must have been up to count for a quorum, as in etcd.
const steadyAfter = 5 * time.Second

// Reconfigure is ReconfigureAs for a change that no client has requested.
func (o *Operator) Reconfigure(ctx context.Context, c membership.Change) ([]membership.Member, error) {
	return o.ReconfigureAs(ctx, c, auth.ForwardedCaller{})
}

// ReconfigureAs makes a membership change for the administrator by, and returns all members after
// it. It waits until this member has applied the change. An impossible change is rejected with the
// errors of membership.Table.Check; other errors are those of ChangeInTurn and Proposer.Propose.
//
// Additions and removals go to the leader, where they take turns with promotions. A promotion must
// begin on the leader.
//
// It does not propose a learner that some member would reject, nor the promotion of a learner that
// would then stop all writes.
func (o *Operator) ReconfigureAs(
	ctx context.Context, c membership.Change, by auth.ForwardedCaller,
) ([]membership.Member, error) {
	if ctx.Err() != nil {
		return nil, o.Proposer.ContextError(ctx, time.Now(), member.NotTakenByRaft)
	}

	var err error
	switch {
	case c.Kind == membership.AddLearnerNode:
		c.MaxLearners, err = o.admitLearner(ctx, c)
	case c.Promote:
		err = o.admitVoter(ctx, c.ID)
	case c.Kind == membership.AddNode && !o.canGiveSnapshot():
		err = errNoSnapshot
	}

	switch {
	case err != nil:
		return nil, err
	case c.Kind == membership.UpdateNode: // it changes no vote, and may be what makes the leader reachable
		return o.propose(ctx, c)
	case c.Promote:
		return o.ChangeInTurn(ctx, c)
	}
	return o.changeAtLeader(ctx, c, by)
}

// propose proposes a change from this member, without a turn.
func (o *Operator) propose(ctx context.Context, c membership.Change) ([]membership.Member, error) {
	const anyTerm = 0
	res, err := o.Proposer.ProposeChange(ctx, c, anyTerm)
	return o.finishChange(ctx, c, res, err)
}

// finishChange takes the results of Proposer.ProposeChange, and returns all members once raft has
// applied the change too.
func (o *Operator) finishChange(
	ctx context.Context, c membership.Change, res request.Result, err error,
) ([]membership.Member, error) {
	if err != nil {
		return nil, err
	}
	if res.Err != nil {
		return nil, res.Err
	}

	// raft applies the change shortly after the state does, and refuses another change until then.
	// readMatches serves as a barrier: it returns only after raft has applied the change.
	_, _ = o.readMatches(ctx) // the change has taken effect even if the barrier fails

	o.Logger.Info("applied a configuration change through raft", zap.Stringer("local-member-id", types.ID(o.MemberID)),
		zap.Stringer("raft-conf-change", raftpb.ConfChangeType(c.Kind)),
		zap.Stringer("raft-conf-change-node-id", types.ID(c.ID)))
	return res.Response.(state.MembersResponse).Members, nil
}

// readMatches returns, for each member, the index up to which its log matches the leader's. It
// returns nil unless this member leads.
//
// It also serves as a barrier, on any member: when it succeeds, the consensus loop has processed
// all that was queued before the call, including the reports of applied entries.
func (o *Operator) readMatches(ctx context.Context) (map[uint64]uint64, error) {
	type answer struct {
		matches map[uint64]uint64
		err     error
	}

	got, begun := make(chan answer, 1), time.Now()
	o.Consensus.Matches(func(matches map[uint64]uint64, err error) { got <- answer{matches, err} })
	select {
	case a := <-got:
		return a.matches, a.err
	case <-ctx.Done():
		// A timeout must yield request.ErrTimeout or one of its variants, even without a leader.
		// member.TakenByRaft selects these errors, although nothing was proposed.
		return nil, o.Proposer.ContextError(ctx, begun, member.TakenByRaft)
	}
}

// Matches returns, for each member, the index up to which its log is known to match this one's. It
// returns nil if this member does not lead. Errors: request.ErrApplyTimeout, consensus.ErrBusy,
// consensus.ErrStopped or the context's.
func (o *Operator) Matches(ctx context.Context) (map[uint64]uint64, error) {
	begun := time.Now()
	err := o.Reader.AwaitCommitted(ctx)
	switch {
	case err == nil:
		return o.readMatches(ctx)
	case ctx.Err() != nil:
		return nil, o.Proposer.ContextError(ctx, begun, member.TakenByRaft)
	}
	return nil, err
}

// Connected returns the state of the connection to another member. That to a silent leader is not
// stable: a membership change would wait for the next leader, and must not count on this one.
func (o *Operator) Connected(id uint64) membership.ConnectionState {
	since, st := o.Peers.ActiveSince(id), o.Consensus.Status()
	isSilentLeader := id == st.Lead && st.LeaderSilent
	return membership.ConnectionState{
		Connected: !since.IsZero(),
		Stable:    !since.IsZero() && time.Since(since) > steadyAfter && !isSilentLeader,
	}
}

// PromoteByLeader forwards the promotion of the learner id to the leader, and returns all members
// after the promotion. by is the user who has requested it.
//
// As in etcd, it retries with the current leader until the request times out. The error is then
// request.ErrTimeout, or request.ErrNoLeader if there is no leader. It does not retry after an
// error about the learner or the rights of the user; see FinalPromotionErrors.
func (o *Operator) PromoteByLeader(
	ctx context.Context, id uint64, by auth.ForwardedCaller,
) ([]membership.Member, error) {
	ctx, cancel := context.WithTimeout(ctx, o.RequestTimeout)
	defer cancel()

	ticker := time.NewTicker(member.LeaderPoll)
	defer ticker.Stop()

	askedBefore := false // an earlier attempt went to a leader, which may have executed it
	for {
		members, hasLeader, err := o.askToPromote(ctx, id, by)
		switch {
		case !hasLeader: // no member was asked, so wait for a leader
		case askedBefore && errors.Is(err, rpctypes.ErrGRPCMemberNotLearner):
			return o.members(ctx) // an earlier attempt has promoted the learner, and the answer was lost
		case err == nil || isFinalPromotionError(err):
			return members, err
		default:
			askedBefore = true
		}

		select {
		case <-ticker.C:
		case <-o.Halted:
			return nil, consensus.ErrStopped
		case <-ctx.Done():
			switch {
			case errors.Is(ctx.Err(), context.Canceled):
				return nil, request.ErrCanceled
			case hasLeader:
				return nil, request.ErrTimeout
			}
			return nil, request.ErrNoLeader
		}
	}
}

// FinalPromotionErrors returns the errors of a promotion that stay the same if the leader is asked
// again. The leader may also say that it knows no such member.
func FinalPromotionErrors() []error {
	return []error{
		rpctypes.ErrGRPCLearnerNotReady, rpctypes.ErrGRPCMemberNotLearner,
		rpctypes.ErrGRPCUserEmpty, rpctypes.ErrGRPCUserNotFound, rpctypes.ErrGRPCPermissionDenied,
		rpctypes.ErrGRPCInvalidAuthToken,
		rpctypes.ErrGRPCAuthOldRevision,
	}
}

func isFinalPromotionError(err error) bool {
	return errors.Is(err, membership.ErrNotFound) || slices.Contains(FinalPromotionErrors(), err)
}

// askToPromote asks the leader once to promote the learner id for the user by, and returns all
// members after the promotion. It gives up when the leader changes. If no leader is known, it asks
// no member: hasLeader is then false, and err is nil.
func (o *Operator) askToPromote(
	ctx context.Context, id uint64, by auth.ForwardedCaller,
) (members []membership.Member, hasLeader bool, err error) {
	// Take the channel before looking up the leader, so that no change of leader is missed.
	changed := o.Consensus.LeaderChanged()
	leader, hasLeader := o.Role.Leader()
	if !hasLeader {
		return nil, false, nil
	}

	ctx, end := o.Role.WhileLeading(ctx, changed) // ctx ends when the leader changes
	defer end()
	if members, err = o.Peers.Promote(ctx, leader, id, by); err != nil {
		o.Logger.Debug("the leader did not promote a member", zap.Stringer("leader", types.ID(leader.ID)),
			zap.Error(err))
	}
	return members, true, err
}

// members returns all members as the cluster knows them now.
func (o *Operator) members(ctx context.Context) ([]membership.Member, error) {
	v, err := o.Reader.Read(ctx, true)
	if err != nil {
		return nil, err
	}
	defer v.Release()
	return v.Members.Members(), nil
}

// appliedMembers returns the members as this member knows them.
func (o *Operator) appliedMembers() *membership.View {
	v := o.State.AcquireView()
	defer v.Release()
	return v.Members
}

// errTransfereeGone is returned if the transferee disconnects during the transfer.
var errTransfereeGone = errors.New("the transferee disconnected during the transfer")

// errNoneConnected is returned if no other voter can take over.
var errNoneConnected = errors.New("unhealthy cluster: no other voting member is connected")

// MoveLeader transfers leadership from this member to the voter target, and returns when target
// leads. As in etcd, it has no timeout of its own. It returns request.ErrTransferTimeout if ctx
// ends first, and consensus.ErrStopped if this member stops.
func (o *Operator) MoveLeader(ctx context.Context, target uint64) error {
	logFinished := o.startTransfer(target)
	for {
		// Take the channel before reading the status, so that no change of leader is missed.
		changed := o.Consensus.LeaderChanged()
		if o.Consensus.Status().Lead == target {
			logFinished(target)
			return nil
		}
		select {
		case <-changed:
		case <-o.Halted:
			return consensus.ErrStopped
		case <-ctx.Done():
			return request.ErrTransferTimeout
		}
	}
}

// startTransfer begins to transfer leadership from this member to another voter, and logs the
// start. After a successful transfer, the caller must call logFinished with the new leader.
func (o *Operator) startTransfer(target uint64) (logFinished func(leader uint64)) {
	self, begun := types.ID(o.MemberID), time.Now()
	o.Logger.Info("leadership transfer starting", zap.Stringer("local-member-id", self),
		zap.Stringer("current-leader-member-id", self),
		zap.Stringer("transferee-member-id", types.ID(target)))
	o.Consensus.TransferLeader(target)

	return func(leader uint64) {
		o.Logger.Info("leadership transfer finished", zap.Stringer("local-member-id", self),
			zap.Stringer("old-leader-member-id", self),
			zap.Stringer("new-leader-member-id", types.ID(leader)), zap.Duration("took", time.Since(begun)))
	}
}

// ResignLeadership transfers leadership to another voter if this member leads. It tries the
// connected voters in turn, in the order of transferCandidates, and blocks until another member
// leads or it gives up. A failure is only logged.
func (o *Operator) ResignLeadership() {
	st := o.Consensus.Status()
	self, leader := zap.Stringer("local-member-id", types.ID(st.ID)),
		zap.Stringer("current-leader-member-id", types.ID(st.Lead))
	if st.Lead != st.ID {
		o.Logger.Info("skipped leadership transfer; local server is not leader", self, leader)
		return
	}
	if len(st.Voters) <= 1 {
		o.Logger.Info("skipped leadership transfer for single voting member cluster", self, leader)
		return
	}

	err := errNoneConnected
	for _, target := range o.transferCandidates(st) {
		if err = o.transferLeadership(target); err == nil {
			return
		}

		// The transfer has failed. If this member has stepped down meanwhile, for example because
		// it has lost the majority, it has no leadership left to offer to the next voter.
		if !o.Role.IsLeader() {
			break
		}
	}

	o.Logger.Warn("leadership transfer failed", self, zap.Error(err))
}

// transferLeadership transfers leadership to the voter target. It returns nil as soon as another
// member leads, even if that is not target. It returns errTransfereeGone if target disconnects.
//
// It returns request.ErrTransferTimeout after two election timeouts: raft aborts a transfer after
// one, and target may need another to win.
func (o *Operator) transferLeadership(target uint64) error {
	ctx, cancel := context.WithTimeout(context.Background(), 2*o.ElectionTimeout)
	defer cancel()

	logFinished := o.startTransfer(target)
	ticker := time.NewTicker(o.HeartbeatInterval)
	defer ticker.Stop()
	for {
		changed := o.Consensus.LeaderChanged()
		if leader := o.Consensus.Status().Lead; leader != 0 && leader != o.MemberID {
			logFinished(leader)
			return nil
		}

		select {
		case <-changed:
		case <-ticker.C:
			if o.Peers.ActiveSince(target).IsZero() {
				return errTransfereeGone // this happens when all members are stopped at once
			}
		case <-ctx.Done():
			return request.ErrTransferTimeout
		}
	}
}
