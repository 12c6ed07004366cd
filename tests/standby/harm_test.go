//go:build outages

package standby

import (
	"context"
	"fmt"
	"maps"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/tests/harness"
	"github.com/dolmen-io/dolmen/tests/harness/proc"
)

// Metrics of etcd.
const (
	cpuMetric             = "process_cpu_seconds_total"
	closedSnapshotsMetric = "etcd_disk_backend_snapshot_duration_seconds_count"
	watchesMetric         = "etcd_debugging_mvcc_watcher_total"
)

// etcdScenario is something that happens to a standby while its etcd has a steady load.
type etcdScenario struct {
	name     string
	flags    []string // of etcd
	compacts bool
	run      func(*etcdTrial)
}

var vanishing = etcdScenario{
	name: "vanishes", flags: []string{"--quota-backend-bytes=100000000"}, compacts: true, run: vanishInCopy,
}

var etcdScenarios = []etcdScenario{
	{name: "follows", compacts: true, run: merelyFollow},
	vanishing,
	{name: "deletion", run: deleteManyKeys},
	{name: "absence-5KB", run: func(e *etcdTrial) { missPuts(e, 19_000, 5000) }},
	{name: "absence-50KB", run: func(e *etcdTrial) { missPuts(e, 4000, 50_000) }},
	{name: "slow-link", run: fallBehind},
}

// etcdTrial has the etcd that a standby follows, as its first load. Further loads are twins.
type etcdTrial struct {
	*world
	loads []*etcdLoad
	// ease stops the load of a test, whose machine may be too busy for a copy under load. It does
	// nothing in a benchmark.
	ease func()
	// deletionCPU is the CPU time in seconds that etcd spent on the deletion in deleteManyKeys.
	deletionCPU float64
}

func newEtcdTrial(t testing.TB, etcd func() (string, error), flags ...string) *etcdTrial {
	return newEtcdTrialIn(newEtcdWorld(t, etcd, flags...))
}

func newEtcdTrialIn(w *world) *etcdTrial {
	return &etcdTrial{world: w, loads: []*etcdLoad{newEtcdLoad(w)}}
}

// newPlainEtcdTrial is newEtcdTrial without TLS.
func newPlainEtcdTrial(t testing.TB, etcd func() (string, error), flags ...string) *etcdTrial {
	w := newWorld(t)
	w.a.found(program(t, etcd), 1, flags...)
	return newEtcdTrialIn(w)
}

func (e *etcdTrial) source() *etcdLoad { return e.loads[0] }

// each does the same to all loads at once.
func (e *etcdTrial) each(do func(*etcdLoad) error) {
	e.t.Helper()
	var doing errgroup.Group
	for _, l := range e.loads {
		doing.Go(func() error { return do(l) })
	}
	require.NoError(e.t, doing.Wait())
}

func (e *etcdTrial) write(prefix string, revisions, keysEach, size int) {
	e.t.Helper()
	e.each(func(l *etcdLoad) error { return l.write(prefix, revisions, keysEach, size) })
}

// run runs a scenario under a load that lasts at least some time. The standby must catch up, and
// etcd must refuse no put.
func (e *etcdTrial) run(s etcdScenario, least time.Duration) {
	e.write("/steady/", steadyKeys, 1, steadyBytes)
	began := time.Now()
	var stops []func()
	for _, l := range e.loads {
		stops = append(stops, l.start(s.compacts))
	}
	stop := sync.OnceFunc(func() {
		for _, stop := range stops {
			stop()
		}
	})
	e.ease = stop
	if _, isBenchmark := e.t.(*testing.B); isBenchmark {
		e.ease = func() {}
	}

	s.run(e)
	e.b.awaitFollowing()
	deadline.Sleep(e.t.Context(), least-time.Since(began))
	stop()
	require.Empty(e.t, e.source().refusals)
	e.b.awaitEqual()
}

