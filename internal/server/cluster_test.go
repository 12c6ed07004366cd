package server

import (
	"context"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	dto "github.com/prometheus/client_model/go"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/membershippb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
	"go.uber.org/zap/zaptest/observer"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/member"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

func addition(kind membership.ChangeKind, id uint64, url string) membership.Change {
	return membership.Change{Kind: kind, ID: id, Member: membership.Member{
		ID: id, PeerURLs: []string{url}, IsLearner: kind == membership.AddLearnerNode,
	}}
}

// startWithPeers starts a member on a disk in a bubble, among peers and with a log to look into.
func startWithPeers(
	t *testing.T, cfg *config.Config, d *crashDisk, others *fakePeers,
) (*Member, *observer.ObservedLogs) {
	t.Helper()
	watched, lines := observer.New(zapcore.InfoLevel)
	m, err := openAmong(t, cfg, zap.New(watched), d, others)
	require.NoError(t, err)
	<-m.Ready()
	synctest.Wait()
	return m, lines
}

func inMemory(t *testing.T) (*config.Config, *crashDisk) {
	cfg := quietConfig(t, config.EngineMemory)
	return cfg, newCrashDisk(config.EngineMemory)
}

func TestReconfigure(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg, d := inMemory(t)
		m, lines := startWithPeers(t, cfg, d, &fakePeers{})
		o := m.serving.operator
		for id := uint64(2); id < 6; id++ { // each at once after the other: raft has taken the one before
			_, err := o.Reconfigure(t.Context(), addition(membership.AddLearnerNode, id, "http://a:1"))
			require.NoError(t, err)
			matches, err := o.Matches(t.Context())
			require.NoError(t, err)
			require.Contains(t, matches, id)
			members, err := o.Reconfigure(t.Context(), membership.Change{Kind: membership.RemoveNode, ID: id})
			require.NoError(t, err)
			require.Len(t, members, 1)
		}
		require.Equal(t, 8, lines.FilterMessage("applied a configuration change through raft").Len())
		_, err := o.Reconfigure(t.Context(), addition(membership.AddNode, 5, "http://b:1"))
		require.ErrorIs(t, err, membership.ErrRemoved)
		_, err = o.Reconfigure(t.Context(), membership.Change{Kind: membership.RemoveNode, ID: m.id.Member})
		require.ErrorIs(t, err, membership.ErrLastVoter, "and nothing fails")
		large := addition(membership.AddNode, 7, "http://b:1")
		large.Member.Name = string(make([]byte, cfg.MaxRequestBytes))
		_, err = o.Reconfigure(t.Context(), large)
		require.ErrorIs(t, err, request.ErrTooLarge)
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		_, err = o.Reconfigure(ctx, addition(membership.AddNode, 8, "http://b:1"))
		require.ErrorIs(t, err, request.ErrCanceled)

		require.NoError(t, m.Stop(context.Background()))
		_, err = o.Matches(t.Context())
		require.ErrorIs(t, err, consensus.ErrStopped)
	})
}

// TestASecondVoterTakesTheQuorum adds a voter that does not run. The request is answered, then the
// cluster has no leader.
func TestASecondVoterTakesTheQuorum(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg, d := inMemory(t)
		m, _ := startWithPeers(t, cfg, d, &fakePeers{})
		o := m.serving.operator
		members, err := o.Reconfigure(t.Context(), addition(membership.AddNode, 7, "http://b:1"))
		require.NoError(t, err)
		require.Len(t, members, 2)

		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		require.ErrorIs(t, o.MoveLeader(ctx, 7), request.ErrTransferTimeout)
		for m.requests.role.HasLeader() {
			time.Sleep(cfg.ElectionTimeout)
		}
		matches, err := o.Matches(t.Context())
		require.NoError(t, err)
		require.Nil(t, matches, "only a leader knows")
		begun := time.Now()
		_, err = o.PromoteByLeader(t.Context(), 7, auth.ForwardedCaller{})
		require.ErrorIs(t, err, request.ErrNoLeader)
		require.Equal(t, m.settings.requestTimeout, time.Since(begun))
		ctx, cancel = context.WithCancel(t.Context())
		cancel()
		_, err = o.PromoteByLeader(ctx, 7, auth.ForwardedCaller{})
		require.ErrorIs(t, err, request.ErrCanceled)
		require.NoError(t, m.Stop(context.Background()))
	})
}

