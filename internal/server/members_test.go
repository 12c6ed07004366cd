package server

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
	"go.uber.org/zap/zaptest/observer"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/state/lease"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/testkit/linked"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
	"github.com/dolmen-io/dolmen/internal/tools/console/backend"
)

// fleet is members of one cluster in this process, on loopback.
type fleet struct {
	t       *testing.T
	cfgs    []*config.Config
	members []*Member
	lines   []*observer.ObservedLogs
}

// fleetPatience is how long a condition may take to come about on a busy machine.
const fleetPatience = 90 * time.Second

// configure makes the configuration of one more member; the caller names the cluster.
func (f *fleet) configure(engineName string) *config.Config {
	f.t.Helper()
	cfg := config.Default()
	cfg.Name, cfg.DataDir, cfg.StorageEngine = fmt.Sprintf("m%d", len(f.cfgs)), f.t.TempDir(), engineName
	cfg.ListenPeerURLs = []url.URL{{Scheme: "http", Host: servertest.Address(f.t)}}
	cfg.AdvertisePeerURLs = cfg.ListenPeerURLs
	cfg.ListenClientURLs = []url.URL{{Scheme: "http", Host: "127.0.0.1:0"}}
	cfg.HeartbeatInterval, cfg.ElectionTimeout = 50*time.Millisecond, 500*time.Millisecond
	cfg.SnapshotCount, cfg.SnapshotCatchUpEntries = 50, 10
	f.cfgs = append(f.cfgs, cfg)
	f.members, f.lines = append(f.members, nil), append(f.lines, nil)
	return cfg
}

// cluster is --initial-cluster with all members.
func (f *fleet) cluster() string {
	var parts []string
	for _, cfg := range f.cfgs {
		parts = append(parts, cfg.Name+"="+cfg.AdvertisePeerURLs[0].String())
	}
	return strings.Join(parts, ",")
}

func newFleet(t *testing.T, engineName string, n int) *fleet {
	t.Helper()
	return newFleetWith(t, engineName, n, func(*config.Config) {})
}

// newEmptyFleet returns a fleet without members. It calls TempDir first, because clean-ups run in
// reverse order: so the members end before their directories are removed. An engine without its
// directory would retry its writes for ever.
func newEmptyFleet(t *testing.T) *fleet {
	t.TempDir()
	f := &fleet{t: t}
	t.Cleanup(f.killAll)
	return f
}

// newFleetWith is newFleet with something changed in each configuration.
func newFleetWith(t *testing.T, engineName string, n int, change func(*config.Config)) *fleet {
	t.Helper()
	f := newEmptyFleet(t)
	for range n {
		change(f.configure(engineName))
	}
	for i := range n {
		f.cfgs[i].InitialCluster = f.cluster()
	}
	for i := range n {
		f.open(i)
	}
	for i := range n {
		f.awaitReady(i)
	}
	return f
}

func (f *fleet) open(i int) {
	f.t.Helper()
	core, lines := observer.New(zapcore.InfoLevel)
	m, err := OpenWithConsole(f.t.Context(), f.cfgs[i], zap.New(core), backend.NewMemberConsole)
	require.NoError(f.t, err)
	f.members[i], f.lines[i] = m, lines
}

func (f *fleet) awaitReady(i int) {
	f.t.Helper()
	timer := time.NewTimer(fleetPatience)
	defer timer.Stop()
	select {
	case <-f.members[i].Ready():
	case <-f.members[i].Done():
		require.FailNow(f.t, "the member has ended", "%v", f.members[i].Err())
	case <-timer.C:
		for member, lines := range f.lines {
			if lines == nil {
				continue
			}
			all := lines.All()
			for _, line := range all[max(0, len(all)-40):] {
				f.t.Log(member, line.Time.Format(time.StampMilli), line.Message, line.ContextMap())
			}
		}
		require.FailNow(f.t, "the member is not ready", "member %d", i)
	}
}

var errKilled = errors.New("killed")