func merelyFollow(e *etcdTrial) {
	e.b.foundStandby(1)
	e.b.awaitFollowing()

	// A watch ends by its deadline, so others must take its place without a gap.
	deadline.Sleep(e.t.Context(), 25*time.Second)
	require.Equal(e.t, 1, e.b.countLogged("following the source"))
	require.Equal(e.t, 1, e.b.countLogged(copyLine))
}

// vanishInCopy cuts the standby's power during its download.
func vanishInCopy(e *etcdTrial) {
	e.b.add(dolmenProgram(e.t), 1, e.b.standbyFlags()...)
	e.link.Throttle(4 << 20)
	e.b.launch()
	e.b.awaitCopyStep("fetched")
	e.link.Cut()
	closed := e.source().mustMetric(closedSnapshotsMetric)
	e.b.kill()

	e.source().awaitMetric(closedSnapshotsMetric, closed+1)
	e.source().awaitMetric(watchesMetric, 0)
	e.ease()
	e.link.Heal()
	e.b.start()
}

func deleteManyKeys(e *etcdTrial) {
	e.write("/many/of/these/keys/", 600, 100, 10)
	e.b.foundStandby(1)
	e.b.members[0].awaitLog("following the source") // the deletion must arrive by the watch
	e.b.awaitFollowing()

	copies, cpu := e.b.countLogged(copyLine), e.source().mustMetric(cpuMetric)
	e.each(func(l *etcdLoad) error {
		_, err := l.client.Delete(e.t.Context(), "/many/", clientv3.WithPrefix())
		return err
	})
	e.b.awaitFollowing()
	e.deletionCPU = e.source().mustMetric(cpuMetric) - cpu
	require.Equal(e.t, copies, e.b.countLogged(copyLine))
}

// missPuts stops the standby while etcd gets more than its watch should read.
func missPuts(e *etcdTrial, puts, size int) {
	e.b.foundStandby(1)
	e.b.awaitFollowing()
	e.b.kill()
	e.write("/missed/", puts, 1, size)

	copies := e.b.countLogged(copyLine)
	e.ease()
	e.b.start()
	e.b.awaitFollowing()
	require.Greater(e.t, e.b.countLogged(copyLine), copies)
}

// fallBehind makes the link slower than etcd's writes, until the standby gives up its watch.
func fallBehind(e *etcdTrial) {
	e.b.foundStandby(1)
	e.b.members[0].awaitLog("following the source") // the watch is open only then
	e.b.awaitFollowing()
	e.link.Throttle(256 << 10)
	e.b.members[0].awaitLog("which would burden etcd")
	deadline.Sleep(e.t.Context(), 15*time.Second) // for what it tries next
	e.ease()
	e.link.Heal()
}

var currentEtcds = map[string]func() (string, error){"3.6": harness.Etcd36Path, "3.7": harness.EtcdPath}

func forEachEtcd(t *testing.T, etcds map[string]func() (string, error), run func(*testing.T, func() (string, error))) {
	for version, etcd := range etcds {
		t.Run(version, func(t *testing.T) {
			t.Parallel()
			run(t, etcd)
		})
	}
}

// A standby does not harm etcd. BenchmarkEtcdSource has the limits on latency, CPU time and heap.
func TestEtcdIsSpared(t *testing.T) {
	t.Parallel()
	for _, s := range etcdScenarios { // one after the other, because each needs a core
		t.Run(s.name, func(t *testing.T) {
			forEachEtcd(t, currentEtcds, func(t *testing.T, etcd func() (string, error)) {
				newEtcdTrial(t, etcd, s.flags...).run(s, 0)
			})
		})
	}
}

// Without TLS, the download uses gRPC, whose deadline etcd enforces there.
func TestVanishWithoutTLS(t *testing.T) {
	t.Parallel()
	forEachEtcd(t, currentEtcds, func(t *testing.T, etcd func() (string, error)) {
		newPlainEtcdTrial(t, etcd, vanishing.flags...).run(vanishing, 0)
	})
}

