// Package clientsnapshot gives clients snapshots that contain all acknowledged writes, if a
// majority confirms the commit index.
package clientsnapshot

import (
	"context"
	"fmt"
	"time"

	"go.uber.org/zap"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/snapshots"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// Backup makes the snapshots for clients. It implements etcdapi.Backup.
type Backup struct {
	*snapshots.Backup
	Logger   *zap.Logger
	Flags    *config.Config
	MemberID uint64

	AreFilesGone, IsHalted func() bool // see diskspace.Monitor
	AppliedIndex, Leader   func() uint64
	Roster                 membership.Roster

	ReadIndex  func(done func(index uint64, err error))      // see consensus.Node
	AwaitIndex func(ctx context.Context, index uint64) error // see member.Reader
}

// Snapshot returns the member's data after awaitCommitted.
func (b Backup) Snapshot(ctx context.Context) (*snapshots.DatabaseFile, error) {
	if err := b.awaitCommitted(ctx); err != nil {
		return nil, err
	}
	return b.Backup.Snapshot(ctx)
}

// awaitCommitted waits until the member has applied all committed entries.
//
// A follower that cannot catch up returns an error that names the leader, which the client can ask
// instead. If no majority confirms the commit index, or if the leader itself cannot catch up, there
// may be no better member to ask. awaitCommitted then only logs a warning.
func (b Backup) awaitCommitted(ctx context.Context) error {
	committed, isConfirmed := b.askCommitted(ctx)
	if !isConfirmed {
		b.Logger.Warn(
			"no majority confirms that this member has the last writes, so the snapshot for a client may lack them",
			zap.Uint64("applied-index", b.AppliedIndex()))
		return nil
	}

	err := b.AwaitIndex(ctx, committed)
	applied, leader := b.AppliedIndex(), b.Leader()

	// A failed wait does not show a lag in two cases: the client has given up (ctx has ended), or
	// the member has caught up just after the wait. In both, err is ignored on purpose.
	cannotCatchUp := err != nil && ctx.Err() == nil && applied < committed
	if cannotCatchUp {
		if leader != b.MemberID {
			return status.Error(codes.FailedPrecondition, b.describeLag(committed-applied, leader))
		}
		b.Logger.Warn("the leader has not applied the last writes, so the snapshot for a client lacks them",
			zap.Uint64("applied-index", applied), zap.Uint64("commit-index", committed))
	}
	return nil
}

// askCommitted returns the index of the cluster's last committed entry. isConfirmed is false if the
// request for the index fails, if ctx ends, or if no majority answers within two election timeouts.
// Two election timeouts are the longest that a follower waits before it begins an election.
func (b Backup) askCommitted(ctx context.Context) (index uint64, isConfirmed bool) {
	type answer struct {
		index uint64
		err   error
	}
	got := make(chan answer, 1)
	b.ReadIndex(func(index uint64, err error) { got <- answer{index, err} })

	select {
	case a := <-got:
		return a.index, a.err == nil
	case <-time.After(2 * b.Flags.ElectionTimeout):
	case <-ctx.Done():
	}
	return 0, false
}

// describeLag returns the error text for a snapshot of this follower, which lacks this many entries.
// leader is the leader's ID.
func (b Backup) describeLag(missing, leader uint64) string {
	cause, source := "", "another member"
	if b.AreFilesGone() {
		cause = " because its files are gone"
	} else if b.IsHalted() {
		cause = " because its disk is full"
	}
	for _, other := range b.Roster.OtherVoters() {
		if other.ID == leader && len(other.ClientURLs) > 0 {
			source = "member " + other.Label() + " with --endpoints=" + other.ClientURLs[0]
		}
	}
	return fmt.Sprintf(
		"member %s is behind%s, so its snapshot would lack the last %d entries of the log; save the snapshot from %s",
		b.Flags.Name, cause, missing, source)
}
