package operations

import (
	"context"
	"fmt"
	"slices"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/state/membership"
)

const (
	// shrinkProposalTimeout limits each proposal of a Shrinker. It is short, because a leader
	// of another program silently drops a membership change while another one is in flight.
	shrinkProposalTimeout = 2 * time.Second

	// shrinkAnswerTimeout is how long a member has to prove that it works.
	shrinkAnswerTimeout = time.Second
)

// Shrinker removes members without an operator; see membership.Shrink.
type Shrinker struct{ *Operator }

// RemoveNext makes one attempt to remove one of the members that leaves selects. If there is none,
// it returns membership.ErrShrunk, and needs no quorum for that.
func (s *Shrinker) RemoveNext(ctx context.Context, leaves func(membership.Member) bool) error {
	if !slices.ContainsFunc(s.appliedMembers().Members(), leaves) {
		return membership.ErrShrunk
	}

	// In an idle cluster, only a new entry reveals a member that cannot write its log.
	writing, cancel := context.WithTimeout(ctx, shrinkProposalTimeout)
	defer cancel()
	if err := s.Proposer.ProposeBarrier(writing); err != nil {
		return fmt.Errorf("write to the cluster: %w", err)
	}

	working := s.findWorking(ctx)
	shrink := membership.Shrink{Leaves: leaves, Self: s.MemberID, Leader: s.Consensus.Status().Lead, Working: working}
	members := s.appliedMembers().Members()
	next, err := shrink.Next(members)
	if err != nil {
		return err
	}

	s.Logger.Info("removing a member to shrink the cluster", zap.Stringer("removed-member-id", types.ID(next.ID)),
		zap.Strings("peer-urls", next.OriginalPeerURLs()))
	removing, cancel := context.WithTimeout(ctx, shrinkProposalTimeout)
	defer cancel()
	_, err = s.Reconfigure(removing, membership.Change{
		Kind: membership.RemoveNode, ID: next.ID, CheckedVoters: membership.VoterIDs(members),
	})
	return err
}

// findWorking returns the IDs of this member, and of the others that soon apply all committed
// entries. Only those count that keep the data, because the sound copies must stay.
func (s *Shrinker) findWorking(ctx context.Context) map[uint64]bool {
	ctx, cancel := context.WithTimeout(ctx, shrinkAnswerTimeout)
	defer cancel()

	working := map[uint64]bool{s.MemberID: s.Forwarder.FaultsOf(s.MemberID).Allow(membership.KeepsData)}
	for m := range s.Peers.CaughtUp(ctx, s.Forwarder.Roster().Partners()) {
		working[m.ID] = s.Forwarder.FaultsOf(m.ID).Allow(membership.KeepsData)
	}
	return working
}