// With TLS and without its gateway, etcd ignores the deadline. The snapshot of a frozen standby
// ends all the same, and etcd can be defragmented.
func TestFrozenInCopyWithoutGateway(t *testing.T) {
	t.Parallel()
	forEachEtcd(t, currentEtcds, func(t *testing.T, etcd func() (string, error)) {
		e := newEtcdTrial(t, etcd, "--enable-grpc-gateway=false")
		e.write("/steady/", 2*steadyKeys, 1, steadyBytes)
		closed := e.source().mustMetric(closedSnapshotsMetric)
		e.b.add(dolmenProgram(t), 1, e.b.standbyFlags()...)
		e.link.Throttle(4 << 20)
		e.b.launch()
		e.b.awaitCopyStep("fetched")
		standby := e.b.members[0]
		require.NoError(t, standby.Process().Signal(syscall.SIGSTOP))
		require.Equal(t, closed, e.source().mustMetric(closedSnapshotsMetric))

		ctx, cancel := context.WithTimeout(t.Context(), 4*time.Minute)
		defer cancel()
		_, err := e.source().client.Defragment(ctx, e.a.members[0].url())
		require.NoError(t, err)

		require.ErrorContains(t, standby.Wait(), "signal: killed")
		e.link.Heal()
		e.b.start()
		e.b.awaitEqual()
		e.b.awaitPages("names the gateway", func(p *protocol.SitePage) bool {
			return p.Standby != nil && p.Standby.GatewayError != ""
		})
	})
}

// A drill ends with a new copy, so its beginning and its end warn if etcd cannot afford one.
func TestDrillWithoutHeadroom(t *testing.T) {
	t.Parallel()
	const noGateway, warning = "--enable-grpc-gateway=false", "which would not begin now"
	e := newEtcdTrial(t, harness.EtcdPath, noGateway)
	e.a.put("/data", "v")
	e.b.foundStandby(1)
	e.b.awaitEqual()

	e.a.kill()
	e.a.members[0].flags = []string{noGateway, "--quota-backend-bytes=10000000"}
	e.a.start()
	require.Contains(t, e.b.dolmen("cluster", "take-over", "--drill", "--yes"), warning)
	require.Contains(t, e.b.dolmen("cluster", "follow", "--yes"), warning)
}

// Many small revisions need no copy, and the watch of a frozen standby ends.
func TestSmallBacklog(t *testing.T) {
	t.Parallel()
	forEachEtcd(t, currentEtcds, func(t *testing.T, etcd func() (string, error)) {
		e := newEtcdTrial(t, etcd)
		e.b.foundStandby(1)
		e.b.awaitFollowing()
		e.source().awaitMetric(watchesMetric, 1)

		standby := e.b.members[0].Process()
		require.NoError(t, standby.Signal(syscall.SIGSTOP))
		e.source().awaitMetric(watchesMetric, 0)
		e.write("/small/", 21_000, 1, 10)
		require.NoError(t, standby.Signal(syscall.SIGCONT))
		e.b.awaitEqual()
		require.Equal(t, 1, e.b.countLogged(copyLine))
	})
}

// awaitNeededQuota returns the flag that the standby asks etcd for.
func (c *cluster) awaitNeededQuota() (flag string) {
	c.w.t.Helper()
	c.awaitPages("names a quota", func(p *protocol.SitePage) bool {
		if p.Standby != nil {
			flag = regexp.MustCompile(`--quota-backend-bytes=\d+`).FindString(p.Standby.Error)
		}
		return flag != ""
	})
	return flag
}

// A copy over a slow link waits for the quota that it names, and succeeds with it. Only the metrics
// of etcd 3.5 tell its quota.
func TestCopyNeedsHeadroom(t *testing.T) {
	t.Parallel()
	etcds := maps.Clone(currentEtcds)
	etcds["3.5"] = harness.Etcd35Path
	forEachEtcd(t, etcds, func(t *testing.T, etcd func() (string, error)) {
		e := newEtcdTrial(t, etcd, "--quota-backend-bytes=85000000")
		e.write("/steady/", steadyKeys, 1, steadyBytes)
		stop := e.source().start(true)
		e.link.Throttle(2 << 20)
		e.b.add(dolmenProgram(t), 1, e.b.standbyFlags()...)
		e.b.launch()
		flag := e.b.awaitNeededQuota()

		snapshots := e.source().mustMetric(closedSnapshotsMetric)
		deadline.Sleep(t.Context(), 15*time.Second)
		require.Equal(t, snapshots, e.source().mustMetric(closedSnapshotsMetric), "it does not try again")
		stop()
		require.Empty(t, e.source().refusals)

		e.a.kill()
		e.a.members[0].flags = []string{flag}
		e.a.start()
		e.b.start()
		e.b.awaitEqual()
	})
}

