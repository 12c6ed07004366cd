package operations

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/member"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

var (
	// ErrDeclined says that the leader has proposed nothing for another member, because it runs
	// another program or cannot tell whether the sender may change the members.
	ErrDeclined = errors.New("the leader makes no membership change for this member")

	// ErrUnanswered says that the leader may or may not have made a change.
	ErrUnanswered = errors.New("the leader has not answered")
)

// Turn lets the leader make one membership change at a time. Its element is true if the last change
// may still take effect.
type Turn chan bool

// NewTurn returns a free Turn.
func NewTurn() Turn {
	t := make(Turn, 1)
	t <- false
	return t
}

// ChangeInTurn makes a membership change on the leader, once all earlier ones have their results.
// It fails with membership.ErrOvertaken if the voters are then no longer those for which the change
// was checked, and with consensus.ErrLeaderChanged if this member does not lead.
func (o *Operator) ChangeInTurn(ctx context.Context, c membership.Change) ([]membership.Member, error) {
	ctx, cancel := context.WithTimeout(ctx, o.RequestTimeout)
	defer cancel()
	term := o.Role.LeadingTerm()
	if term == 0 {
		return nil, consensus.ErrLeaderChanged
	}

	var isUnsettled bool
	select {
	case isUnsettled = <-o.Turn:
		defer func() { o.Turn <- isUnsettled }()
	case <-ctx.Done():
		return nil, o.Proposer.ContextError(ctx, time.Now(), member.NotTakenByRaft)
	}

	// A linearizable read includes the changes of earlier leaders, but not one of this leader that
	// has timed out and is not committed yet.
	if isUnsettled {
		if err := o.Proposer.ProposeBarrier(ctx); err != nil {
			return nil, err
		}
		isUnsettled = false
	}
	members, err := o.members(ctx)
	if err != nil {
		return nil, err
	}
	if c.CheckedVoters != nil && !slices.Equal(c.CheckedVoters, membership.VoterIDs(members)) {
		return nil, membership.ErrOvertaken
	}

	res, err := o.Proposer.ProposeChange(ctx, c, term)
	if errors.Is(err, consensus.ErrDropped) { // the next leader can make the change
		return nil, consensus.ErrLeaderChanged
	}
	isUnsettled = err != nil
	return o.finishChange(ctx, c, res, err)
}

// changeAtLeader has the leader make a change in its turn, and returns all members after it. It
// repeats the request while the outcome is unknown. That is safe, because a member ID can be added
// and removed only once.
//
// The change was checked while the leader seemed to work. So if that leader has not answered, its
// successor is asked only to remove it: any other change could now cost the majority.
func (o *Operator) changeAtLeader(
	ctx context.Context, c membership.Change, by auth.ForwardedCaller,
) ([]membership.Member, error) {
	ctx, cancel := context.WithTimeout(ctx, o.RequestTimeout)
	defer cancel()
	ticker := time.NewTicker(member.LeaderPoll)
	defer ticker.Stop()

	begun, silentLeader := time.Now(), uint64(0)
	for {
		var members []membership.Member
		var err error
		lead, isUnknown := o.Consensus.Status().Lead, silentLeader != 0
		switch {
		case !isUnknown, lead == silentLeader, c.ID == silentLeader:
			members, err = o.askLeader(ctx, c, by)
		case lead == 0:
			err = consensus.ErrLeaderChanged
		default:
			err = request.ErrTimeoutLeaderFail
		}

		switch {
		case errors.Is(err, ErrUnanswered):
			isUnknown, silentLeader = true, cmp.Or(silentLeader, lead, o.MemberID)
			o.Logger.Debug("the leader did not change a member", zap.Stringer("member-id", types.ID(c.ID)),
				zap.Error(err))
		case errors.Is(err, consensus.ErrLeaderChanged): // nothing was proposed
		case err == nil || !isUnknown:
			return members, err
		default: // an earlier attempt may be the cause of the rejection
			if readErr := o.Reader.ReadIndex(ctx); readErr != nil {
				return nil, readErr
			}
			if !o.appliedMembers().Shows(c) {
				return nil, err
			}
		}
		if v := o.appliedMembers(); isUnknown && v.Shows(c) {
			return v.Members(), nil
		}

		select {
		case <-ticker.C:
		case <-o.Halted:
			return nil, consensus.ErrStopped
		case <-ctx.Done():
			return nil, o.Proposer.ContextError(ctx, begun, isUnknown)
		}
	}
}

// askLeader is one attempt of changeAtLeader. Without a leader, it returns
// consensus.ErrLeaderChanged.
func (o *Operator) askLeader(
	ctx context.Context, c membership.Change, by auth.ForwardedCaller,
) ([]membership.Member, error) {
	// Take the channel before looking up the leader, so that no change of leader is missed.
	changed := o.Consensus.LeaderChanged()
	leader, hasLeader := o.Role.Leader()
	if !hasLeader || leader.ID == o.MemberID {
		return o.ChangeInTurn(ctx, c)
	}

	asking, end := o.Role.WhileLeading(ctx, changed)
	defer end()
	members, err := o.Peers.ChangeMembers(asking, leader, c, by)
	switch {
	case errors.Is(err, ErrDeclined): // nothing then keeps the change from overtaking another one
		return o.propose(ctx, c)
	case err == nil && c.ID != o.MemberID: // a removed member may never receive its removal
		// The client may use the result here at once. The change is made even if the wait fails.
		_ = o.Reader.AwaitState(ctx, func() bool { return o.appliedMembers().Shows(c) })
	}
	return members, err
}
