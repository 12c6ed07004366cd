// Package member implements the parts of a running member between its services and the raft log.
//
//   - Tracker proposes writes and delivers their results. It delays linearizable reads until the
//     state is recent enough, and refuses writes while space is short.
//   - Applier applies committed entries to the state and reports the results. It also does the work
//     that follows: removal after compactions and their checksums, flushes that allow the raft log
//     to be cut, defragmentation, the key index file beside the engine, and the eviction of unused
//     values from memory.
//   - Lessor renews leases, revokes expired ones, and checkpoints the remaining times of long ones.
//     The leader does this work; the other members forward requests to it.
//   - Operator changes the members of the cluster, transfers leadership, and reclaims disk space.
//   - SuccessorFinder looks for a voter that can take over while the leader's applier is stalled.
//   - VersionMonitor maintains the cluster version, which limits the features in use to those that
//     all members support. The leader decides the version, and every member follows it.
//   - RunAutoCompaction compacts by the policies of etcd's automatic compaction.
//   - DataChecker compares the data of the members, as etcd does, and finds out which member's data
//     is suspect. It raises an alarm only when two checks have found the same difference, because a
//     CORRUPT alarm stops all writes of a cluster.
//   - Forwarder passes the calls of clients on to another member while this one cannot serve them.
//   - DiskMonitor reads the free space, reports it to the other members, and carries out the
//     decisions of DiskLevels.
//
// # Full disks
//
// A member writes every entry that the cluster commits, so it saves no space by refusing the writes
// of its own clients. Writes are refused only when a majority of the members has no room. Until
// then, a member whose disk fills up transfers leadership and keeps working. When its disk is full,
// it takes no more entries and leaves the work to the other members. It catches up when there is
// room again.
package member