// kill ends a member without notifying other members and without writing anything. Afterwards all
// its files and connections are closed.
func kill(m *Member) {
	m.life.fail(errKilled)
	<-m.Done()
	m.life.lateClose.Wait()
}

// crash kills a member, which can be opened again.
func (f *fleet) crash(i int) {
	f.t.Helper()
	kill(f.members[i])
	f.members[i] = nil
}

// running calls fn for each member that runs.
func (f *fleet) running(fn func(i int, m *Member)) {
	for i, m := range f.members {
		if m != nil {
			fn(i, m)
		}
	}
}

// leader returns the place of the member that leads and is known to all.
func (f *fleet) leader() (at int) {
	f.t.Helper()
	require.Eventually(f.t, func() bool {
		at = -1
		agreed := true
		var lead uint64
		f.running(func(i int, m *Member) {
			st := m.cons.Status()
			if lead == 0 {
				lead = st.Lead
			}
			agreed = agreed && st.Lead == lead && lead != 0
			if st.Lead == st.ID {
				at = i
			}
		})
		return agreed && at >= 0
	}, fleetPatience, 10*time.Millisecond)
	return at
}

// put writes through a member, again as long as the cluster has no leader.
func (f *fleet) put(i int, key, value string) {
	f.t.Helper()
	require.Eventually(f.t, func() bool {
		res, err := f.members[i].requests.proposer.Propose(f.t.Context(), put(key, value))
		return err == nil && res.Err == nil
	}, fleetPatience, 10*time.Millisecond)
}

// require asks that all members have a value, by linearizable reads.
func (f *fleet) require(key, value string) {
	f.t.Helper()
	f.running(func(i int, m *Member) {
		require.Eventually(f.t, func() bool {
			v, err := m.requests.reader.Read(f.t.Context(), true)
			if err == nil {
				v.Release()
			}
			return err == nil
		}, fleetPatience, 10*time.Millisecond)
		require.Equal(f.t, value, string(read(f.t, m, key).Value), "member %d", i)
	})
}

// requireEqual waits until all members have the same data.
func (f *fleet) requireEqual() {
	f.t.Helper()
	require.Eventually(f.t, func() bool {
		sums := map[uint32]bool{}
		revisions := map[int64]bool{}
		f.running(func(_ int, m *Member) {
			v := m.storage.state.AcquireView()
			defer v.Release()
			h, err := v.HashKV(f.t.Context(), 0)
			require.NoError(f.t, err)
			sums[h.Sum], revisions[v.KV.CurrentRevision()] = true, true
		})
		return len(sums) == 1 && len(revisions) == 1
	}, fleetPatience, 10*time.Millisecond)
}

func TestThreeMembers(t *testing.T) {
	t.Parallel()
	for _, engineName := range linked.Engines() {
		t.Run(engineName, func(t *testing.T) {
			f := newFleet(t, engineName, 3)
			for i := range 3 {
				f.put(i, fmt.Sprintf("k%d", i), "v")
				f.require(fmt.Sprintf("k%d", i), "v")
			}
			f.requireEqual()

			// One dies, the others go on, and it comes back.
			at := f.leader()
			f.crash(at)
			f.put((at+1)%3, "without", "one")
			f.require("without", "one")
			f.open(at)
			f.awaitReady(at)
			f.put(at, "with", "all")
			f.require("with", "all")
			f.requireEqual()
		})
	}
}

func TestLeasesOnFollowers(t *testing.T) {
	f := newFleet(t, config.EngineMemory, 3)
	at := f.leader()
	follower := f.members[(at+1)%3]
	grant(t, follower, 7, 60)
	for _, m := range f.members {
		ttl, err := renew(t.Context(), m, 7)
		require.NoError(t, err)
		require.Equal(t, int64(60), ttl)
		got, err := m.lessor.TimeToLive(t.Context(), 7, true)
		require.NoError(t, err)
		require.Equal(t, int64(60), got.Granted)
		require.Equal(t, []string{"k"}, got.Keys)
		require.InDelta(t, 60, got.Remaining.Seconds(), 20)

		ttl, err = renew(t.Context(), m, 8)
		require.NoError(t, err)
		require.Zero(t, ttl)
		_, err = m.lessor.TimeToLive(t.Context(), 8, true)
		require.Error(t, err)
	}
}