// TestWhatALeaderTookMayHappen: etcd's client retries a write only after the timeout error that
// says that there was no leader. A write in the log of a leader that is deposed may still be
// committed, so its error must be another one.
func TestWhatALeaderTookMayHappen(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg, d := inMemory(t)
		m, _ := startWithPeers(t, cfg, d, &fakePeers{})
		_, err := m.serving.operator.Reconfigure(t.Context(), addition(membership.AddNode, 7, "http://b:1"))
		require.NoError(t, err)
		require.True(t, m.requests.role.HasLeader())
		_, err = m.requests.proposer.Propose(t.Context(), put("k", "v"))
		require.ErrorIs(t, err, request.ErrTimeout)
		require.False(t, m.requests.role.HasLeader())
		_, err = m.requests.proposer.Propose(t.Context(), put("k", "v"))
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.NoError(t, m.Stop(context.Background()))
	})
}

// promotingLeader answers requests for a promotion in the place of the leader.
type promotingLeader struct {
	member.Peers
	refusals []error // one after the other; then it agrees
}

func (p *promotingLeader) Promote(
	_ context.Context, leader membership.Member, _ uint64, _ auth.ForwardedCaller,
) ([]membership.Member, error) {
	if len(p.refusals) > 0 {
		err := p.refusals[0]
		p.refusals = p.refusals[1:]
		return nil, err
	}
	return []membership.Member{leader}, nil
}

func TestMoveLeaderToItself(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg, d := inMemory(t)
		m, lines := startWithPeers(t, cfg, d, &fakePeers{})
		require.NoError(t, m.serving.operator.MoveLeader(t.Context(), m.id.Member))
		require.Equal(t, 1, lines.FilterMessage("leadership transfer finished").Len())
		o := *m.serving.operator
		o.Peers = &promotingLeader{Peers: o.Peers}
		members, err := o.PromoteByLeader(t.Context(), 7, auth.ForwardedCaller{})
		require.NoError(t, err)
		require.Equal(t, m.id.Member, members[0].ID, "the leader is asked")
		require.NoError(t, m.Stop(context.Background()))
	})
}

// TestPromotionIsAskedForAgain: the member retries a promotion until its timeout, unless the
// response is about the learner itself.
func TestPromotionIsAskedForAgain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg, d := inMemory(t)
		m, _ := startWithPeers(t, cfg, d, &fakePeers{})
		o := *m.serving.operator
		c := &promotingLeader{Peers: o.Peers}
		o.Peers = c
		unknown := errors.New("member promote: unknown error(whatever)")
		c.refusals = []error{unknown, unknown}
		begun := time.Now()
		_, err := o.PromoteByLeader(t.Context(), 7, auth.ForwardedCaller{})
		require.NoError(t, err)
		require.Equal(t, 2*member.LeaderPoll, time.Since(begun))
		for _, final := range []error{
			membership.ErrNotFound, rpctypes.ErrGRPCLearnerNotReady, rpctypes.ErrGRPCPermissionDenied,
		} {
			c.refusals = []error{final, unknown}
			_, err = o.PromoteByLeader(t.Context(), 7, auth.ForwardedCaller{})
			require.ErrorIs(t, err, final)
		}
		c.refusals = []error{rpctypes.ErrGRPCMemberNotLearner}
		_, err = o.PromoteByLeader(t.Context(), 7, auth.ForwardedCaller{})
		require.ErrorIs(t, err, rpctypes.ErrGRPCMemberNotLearner)
		c.refusals = []error{unknown, rpctypes.ErrGRPCMemberNotLearner}
		members, err := o.PromoteByLeader(t.Context(), 7, auth.ForwardedCaller{})
		require.NoError(t, err, "the first request has promoted it")
		require.Len(t, members, 1)
		c.refusals = slices.Repeat([]error{unknown}, int(m.settings.requestTimeout/member.LeaderPoll)+1)
		_, err = o.PromoteByLeader(t.Context(), 7, auth.ForwardedCaller{})
		require.ErrorIs(t, err, request.ErrTimeout)
		require.NoError(t, m.Stop(context.Background()))
	})
}

func (m *Member) clusterVersion() string {
	v := m.storage.state.AcquireView()
	defer v.Release()
	return v.Members.ClusterVersion()
}

func (m *Member) setDowngrade(t *testing.T, target string) {
	_, err := m.requests.proposer.Propose(t.Context(), &pb.InternalRaftRequest{
		DowngradeInfoSet: &membershippb.DowngradeInfoSetRequest{Enabled: target != "", Ver: target},
	})
	require.NoError(t, err)
	synctest.Wait()
}

func TestDowngradeOfASingleMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg, d := inMemory(t)
		m, lines := startWithPeers(t, cfg, d, &fakePeers{})
		require.Equal(t, "3.7.0", m.clusterVersion())
		require.Equal(t, "3.7.0", m.Status().StorageVersion)
		require.Equal(t, 1, lines.FilterMessage("set initial cluster version").Len())

		m.setDowngrade(t, "3.6.0")
		require.Equal(t, "3.6.0", m.clusterVersion())
		require.Equal(t, "3.6.0", m.Status().StorageVersion)
		require.Equal(t, "3.6.0", m.frontend.served.reportedVersions().Storage)
		for _, line := range []string{"updated cluster version", "Cluster version downgrade detected, forcing snapshot",
			"updated storage version", "The server is ready to downgrade", "saved snapshot to disk"} {
			require.NotZero(t, lines.FilterMessage(line).Len(), line)
		}
		for version, want := range map[string]float64{"3.6": 1, "3.7": 0} {
			var metric dto.Metric
			require.NoError(t, m.versions.Metric().WithLabelValues(version).Write(&metric))
			require.Equal(t, want, metric.GetGauge().GetValue(), version)
		}
		time.Sleep(3 * cfg.DowngradeCheckTime)
		require.True(t, m.Status().DowngradeEnabled, "this program is still newer")

		require.NoError(t, m.Stop(context.Background()))
		m, _ = startWithPeers(t, cfg, d, &fakePeers{})
		require.Equal(t, "3.6.0", m.clusterVersion(), "a restart changes nothing")
		require.Equal(t, "3.6.0", m.Status().StorageVersion)
		m.setDowngrade(t, "")
		require.Equal(t, "3.7.0", m.clusterVersion())
		require.Equal(t, "3.7.0", m.Status().StorageVersion)

		m.setDowngrade(t, "3.4.0") // which the service would have refused
		require.Equal(t, "3.7.0", m.clusterVersion())
		require.NoError(t, m.Stop(context.Background()))
	})
}

// TestVersionsOfSeveralMembers: the cluster has the version of its oldest member. It does not
// change while a member does not respond.
func TestVersionsOfSeveralMembers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg, d := inMemory(t)
		others := &fakePeers{}
		m, lines := startWithPeers(t, cfg, d, others)
		_, err := m.serving.operator.Reconfigure(t.Context(), addition(membership.AddLearnerNode, 7, "http://b:1"))
		require.NoError(t, err)
		m.setDowngrade(t, "3.6.0")
		time.Sleep(3 * member.VersionInterval)
		require.Equal(t, "3.7.0", m.clusterVersion(), "the learner does not say what it runs")
		others.setVersion("3.7.9")
		time.Sleep(2 * member.VersionInterval)
		require.Equal(t, "3.6.0", m.clusterVersion())
		require.True(t, m.Status().DowngradeEnabled)
		m.setDowngrade(t, "")
		require.Equal(t, "3.7.0", m.clusterVersion())
		others.setVersion("3.6.4")
		m.setDowngrade(t, "3.6.0")
		time.Sleep(2 * member.VersionInterval)
		require.Equal(t, "3.7.0", m.clusterVersion(), "3.6.4 cannot be downgraded to what it is")
		require.NotZero(t, lines.FilterMessage("Failed to monitor cluster version").Len())
		require.NoError(t, m.Stop(context.Background()))
	})
}

// TestAFinishedDowngradeEnds: the downgrade ends when all members run the older version.
func TestAFinishedDowngradeEnds(t *testing.T) {
	current := serverVersion
	t.Cleanup(func() { serverVersion = current })
	synctest.Test(t, func(t *testing.T) {
		cfg, d := inMemory(t)
		m, _ := startWithPeers(t, cfg, d, &fakePeers{})
		m.setDowngrade(t, "3.6.0")
		require.NoError(t, m.Stop(context.Background()))
		serverVersion = "3.6.9"
		m, lines := startWithPeers(t, cfg, d, &fakePeers{})
		time.Sleep(cfg.DowngradeCheckTime + time.Second)
		synctest.Wait()
		require.False(t, m.Status().DowngradeEnabled)
		require.Equal(t, 1, lines.FilterMessage("the cluster has been downgraded").Len())
		require.Equal(t, "3.6.0", m.clusterVersion())

		// A cluster that goes on without this member leaves it behind.
		_, err := m.requests.proposer.Propose(t.Context(),
			&pb.InternalRaftRequest{ClusterVersionSet: &membershippb.ClusterVersionSetRequest{Ver: "3.8.0"}})
		require.NoError(t, err)
		<-m.Done()
		require.ErrorIs(t, m.Err(), member.ErrDowngrade)
		_, err = openOn(t, cfg, zap.NewNop(), d)
		require.ErrorIs(t, err, member.ErrDowngrade)
	})
}

// TestStopDuringDefragment: closing the engine ends a compaction.
func TestStopDuringDefragment(t *testing.T) {
	m := serve(t, quietConfig(t, config.EnginePebble))
	for range 100 {
		propose(t, m, "k", "v")
	}
	m.serving.operator.Defragment()
	stop(t, m)
	noGoroutines(t)
}
