// Package member implements the parts of a running member between its services and the raft log.
//
//   - Proposer proposes writes and delivers their results.
//   - Quota refuses writes while space is short.
//   - Reader delays linearizable reads until the state is recent enough.
//   - Role tells whether the member leads, votes, or knows a leader.
//   - Applier applies committed entries to the state and reports the results. It also does the work
//     that follows: removal after compactions and their checksums, flushes that allow the raft log
//     to be cut, defragmentation, the key index file beside the engine, and the eviction of unused
//     values from memory.
//   - Lessor renews leases, revokes expired ones, and checkpoints the remaining times of long ones.
//     The leader does this work; the other members forward requests to it.
//   - VersionMonitor maintains the cluster version, which limits the features in use to those that
//     all members support. The leader decides the version, and every member follows it.
//
// Its subpackages forward calls (forwarding), change members and leaders (operations), compact
// automatically (autocompaction), and watch the disks (diskspace).
//
// # The quota
//
// A write is checked before its proposal. Once it is committed, it is applied even if it exceeds
// the quota: data sizes differ between members, so they would not all refuse it. Its client may
// then get NoSpace although the write has taken effect. The NOSPACE alarm makes all members refuse
// further puts and lease grants. With --prefix-limits, only a store that has no room for a request
// of the largest size raises the alarm. Otherwise one refused transaction could stop all tenants.
// A member raises it only after it has caught up, and clears the alarm that its own quota has
// raised once there is room again. It clears no other, and knows its own by a local file
// (AlarmMarker). A member without a vote ignores its quota, and is not promoted while its data
// exceeds that.
//
// # Leases
//
// Only the leader proposes to revoke expired leases, or to record their remaining time. If its term
// ends before such a proposal is in the log, the proposal is dropped. Without a quorum, the leader
// renews no leases, and so revokes none (RevocationGuard). A stopping member revokes none either,
// even while it still leads. A renewal waits for the applier only in these cases:
//
//   - The log has a grant or a revocation of its lease that is not applied yet (UnappliedLeases).
//   - A recorded remaining time must be cleared.
//   - The leader is new.
//   - The login of its token is not applied yet.
//
// # The applier
//
// A turn has at most 1,024 entries, and 256 while a watch wants previous values.
//
// The removal of old revisions and the checksum of a compaction run in short steps (compaction.go).
// The pause after a step grows with its duration, so they slow down when the processors are busy.
// While the next compaction waits, both keep pace with the writes.
package member

import (
	"context"
	"errors"
	"iter"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/config/live"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/member/diskspace"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/state/lease"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// ErrOtherCluster says that the member that was asked belongs to another cluster.
var ErrOtherCluster = errors.New("cluster ID mismatch")

// Config has the dependencies and settings that the parts of a running member share.
type Config struct {
	Logger              *zap.Logger
	Live                *live.Current
	ClusterID, MemberID uint64
	State               *state.State
	Consensus           *consensus.Node
	Barrier             *consensus.LogBarrier // of Consensus
	Peers               Peers
	Disks               *diskspace.Monitor

	// CompactsBySize is true with --auto-compaction-mode=size.
	CompactsBySize bool

	// Halted is closed when the member ends all waiting requests, because it stops or was removed.
	Halted <-chan struct{}

	// RequestTimeout is the longest time for a request.
	RequestTimeout, ElectionTimeout time.Duration
}

// Peers sends requests to the other members. Its methods may be called from any goroutine.
type Peers interface {
	// ActiveSince returns when the current connection to a member was made. It returns the zero
	// time if there is no connection.
	ActiveSince(id uint64) time.Time

	// CaughtUp is datacheck.MajorityCheck.CaughtUp.
	CaughtUp(ctx context.Context, members []membership.Member) iter.Seq[membership.Member]

	// ServerVersion asks a member for the version of its program, such as "3.7.3".
	ServerVersion(ctx context.Context, m membership.Member) (string, error)

	// AskProgram asks a member what it runs.
	AskProgram(ctx context.Context, m membership.Member) (protocol.Program, error)

	// Promote asks the leader to promote a learner in an administrator's name, and returns all
	// members after the promotion.
	Promote(
		ctx context.Context, leader membership.Member, id uint64, by auth.ForwardedCaller,
	) ([]membership.Member, error)

	// ChangeMembers asks the leader to add or remove a member, and returns all members after that.
	// Errors: those of a rejected change, operations.ErrDeclined and operations.ErrUnanswered.
	ChangeMembers(
		ctx context.Context, leader membership.Member, c membership.Change, by auth.ForwardedCaller,
	) ([]membership.Member, error)

	// Renew asks the leader to renew up to maxForwarded leases, with the results of Lessor.Renew.
	// w is this member's witness for them. Error: lease.ErrNotPrimary if the member does not lead.
	Renew(ctx context.Context, leader membership.Member, ids []int64, w consensus.Witness) (ttls []int64, err error)

	// TimeToLive asks the leader for the remaining time of a lease. Errors: lease.ErrNotFound,
	// lease.ErrNotPrimary, request.ErrApplyTimeout.
	TimeToLive(ctx context.Context, leader membership.Member, id int64, withKeys bool) (lease.TimeToLive, error)
}
