package operations

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// LearnerTerms are the terms on which all members accept a new learner.
type LearnerTerms struct {
	// Limit is the lowest --max-learners. LimitedBy names the member that has it, and is empty if
	// this member has it.
	Limit     int
	LimitedBy string

	// Unaware names the voters that are not known to know read replicas. As leaders, they would
	// promote one on request.
	Unaware []string
}

// check returns an error for the client unless the members may add a learner.
func (t LearnerTerms) check(members []membership.Member, learner membership.Member) error {
	tooMany := rpctypes.ErrorDesc(rpctypes.ErrGRPCTooManyLearners)
	needed := membership.NeededLearnerLimit(members, learner)
	switch {
	case learner.IsReplica() && len(t.Unaware) > 0:
		return refuseLearner(
			"dolmen: a read replica needs Dolmen on all voters; upgrade or start %s",
			strings.Join(t.Unaware, ", "))
	case needed <= t.Limit:
		return nil
	case t.LimitedBy != "":
		return refuseLearner(
			"%s: member %s has --max-learners=%d; restart each voter with --max-learners=%d or more",
			tooMany, t.LimitedBy, t.Limit, needed)
	case learner.IsReplica():
		return refuseLearner(
			"%s: read replicas count against --max-learners=%d, and leave one place for the replacement of a voter; "+
				"restart each voter with --max-learners=%d or more", tooMany, t.Limit, needed)
	}
	return membership.ErrTooManyLearners // clients compare etcd's text
}

func refuseLearner(format string, args ...any) error {
	return membership.AdmissionError(fmt.Sprintf(format, args...))
}

// admitLearner checks that all members will accept a new learner, and returns the limit with which
// they must apply its addition.
func (o *Operator) admitLearner(ctx context.Context, c membership.Change) (limit int, err error) {
	terms, learner := o.AskLearnerTerms(ctx), c.Member
	if c.Rejoins {
		// The cluster only returns to the members that it had, so the spare place need not be free.
		terms.Limit, terms.Unaware = terms.Limit+1, nil
	}
	if terms.check(o.appliedMembers().Members(), learner) == nil {
		return terms.Limit, nil
	}

	// This member may not have applied a promotion or a removal yet.
	members, err := o.members(ctx)
	if err != nil {
		return 0, err
	}
	hasURL := func(m membership.Member) bool {
		return slices.ContainsFunc(m.PeerURLs, func(u string) bool { return slices.Contains(learner.PeerURLs, u) })
	}
	if slices.ContainsFunc(members, hasURL) {
		return 0, membership.ErrPeerURLExists // as in etcd, this error comes first
	}
	return terms.Limit, terms.check(members, learner)
}

// promotionCheckTimeout is how long a silent learner delays its promotion.
const promotionCheckTimeout = time.Second

// admitVoter returns an error if a learner would stop the cluster's writes once it has a vote.
func (o *Operator) admitVoter(ctx context.Context, id uint64) error {
	ctx, cancel := context.WithTimeout(ctx, promotionCheckTimeout)
	defer cancel()
	if o.Forwarder.AskFaults(ctx, id)&membership.OverQuota == 0 {
		return nil
	}
	// Tools for etcd repeat their request after this error. `dolmen status` names the cause.
	return rpctypes.ErrGRPCLearnerNotReady
}

// errNoSnapshot refuses a second voter that could never catch up, and so would stop all writes.
const errNoSnapshot = membership.AdmissionError(
	"dolmen: the only voter has damaged data, and can give no snapshot to a new one; run `dolmen status`")

// canGiveSnapshot reports false if this member is the only voter, and sends no snapshots.
func (o *Operator) canGiveSnapshot() bool {
	isSoleVoter := slices.Equal(o.Consensus.Status().Voters, []uint64{o.MemberID})
	return !isSoleVoter || o.Forwarder.Faults().Allow(membership.GivesSnapshot)
}
