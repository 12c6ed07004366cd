package server

import (
	"context"
	"fmt"
	"time"

	"go.uber.org/zap"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/member"
	"github.com/dolmen-io/dolmen/internal/snapshots"
)

// currentBackup gives clients snapshots that contain all acknowledged writes, if a majority
// confirms the commit index. It implements etcdapi.Backup.
type currentBackup struct {
	*snapshots.Backup
	*replica
	cons   *consensus.Node
	reader *member.Reader
	disks  *member.DiskMonitor
}

func newCurrentBackup(r *replica, q *requests, b *snapshots.Backup) currentBackup {
	return currentBackup{Backup: b, replica: r, cons: q.config.Consensus, reader: q.reader, disks: q.config.Disks}
}

// Snapshot waits until the member has applied all committed entries, and returns its data.
//
// A follower that cannot catch up returns an error that names the leader, which the client can ask
// instead. If no majority confirms the commit index, or if the leader itself cannot catch up, there
// may be no better member to ask. Snapshot then logs a warning and returns the data as it is.
func (b currentBackup) Snapshot(ctx context.Context) (*snapshots.DatabaseFile, error) {
	committed, isConfirmed := b.askCommitted(ctx)
	if !isConfirmed {
		b.lg.Warn(
			"no majority confirms that this member has the last writes, so the snapshot for a client may lack them",
			zap.Uint64("applied-index", b.storage.state.AppliedIndex()))
		return b.Backup.Snapshot(ctx)
	}

	err := b.reader.AwaitIndex(ctx, committed)
	applied, leader := b.storage.state.AppliedIndex(), b.cons.Status().Lead

	// A failed wait does not show a lag in two cases: the client has given up (ctx has ended), or
	// the member has caught up just after the wait. In both, err is ignored on purpose.
	cannotCatchUp := err != nil && ctx.Err() == nil && applied < committed
	if cannotCatchUp {
		if leader != b.id.Member {
			return nil, status.Error(codes.FailedPrecondition, b.describeLag(committed-applied, leader))
		}
		b.lg.Warn("the leader has not applied the last writes, so the snapshot for a client lacks them",
			zap.Uint64("applied-index", applied), zap.Uint64("commit-index", committed))
	}
	return b.Backup.Snapshot(ctx)
}

// askCommitted returns the index of the cluster's last committed entry. isConfirmed is false if the
// request for the index fails, if ctx ends, or if no majority answers within two election timeouts.
// Two election timeouts are the longest that a follower waits before it begins an election.
func (b currentBackup) askCommitted(ctx context.Context) (index uint64, isConfirmed bool) {
	type answer struct {
		index uint64
		err   error
	}
	got := make(chan answer, 1)
	b.cons.ReadIndex(func(index uint64, err error) { got <- answer{index, err} })

	select {
	case a := <-got:
		return a.index, a.err == nil
	case <-time.After(2 * b.cfg.ElectionTimeout):
	case <-ctx.Done():
	}
	return 0, false
}

// describeLag returns the error text for a snapshot of this follower, which lacks this many entries.
// leader is the leader's ID.
func (b currentBackup) describeLag(missing, leader uint64) string {
	cause, source := "", "another member"
	if b.disks.AreFilesGone() {
		cause = " because its files are gone"
	} else if b.disks.IsHalted() {
		cause = " because its disk is full"
	}
	for _, other := range b.otherMembers() {
		if other.ID == leader && len(other.ClientURLs) > 0 {
			source = "member " + other.Label() + " with --endpoints=" + other.ClientURLs[0]
		}
	}
	return fmt.Sprintf(
		"member %s is behind%s, so its snapshot would lack the last %d entries of the log; save the snapshot from %s",
		b.cfg.Name, cause, missing, source)
}