// TestLeaderAloneRenewsNothing: without a quorum a leader does not know whether it still is one.
func TestLeaderAloneRenewsNothing(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	f := newFleet(t, config.EngineMemory, 3)
	at := f.leader()
	grant(t, f.members[at], 7, 60)
	f.crash((at + 1) % 3)
	f.crash((at + 2) % 3)
	_, err := renew(t.Context(), f.members[at], 7)
	require.Error(t, err)
}

// add adds a member to the cluster and starts it.
func (f *fleet) add(engineName string, kind membership.ChangeKind) (i int) {
	f.t.Helper()
	return f.addWith(engineName, kind, func(*config.Config) {})
}

// addWith is add with something changed in the configuration.
func (f *fleet) addWith(engineName string, kind membership.ChangeKind, change func(*config.Config)) (i int) {
	f.t.Helper()
	cfg := f.configure(engineName)
	change(cfg)
	i = len(f.cfgs) - 1
	cfg.InitialClusterState, cfg.InitialCluster = config.ClusterExisting, f.cluster()
	now := time.Now()
	m := membership.NewMember("", []string{cfg.AdvertisePeerURLs[0].String()}, cfg.InitialClusterToken,
		kind == membership.AddLearnerNode, &now)
	require.Eventually(f.t, func() bool { return f.members[0].clusterVersion() != "" }, fleetPatience, time.Millisecond,
		"nobody joins before")
	_, err := f.members[0].serving.operator.Reconfigure(f.t.Context(),
		membership.Change{Kind: kind, ID: m.ID, Member: m})
	require.NoError(f.t, err)
	f.open(i)
	return i
}

func TestAddAndRemoveMembers(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	f := newFleet(t, config.EngineMemory, 3)
	f.put(0, "before", "v")
	at := f.add(config.EngineMemory, membership.AddNode)
	f.awaitReady(at)
	f.require("before", "v")
	f.put(at, "after", "v")
	f.require("after", "v")
	f.requireEqual()

	// A removed member stops by itself.
	gone := f.members[at]
	_, err := f.members[0].serving.operator.Reconfigure(t.Context(),
		membership.Change{Kind: membership.RemoveNode, ID: gone.id.Member})
	require.NoError(t, err)
	<-gone.Done()
	require.NoError(t, gone.Err())
	require.Equal(t, 1, f.lines[at].FilterMessage("the member has been permanently removed from the cluster").Len())
	f.members[at] = nil
	f.put(1, "without", "v")
	f.require("without", "v")

	// And is refused when it comes back.
	f.open(at)
	<-f.members[at].Done()
	require.NoError(t, f.members[at].Err())
	f.members[at] = nil
}

func TestJoinRefused(t *testing.T) {
	f := newFleet(t, config.EngineMemory, 1)
	cfg := f.configure(config.EngineMemory)
	fails := func(want string) {
		t.Helper()
		_, err := Open(t.Context(), cfg, zap.NewNop())
		require.ErrorContains(t, err, want)
	}
	cfg.InitialClusterState, cfg.InitialCluster = config.ClusterExisting, f.cluster()
	fails("says that the cluster has 1 members, --initial-cluster has 2")
	now := time.Now()
	m := membership.NewMember("", []string{"http://127.0.0.1:1"}, "x", true, &now)
	_, err := f.members[0].serving.operator.Reconfigure(t.Context(),
		membership.Change{Kind: membership.AddLearnerNode, ID: m.ID, Member: m})
	require.NoError(t, err)
	fails("unmatched member while checking PeerURLs")
	cfg.InitialCluster = cfg.Name + "=" + cfg.AdvertisePeerURLs[0].String() + ",other=http://" + servertest.Address(t)
	fails("cannot fetch cluster info from peer urls: could not retrieve cluster information from the given URLs")
	cfg.Name = "nobody"
	fails(`couldn't find local name "nobody"`)
}

