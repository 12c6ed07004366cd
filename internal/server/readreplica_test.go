package server

import (
	"io"
	"net/http"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// newFleetForReplicas returns a running voter with a limit of learners.
func newFleetForReplicas(t *testing.T, maxLearners int) *fleet {
	f := newFounders(t, 1)
	f.cfgs[0].MaxLearners = maxLearners
	f.open(0)
	f.awaitReady(0)
	return f
}

// configureReplica configures a machine that is to join as a read replica.
func (f *fleet) configureReplica() (i int) {
	cfg := f.configure(config.EnginePebble)
	cfg.InitialCluster, cfg.Join, cfg.ReadReplica = "", f.cfgs[0].Join, true
	return len(f.cfgs) - 1
}

func (f *fleet) start(i int) *clientv3.Client {
	f.t.Helper()
	f.open(i)
	f.awaitReady(i)
	return f.connect(i)
}

func (f *fleet) connect(i int) *clientv3.Client {
	c, err := clientv3.New(clientv3.Config{Endpoints: []string{clientAddress(f.members[i])}, Logger: zap.NewNop()})
	require.NoError(f.t, err)
	f.t.Cleanup(func() { _ = c.Close() })
	return c
}

func (f *fleet) isReadyz(i int) bool {
	c := http.Client{Transport: httpTransport(f.t, false)}
	res, err := c.Get("http://" + clientAddress(f.members[i]) + "/readyz")
	require.NoError(f.t, err)
	defer res.Body.Close()
	_, _ = io.Copy(io.Discard, res.Body)
	return res.StatusCode == http.StatusOK
}

// TestReadReplica follows a replica through its life. It has a tiny quota, a backup target and the
// default --max-learners, none of which may matter.
func TestReadReplica(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	f, ctx := newFleetForReplicas(t, 3), t.Context()
	first, second := f.configureReplica(), f.configureReplica()
	f.cfgs[first].QuotaBackendBytes, f.cfgs[first].Backup.To = 1000, filepath.Join(t.TempDir(), "backup")
	c := f.start(first)
	f.start(second)
	id := f.members[first].id.Member

	// It serves all requests.
	events := c.Watch(clientv3.WithRequireLeader(ctx), "k", clientv3.WithCreatedNotify())
	require.True(t, (<-events).Created)
	lease, err := c.Grant(ctx, 1000)
	require.NoError(t, err)
	_, err = c.Put(ctx, "k", strings.Repeat("v", 5000), clientv3.WithLease(lease.ID))
	require.NoError(t, err)
	require.Len(t, (<-events).Events, 1)
	_, err = c.KeepAliveOnce(ctx, lease.ID)
	require.NoError(t, err)
	got, err := c.Get(ctx, "k")
	require.NoError(t, err)
	require.Len(t, got.Kvs, 1)
	require.Eventually(t, func() bool { return f.isReadyz(first) }, fleetPatience, 10*time.Millisecond)
	require.Nil(t, f.members[first].spooler.Spool())

	// It gets no vote, and leaves the last place free.
	_, err = c.MemberPromote(ctx, id)
	require.ErrorContains(t, err, "never promoted")
	third := f.configureReplica()
	refused := f.seek(third)
	refused.awaitReason("--max-learners=4 or more")
	refused.stop()

	// Without a leader it sends its clients away, but serves serializable reads, also after a restart
	// without its flag.
	f.crash(0)
	ended := <-events
	require.ErrorIs(t, ended.Err(), rpctypes.ErrNoLeader)
	f.crash(first)
	f.cfgs[first].ReadReplica = false
	got, err = f.start(first).Get(ctx, "k", clientv3.WithSerializable())
	require.NoError(t, err)
	require.Len(t, got.Kvs, 1)
	require.False(t, f.isReadyz(first))
	c = f.start(0)

	// It joins again by itself after it has lost its data, even if the last place is taken.
	_, err = c.MemberAddAsLearner(ctx, []string{"http://127.0.0.1:0"})
	require.NoError(t, err)
	f.crash(first)
	f.cfgs[first].DataDir, f.cfgs[first].ReadReplica = t.TempDir(), true
	_, err = f.start(first).Put(ctx, "k", "again")
	require.NoError(t, err)
	require.True(t, f.members[0].wasRemoved(id))
	require.Equal(t, membership.Replica, f.members[first].network.roster.Role())
	require.Equal(t, 3, membership.CountLearners(f.members[0].appliedMembers()))
}

// TestForcedReplica: a replica that --force-new-cluster makes a voter is one in every respect.
// Another replica that still runs does not prevent that.
func TestForcedReplica(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	f := newFleetForReplicas(t, 3)
	forced, other := f.configureReplica(), f.configureReplica()
	f.cfgs[forced].Backup.To = filepath.Join(t.TempDir(), "backup")
	f.start(forced)
	f.start(other)
	f.put(forced, "k", "v")

	f.crash(0)
	f.crash(forced)
	f.cfgs[forced].ForceNewCluster = true
	_, err := f.start(forced).Put(t.Context(), "k", "w")
	require.NoError(t, err)
	require.Eventually(t, func() bool { return f.members[forced].spooler.Spool() != nil }, fleetPatience,
		10*time.Millisecond)
}

// TestLearnerWithASmallQuota: it raises no alarm, and gets its vote only with a larger quota.
func TestLearnerWithASmallQuota(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	f, ctx := newFleet(t, config.EngineMemory, 1), t.Context()
	withSmallQuota := func(c *config.Config) { c.QuotaBackendBytes = 20_000 }
	i := f.addWith(config.EngineMemory, membership.AddLearnerNode, withSmallQuota)
	f.awaitReady(i)
	c, id := f.connect(0), f.members[i].id.Member
	for range 20 {
		_, err := c.Put(ctx, "k", strings.Repeat("v", 5000))
		require.NoError(t, err)
		f.require("k", strings.Repeat("v", 5000))
	}
	require.Empty(t, f.members[0].alarms())

	_, err := c.MemberPromote(ctx, id)
	require.ErrorIs(t, err, rpctypes.ErrMemberLearnerNotReady)
	f.stopClean(i)
	f.cfgs[i].QuotaBackendBytes = 0
	f.start(i)
	require.Eventually(t, func() bool {
		_, err := c.MemberPromote(ctx, id)
		return err == nil
	}, fleetPatience, 10*time.Millisecond)
}

// TestRaisingMaxLearners: a second learner is refused until the last member has the higher limit.
func TestRaisingMaxLearners(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	f, ctx := newFleet(t, config.EngineMemory, 1), t.Context()
	learner := f.addWith(config.EngineMemory, membership.AddLearnerNode, func(*config.Config) {})
	f.awaitReady(learner)
	raise := func(i int) *clientv3.Client {
		f.stopClean(i)
		f.cfgs[i].MaxLearners = 2
		return f.start(i)
	}

	c, urls := raise(0), []string{"http://127.0.0.1:0"}
	_, err := c.MemberAddAsLearner(ctx, urls)
	require.ErrorContains(t, err, "member m1 has --max-learners=1")
	raise(learner)
	_, err = c.MemberAddAsLearner(ctx, urls)
	require.NoError(t, err)
}

// TestReplicaKeepsItsPromisedTTL: the replica's shortest lease is longer than the leader's.
func TestReplicaKeepsItsPromisedTTL(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	f := newFleetForReplicas(t, 2)
	replica := f.configureReplica()
	f.cfgs[replica].ElectionTimeout = 10 * time.Second
	granted, err := f.start(replica).Grant(t.Context(), 3)
	require.NoError(t, err)
	atLeader, err := f.connect(0).TimeToLive(t.Context(), granted.ID)
	require.NoError(t, err)
	require.Equal(t, granted.TTL, atLeader.GrantedTTL)
}