// If etcd cannot afford the snapshot for changed users, keys still arrive. A switch gets the users,
// because the fence stops etcd's growth.
func TestUsersWithoutHeadroom(t *testing.T) {
	t.Parallel()
	forEachEtcd(t, currentEtcds, func(t *testing.T, etcd func() (string, error)) {
		e := newEtcdTrial(t, etcd)
		ctx, client := t.Context(), e.source().client
		must := func(_ any, err error) { require.NoError(t, err) }
		for name, password := range map[string]string{"root": rootPassword, "alice": "first"} {
			must(client.UserAdd(ctx, name, password))
			must(client.UserGrantRole(ctx, name, "root"))
		}
		must(client.AuthEnable(ctx))
		e.loads[0] = newEtcdLoad(e.world)
		e.write("/data/", 200, 1, 50_000)
		e.b.foundStandby(1)
		e.b.awaitEqual()
		require.Zero(t, e.b.countLogged("gateway is unusable"))

		// A download at 1 MB a second needs more than the 300 kB that are left.
		must(e.source().client.Defragment(ctx, e.a.members[0].url()))
		size := e.source().mustMetric("etcd_mvcc_db_total_size_in_bytes")
		e.a.kill()
		e.a.members[0].flags = []string{fmt.Sprintf("--quota-backend-bytes=%.0f", size+300_000)}
		e.a.start()
		e.link.Throttle(1 << 20)
		e.a.changePasswordOfAlice("second")
		e.b.awaitNeededQuota()
		e.a.put("/data/late", "v")
		e.b.awaitEqual()

		e.link.Heal()
		e.b.dolmen("cluster", "take-over", "--yes")
		require.NoError(t, e.b.readAsAlice("second", "/data/late"))
	})
}

// The deletion of many keys does not jam a mirror either. BenchmarkMirror limits its CPU time.
func TestMirrorSparesEtcd(t *testing.T) {
	t.Parallel()
	forEachEtcd(t, currentEtcds, func(t *testing.T, etcd func() (string, error)) {
		mirrorDeletion(t, etcd)
	})
}

// mirrorDeletion deletes many keys in a mirrored etcd, and returns the CPU seconds that etcd spent.
func mirrorDeletion(t testing.TB, etcd func() (string, error)) float64 {
	e := newPlainEtcdTrial(t, etcd)
	w, source := e.world, e.source()
	require.NoError(t, source.write("/many/of/these/keys/", 600, 100, 10))

	file := filepath.Join(t.TempDir(), "start.db")
	w.a.dolmen("ctl", "snapshot", "save", file)
	w.b.add(dolmenProgram(t), 1)
	w.shell(w.outside, "%s snapshot restore --keep-revisions %s %s", dolmenProgram(t), file,
		strings.Join(w.b.members[0].identityFlags(), " "))
	w.b.start()

	cmd := w.outside.Command(context.Background(), dolmenProgram(t), "mirror",
		"--from="+w.a.members[0].url(), "--to="+w.b.members[0].url())
	cmd.Env = proc.PlainEnvironment()
	defer harness.StartProcess(t, cmd).Kill()
	source.awaitMetric(watchesMetric, 1)

	cpu := source.mustMetric(cpuMetric)
	w.a.commit(clientv3.OpDelete("/many/", clientv3.WithPrefix()))
	w.b.awaitKeyGone("/many/of/these/keys/1")
	return source.mustMetric(cpuMetric) - cpu
}