// TestLearner is promoted through a member that does not lead.
func TestLearner(t *testing.T) {
	f := newFleet(t, config.EngineMemory, 3)
	at := f.add(config.EngineMemory, membership.AddLearnerNode)
	f.awaitReady(at)
	require.True(t, f.members[at].requests.role.IsLearner())
	f.put(0, "k", "v")
	leader := f.leader()
	via := f.members[(leader+1)%3].serving.operator
	require.Eventually(t, func() bool {
		members, err := via.PromoteByLeader(t.Context(), f.members[at].id.Member, auth.ForwardedCaller{})
		return err == nil && len(members) == 4
	}, fleetPatience, 100*time.Millisecond)
	require.Eventually(t, func() bool { return !f.members[at].requests.role.IsLearner() }, fleetPatience,
		10*time.Millisecond)
	require.Eventually(t, func() bool { // while it is a little behind, that is said first, as etcd does
		_, err := via.PromoteByLeader(t.Context(), f.members[at].id.Member, auth.ForwardedCaller{})
		return errors.Is(err, rpctypes.ErrGRPCMemberNotLearner)
	}, fleetPatience, 10*time.Millisecond)
	_, err := via.PromoteByLeader(t.Context(), 1, auth.ForwardedCaller{})
	require.ErrorIs(t, err, membership.ErrNotFound)
}

// TestLeaderRemovesItself: a leader that is asked to remove itself responds before it stops.
func TestLeaderRemovesItself(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	for _, n := range []int{2, 2, 2, 3, 3} {
		f := newFleet(t, config.EngineMemory, n)
		f.put(0, "k", "v")
		m := f.members[f.leader()]
		members, err := m.serving.operator.Reconfigure(t.Context(),
			membership.Change{Kind: membership.RemoveNode, ID: m.id.Member})
		require.NoError(t, err, "%d members", n)
		require.Len(t, members, n-1)
	}
}

// TestSnapshotForALaggingMember: a member that was away past the end of the log gets the whole
// state, and keeps it over a restart.
func TestSnapshotForALaggingMember(t *testing.T) {
	slowtest.Skip(t)
	for _, engineName := range linked.Engines() {
		t.Run(engineName, func(t *testing.T) {
			f := newFleet(t, engineName, 3)
			at := (f.leader() + 1) % 3
			f.put(at, "before", "v")
			grant(t, f.members[(at+1)%3], 7, 600)
			f.requireEqual()
			f.crash(at)
			other := (at + 1) % 3
			for i := range 400 {
				f.put(other, fmt.Sprintf("k%d", i%50), fmt.Sprint(i))
			}
			require.Eventually(t, func() bool {
				return f.lines[f.leader()].FilterMessage("saved snapshot to disk").Len() > 0
			},
				fleetPatience, 10*time.Millisecond)
			f.open(at)
			f.awaitReady(at)
			f.require("k49", "399")
			f.requireEqual()
			require.Equal(t, 1, f.lines[at].FilterMessage("applied snapshot").Len())
			require.Equal(t, []string{"k"}, f.members[at].storage.state.Leases().AttachedKeys(7))

			f.put(at, "after", "v")
			f.crash(at)
			f.open(at)
			f.awaitReady(at)
			f.require("after", "v")
			f.requireEqual()
			require.Zero(t, f.lines[at].FilterMessage("applied snapshot").Len())
		})
	}
}

