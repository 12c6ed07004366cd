package server

import (
	"context"
	"path/filepath"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/api/httpapi"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/member"
	"github.com/dolmen-io/dolmen/internal/member/diskspace"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/server/metrics"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/auth"
)

// requests has the parts of a member in which requests wait for consensus and for the applier.
type requests struct {
	// config is shared by all parts of package member. Its Halted is halted.
	config member.Config

	role     *member.Role
	proposer *member.Proposer
	quota    *member.Quota
	reader   *member.Reader

	halted   chan struct{} // closed by halt
	haltOnce sync.Once
}

// newRequests creates the parts for requests.
func newRequests(
	r *localCopy, cons *consensus.Node, others member.Peers, disks *diskspace.Monitor, recorder *metrics.Recorder,
) *requests {
	halted := make(chan struct{})
	c := member.Config{
		Logger:          r.lg,
		Live:            r.settings.live,
		ClusterID:       r.id.Cluster,
		MemberID:        r.id.Member,
		State:           r.storage.state,
		Consensus:       cons,
		Barrier:         r.disk.LogBarrier(),
		Peers:           others,
		Disks:           disks,
		CompactsBySize:  r.cfg.AutoCompactionMode == config.CompactionSize,
		Halted:          halted,
		RequestTimeout:  r.settings.requestTimeout,
		ElectionTimeout: r.cfg.ElectionTimeout,
	}

	q := &requests{config: c, role: member.NewRole(c), reader: member.NewReader(c), halted: halted}
	markerPath := filepath.Join(filepath.Dir(r.disk.IndexFile()), datadir.NoSpaceFile)
	marker := member.OpenAlarmMarker(r.lg, r.disk.FileSystem(), markerPath)
	q.proposer, q.quota = member.NewProposer(c, q.role, marker, recorder.RecordProposal)
	return q
}

// runTimeouts ends the requests that have timed out or were lost, until ctx ends.
func (r *requests) runTimeouts(ctx context.Context) error {
	return member.RunTimeouts(ctx, r.proposer, r.reader)
}

// halt ends all waiting requests with consensus.ErrStopped. Later requests fail too, except
// serializable reads. It may be called more than once.
func (r *requests) halt() {
	r.haltOnce.Do(func() {
		close(r.halted)
		r.proposer.Stop()
		r.reader.Stop()
	})
}

// servedMember implements etcdapi.Member. It passes each call to the part that has its subject.
type servedMember struct {
	requests *requests
	storage  *storageParts
	versions *member.VersionMonitor
}

func (s *servedMember) Header() request.Header { return s.requests.role.Header() }
func (s *servedMember) Users() *auth.View      { return s.requests.config.State.Users() }

func (s *servedMember) Read(ctx context.Context, linearizable bool) (*state.View, error) {
	return s.requests.reader.Read(ctx, linearizable)
}

func (s *servedMember) TryRead(done request.WaitingRead) bool { return s.requests.reader.TryRead(done) }

func (s *servedMember) AwaitCompaction(ctx context.Context, revision int64) error {
	return s.requests.reader.AwaitCompaction(ctx, revision)
}

func (s *servedMember) AwaitAcknowledged(ctx context.Context, index uint64) error {
	return s.requests.reader.AwaitAcknowledged(ctx, index)
}

func (s *servedMember) Admit(ctx context.Context, req *pb.InternalRaftRequest) error {
	if err := s.requests.reader.CheckWritable(ctx); err != nil {
		return err
	}
	return s.requests.quota.Admit(ctx, req)
}

func (s *servedMember) Propose(ctx context.Context, req *pb.InternalRaftRequest) (request.Result, error) {
	return s.requests.proposer.Propose(ctx, req)
}

func (s *servedMember) TryPropose(p request.Proposal) error { return s.requests.proposer.TryPropose(p) }

func (s *servedMember) WriteStages(index uint64, begun time.Time) request.Stages {
	return s.requests.proposer.WriteStages(index, begun)
}

func (s *servedMember) Status() request.MemberStatus {
	st := s.requests.config.Consensus.Status()
	v := s.storage.state.AcquireView()
	defer v.Release()

	total, inUse := s.storage.databaseSizes()
	down := v.Members.Downgrade()
	return request.MemberStatus{
		Version:          serverVersion,
		StorageVersion:   s.versions.StorageVersion(),
		DiskBytes:        total,
		LiveBytes:        inUse,
		QuotaBytes:       s.requests.quota.Limit(),
		Leader:           st.Lead,
		RaftIndex:        st.Commit,
		RaftApplied:      v.Applied.Index,
		IsLearner:        st.IsLearner,
		DowngradeEnabled: down.Enabled,
		DowngradeTarget:  down.TargetVersion,
		DiskProblems:     s.requests.config.Disks.Problems(),
		FilesGone:        s.requests.config.Disks.AreFilesGone(),

		IsQuorumLostWithFiles: s.requests.config.Disks.AreWritesStoppedByLostFiles(),
	}
}

// reportedVersions returns the versions that clients and other members see.
func (s *servedMember) reportedVersions() httpapi.Versions {
	v := s.storage.state.AcquireView()
	defer v.Release()
	return httpapi.Versions{
		Server:  serverVersion,
		Cluster: v.Members.ClusterVersion(),
		Storage: s.versions.StorageVersion(),
		Sealed:  v.Members.Sealed(),
	}
}
