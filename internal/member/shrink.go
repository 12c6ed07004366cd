package member

import (
	"context"
	"errors"
	"slices"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

const (
	// shrinkStepTimeout limits one removal. It is short, because raft silently drops a membership
	// change while that of another member is in flight.
	shrinkStepTimeout = 2 * time.Second

	// shrinkRetryDelay is the pause after a removal has failed.
	shrinkRetryDelay = 100 * time.Millisecond
)

// Shrink removes the members that leaves selects; see membership.Shrink. It retries until none is
// left. If ctx ends first or this member stops, it returns the error of the last attempt.
func (o *Operator) Shrink(ctx context.Context, leaves func(membership.Member) bool) error {
	// If there is nothing to remove, no quorum is needed.
	for slices.ContainsFunc(o.appliedMembers().Members(), leaves) {
		err := o.removeNext(ctx, leaves)
		if err == nil || errors.Is(err, membership.ErrShrunk) {
			continue
		}
		if IsClosed(o.Halted) || !deadline.Sleep(ctx, shrinkRetryDelay) {
			return err
		}
	}
	return nil
}

// removeNext makes one attempt to remove the next of the members that leaves selects.
func (o *Operator) removeNext(ctx context.Context, leaves func(membership.Member) bool) error {
	ctx, cancel := context.WithTimeout(ctx, shrinkStepTimeout)
	defer cancel()

	v, err := o.Reader.Read(ctx, true)
	if err != nil {
		return err
	}
	shrink := membership.Shrink{
		Leaves: leaves, Self: o.MemberID, Leader: o.Consensus.Status().Lead, Connection: o.Connected,
	}
	next, err := shrink.Next(v.Members)
	v.Release()
	if err != nil {
		return err
	}

	o.Logger.Info("removing a member to shrink the cluster", zap.Stringer("removed-member-id", types.ID(next.ID)),
		zap.Strings("peer-urls", next.OriginalPeerURLs()))
	_, err = o.Reconfigure(ctx, membership.Change{Kind: membership.RemoveNode, ID: next.ID})
	return err
}