// TestNoConnectionOutlivesAMember: neither those by which it asked others before it joined, nor
// later ones.
func TestNoConnectionOutlivesAMember(t *testing.T) {
	open := map[net.Conn]bool{}
	var mu sync.Mutex
	other := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		_, _ = w.Write([]byte(`{"etcdserver":"3.7.0"}`))
	}))
	other.Config.ConnState = func(c net.Conn, s http.ConnState) {
		mu.Lock()
		defer mu.Unlock()
		switch s {
		case http.StateNew:
			open[c] = true
		case http.StateClosed:
			delete(open, c)
		}
	}
	other.Start()
	defer other.Close()
	count := func() int {
		mu.Lock()
		defer mu.Unlock()
		return len(open)
	}
	f := &fleet{t: t}
	cfg := f.configure(config.EngineMemory)
	cfg.InitialCluster = f.cluster() + ",other=" + other.URL
	m, err := Open(t.Context(), cfg, zap.NewNop())
	require.NoError(t, err)
	version, err := m.network.ServerVersion(t.Context(), membership.Member{PeerURLs: []string{other.URL}})
	require.NoError(t, err)
	require.Equal(t, "3.7.0", version)
	require.NotZero(t, count())
	kill(m)
	require.Eventually(t, func() bool { return count() == 0 }, testPatience, 10*time.Millisecond)
}

// TestFiveMembers lose two and write on, lose a third and answer serializable reads only, and are
// well when one returns.
func TestFiveMembers(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	f := newFleet(t, config.EngineMemory, 5)
	f.put(0, "k", "five")
	f.require("k", "five")
	f.crash(f.leader())
	var left []int
	f.running(func(i int, _ *Member) { left = append(left, i) })
	f.crash(left[0])
	left = left[1:]
	f.put(left[0], "k", "three")
	f.require("k", "three")

	gone := left[0]
	f.crash(gone)
	left = left[1:]
	f.running(func(_ int, m *Member) {
		require.Eventually(t, func() bool { return m.cons.Status().Lead == 0 }, fleetPatience, 10*time.Millisecond)
		ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		defer cancel()
		_, err := m.requests.proposer.Propose(ctx, put("k", "lost"))
		require.Equal(t, context.DeadlineExceeded, err)
		v, err := m.requests.reader.Read(t.Context(), false)
		require.NoError(t, err)
		v.Release()
	})
	f.open(gone)
	f.awaitReady(gone)
	f.put(left[0], "k", "again")
	f.require("k", "again")
	f.requireEqual()
}

// TestLeaseOutlivesItsLeader: the next leader knows it and ends it not before its time, and a
// leader that was deposed revokes nothing.
func TestLeaseOutlivesItsLeader(t *testing.T) {
	slowtest.Skip(t)
	f := newFleet(t, config.EngineMemory, 3)
	old := f.leader()
	begun := time.Now()
	grant(t, f.members[old], 7, 3)
	f.requireEqual()
	target := (old + 1) % 3
	require.Eventually(t, func() bool { return f.members[old].lessor.IsPrimary() }, fleetPatience, time.Millisecond)
	require.NoError(t, f.members[old].serving.operator.MoveLeader(t.Context(), f.members[target].id.Member))
	require.Eventually(t, func() bool {
		return !f.members[old].lessor.IsPrimary() && f.members[target].lessor.IsPrimary()
	}, fleetPatience, time.Millisecond)
	require.Eventually(t, func() bool {
		_, known := f.members[old].storage.state.Leases().Get(7)
		return !known
	}, fleetPatience, 5*time.Millisecond)
	require.GreaterOrEqual(t, time.Since(begun), 3*time.Second)
	require.Empty(t, f.members[old].lessor.Expiry.ExpiredLeases(time.Now().Add(time.Hour), 10))
}

// TestCutOffLeaderDeniesNoLease: another leader may have granted the lease.
func TestCutOffLeaderDeniesNoLease(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	f := newFleet(t, config.EngineMemory, 3)
	at := f.leader()
	grant(t, f.members[at], 7, 60)
	f.crash((at + 1) % 3)
	f.crash((at + 2) % 3)
	_, err := f.members[at].lessor.TimeToLive(t.Context(), 8, false)
	require.Error(t, err)
	require.NotErrorIs(t, err, lease.ErrNotFound)
}
