package etcdapi

import (
	"context"
	"slices"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/types"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// errReplicaGetsNoVote refuses the promotion of a read replica.
var errReplicaGetsNoVote = status.Error(codes.FailedPrecondition,
	"dolmen: a read replica is never promoted; remove it, and let its machine join again without --read-replica")

// addReplica adds a read replica at the peer URLs of a machine without data. A replica cannot cost
// the cluster its quorum, so it may join while a voter is down.
//
// If the URLs belong to a replica that has run, that one has lost its data, and is removed first.
// It has no votes to forget, but the leader would take it to have the entries that it has
// acknowledged.
func (s *Services) addReplica(ctx context.Context, urls types.URLs) error {
	members, err := s.members(ctx, linearizableRead)
	if err != nil {
		return err
	}

	now := time.Now()
	const noName, noToken, isLearner = "", "", true
	added := membership.NewMember(noName, urls.StringSlice(), noToken, isLearner, &now).AsReplica()
	addition := membership.Change{Kind: membership.AddLearnerNode, ID: added.ID, Member: added}
	for _, m := range members.Members() {
		if !m.IsReplica() || !slices.Equal(m.PeerURLs, added.PeerURLs) {
			continue
		}
		if !m.HasRun() {
			return nil // the machine has repeated its request
		}
		removal := membership.Change{Kind: membership.RemoveNode, ID: m.ID}
		if _, err := s.operator.ReconfigureAs(ctx, removal, auth.ForwardedCaller{}); err != nil {
			return err
		}
		addition.Rejoins = true
	}

	_, err = s.operator.ReconfigureAs(ctx, addition, auth.ForwardedCaller{})
	return err
}

// checkNoReplica returns an error if the member with an ID is a read replica. Each member checks
// this before it forwards a promotion, because a leader that runs etcd would not.
func (s *Services) checkNoReplica(ctx context.Context, id uint64) error {
	if !membership.HasReplicaMark(id) {
		return nil
	}
	members, err := s.members(ctx, linearizableRead)
	if err != nil {
		return err
	}
	if m, _ := members.Member(id); m.IsReplica() {
		return errReplicaGetsNoVote
	}
	return nil
}