import (
	"context"
	"errors"
	"math"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/pkg/v3/idutil"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/config/live"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/state/lease"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// Config has the dependencies and settings that the parts of a running member share.
type Config struct {
	Logger              *zap.Logger
	Live                *live.Current
	ClusterID, MemberID uint64
	State               *state.State
	Consensus           *consensus.Node
	Peers               Peers
	Disks               *DiskMonitor

	// RequestTimeout is the longest time for a request.
	RequestTimeout, ElectionTimeout time.Duration
}

// Peers sends requests to the other members. Its methods may be called from any goroutine.
type Peers interface {
	// ActiveSince returns when the current connection to a member was made. It returns the zero
	// time if there is no connection.
	ActiveSince(id uint64) time.Time

	// ServerVersion asks a member for the version of its program, such as "3.7.3".
	ServerVersion(ctx context.Context, m membership.Member) (string, error)

	// RunsDolmen asks a member whether it runs Dolmen and not etcd.
	RunsDolmen(ctx context.Context, m membership.Member) (bool, error)

	// ReportDisk sends this member's disk report to another member, and returns that member's
	// report.
	ReportDisk(ctx context.Context, m membership.Member, own DiskReport) (DiskReport, error)

	// Promote asks the leader to promote a learner in an administrator's name, and returns all
	// members after the promotion.
	Promote(
		ctx context.Context, leader membership.Member, id uint64, by auth.ForwardedCaller,
	) ([]membership.Member, error)

	// Renew asks the leader to renew up to maxForwarded leases, with the results of Lessor.Renew.
	// Error: lease.ErrNotPrimary if the member does not lead.
	Renew(ctx context.Context, leader membership.Member, ids []int64) (ttls []int64, err error)

	// TimeToLive asks the leader for the remaining time of a lease. Errors: lease.ErrNotFound,
	// lease.ErrNotPrimary, request.ErrApplyTimeout.
	TimeToLive(ctx context.Context, leader membership.Member, id int64) (lease.TimeToLive, error)
}

// Tracker tracks the requests of this member until they are answered. The applier reports its
// progress to the Tracker. Any goroutine may submit requests.
type Tracker struct {
	cfg       Config
	ids       *idutil.Generator
	pending   *pendingCalls
	readQueue *readQueue
	quota     *quota

	halted   chan struct{} // closed by Halt
	haltOnce sync.Once

	// dropped is the method value dropCall, which all proposals share.
	dropped func(id uint64, err error)

	// applied is the index of the last entry that readers see. removed tracks the last compaction
	// whose revisions are removed; see removedUpTo. Only the applier advances them.
	applied, removed *watermark

	// applyStarted and applyFinished record when the turn of an entry began, and when the entry was
	// applied. Only the applier writes them.
	applyStarted, applyFinished consensus.IndexTimes
}

// NewTracker returns a tracker. The caller must start its Run methods, on which waiting requests
// depend. ended is called when a proposed request has ended; known is false if its result is
// unknown.
func NewTracker(c Config, ended func(r *pb.InternalRaftRequest, known bool, took time.Duration)) *Tracker {
	t := &Tracker{
		cfg:     c,
		ids:     idutil.NewGenerator(uint16(c.MemberID), time.Now()),
		pending: newPendingCalls(ended),
		halted:  make(chan struct{}),
		applied: newWatermark(c.State.AppliedIndex()),
		removed: newWatermark(removedUpTo(c.State.FinishedCompaction())),
	}

	t.dropped = t.dropCall
	t.readQueue = newReadQueue(t.applied, c.RequestTimeout, c.Disks.Halted)
	t.quota = &quota{Config: c, propose: t.Commit, wake: make(chan struct{}, 1)}
	t.quota.logStart()
	return t
}

// RunReads answers waiting reads until ctx ends.
func (t *Tracker) RunReads(ctx context.Context) error { return t.readQueue.run(ctx) }

// RunQuota raises the alarm when writes have exceeded the space quota, until ctx ends.
func (t *Tracker) RunQuota(ctx context.Context) error { return t.quota.run(ctx) }

// Halt ends all waiting requests with consensus.ErrStopped. Later requests fail too, except
// serializable reads. It may be called more than once.
func (t *Tracker) Halt() {
	t.haltOnce.Do(func() {
		close(t.halted)
		t.pending.stop(consensus.ErrStopped)
		t.readQueue.stop()
	})
}

// Halted is closed by Halt.
func (t *Tracker) Halted() <-chan struct{} { return t.halted }

// nextRequestID returns the ID of a new request.
func (t *Tracker) nextRequestID() uint64 { return t.ids.Next() }

// nextLeaseID returns an ID for a lease. As in etcd, the IDs of requests and leases come from one
// generator.
func (t *Tracker) nextLeaseID() int64 { return int64(t.ids.Next() & math.MaxInt64) }

// PendingRequests returns the number of proposed requests that have not ended.
func (t *Tracker) PendingRequests() int { return t.pending.size() }

// QuotaBytes returns the space quota. A negative value means no limit.
func (t *Tracker) QuotaBytes() int64 { return t.quota.limit() }

// rootHeader returns a request header in the name of root, because permissions must not stop the
// work of the member itself.
func (t *Tracker) rootHeader() *pb.RequestHeader {
	users := t.cfg.State.Users()
	if !users.Enabled() {
		return &pb.RequestHeader{}
	}
	root := users.Identity(auth.RootUser)
	return &pb.RequestHeader{Username: root.User, AuthRevision: root.Revision}
}

// Header returns the IDs of the cluster and of this member, and the current raft term.
func (t *Tracker) Header() request.Header {
	return request.Header{Cluster: t.cfg.ClusterID, Member: t.cfg.MemberID, Term: t.cfg.Consensus.Status().Term}
}

// Users returns the newest users and roles.
func (t *Tracker) Users() *auth.View { return t.cfg.State.Users() }

// KnowsLeader reports whether this member knows a leader.
func (t *Tracker) KnowsLeader() bool { return t.cfg.Consensus.Status().Lead != 0 }

// HasLeader reports whether this member may serve clients that require a leader, such as the
// watches of Kubernetes. A member whose disk is full receives no changes, so it counts as having no
// leader.
func (t *Tracker) HasLeader() bool { return t.KnowsLeader() && !t.cfg.Disks.IsLeftBehind() }

// IsLearner reports whether this member has no vote.
func (t *Tracker) IsLearner() bool { return t.cfg.Consensus.Status().IsLearner }

// timeoutError returns the error of a request to the leader that has waited until ctx ended. Unlike
// readContextError it returns ErrTimeout for the client's deadline too.
func (t *Tracker) timeoutError(ctx context.Context) error {
	if errors.Is(ctx.Err(), context.Canceled) {
		return ctx.Err()
	}
	return request.ErrTimeout
}

// IsLeader reports whether this member leads.
func (t *Tracker) IsLeader() bool { return t.LeadingTerm() != 0 }

// LeadingTerm returns the term in which this member leads, or 0 if it does not lead.
func (t *Tracker) LeadingTerm() uint64 {
	if st := t.cfg.Consensus.Status(); st.Lead == st.ID {
		return st.Term
	}
	return 0
}

// whileLeading returns a context for a request to the leader. It ends with ctx, when this member
// stops, or when the leader changes, because a leader that was replaced may never answer. changed
// is the channel that consensus.Node.LeaderChanged returned before the caller looked up the leader.
// The caller must call end.
func (t *Tracker) whileLeading(ctx context.Context, changed <-chan struct{}) (leading context.Context, end func()) {
	leading, end = context.WithCancel(ctx)
	go func() {
		defer end()
		select {
		case <-changed:
		case <-t.halted:
		case <-leading.Done():
		}
	}()
	return leading, end
}

// Leader returns the current leader, if this member knows one.
func (t *Tracker) Leader() (membership.Member, bool) {
	v := t.cfg.State.AcquireView()
	defer v.Release()
	leader, found := v.Members.Member(t.cfg.Consensus.Status().Lead)
	leader.PeerURLs = leader.OriginalPeerURLs() // its replacement may have begun before it came back
	return leader, found
}
