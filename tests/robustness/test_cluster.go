package robustness

import (
	"context"
	"crypto/tls"
	"fmt"
	"math"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/tests/harness"
	"github.com/dolmen-io/dolmen/tests/harness/proc/loopdisk"
)

// clusterOptions are the options of a testCluster.
type clusterOptions struct {
	kind     harness.Kind
	kinds    []harness.Kind // of the first members, if they are of another kind
	members  int            // voters
	replicas int            // read replicas, which get the numbers after the voters
	seed     uint64
	args     []string // further flags of the members
	diskSize int64    // size of a file system for each member; 0 = the members use the disk of the test
	users    bool     // authentication is on
	peerTLS  bool     // the members talk TLS to each other

	loopDisks []*loopdisk.Disk // for the data of the first members
}

// testCluster is a cluster of processes behind proxies and on disks that can be slow, with its
// load. Only the test's goroutine may call its methods.
type testCluster struct {
	*load
	tb           testing.TB
	options      clusterOptions
	cluster      *harness.Cluster
	user         string // the user name of the clients; "" = they do not log in
	network      *network
	proxies      []*proxy
	disks        *disks
	certificates *peerCertificates // nil without peerTLS
	stopped      map[int]bool      // members that do not run
	removed      map[int]bool      // members that were removed

	etcds []*clientv3.Client // one for each member
	all   *clientv3.Client   // of all first members

	stopLag func() // ends the transactions of lagAppliers; nil while there are none
	ballast int    // the number of keys that putBallast has put
}

// flags of every member: few entries between snapshots, so that a member that was down needs a
// snapshot.
var flags = []string{"--snapshot-count=400", "--snapshot-catchup-entries=100"}

// newTestCluster starts the cluster.
func newTestCluster(tb testing.TB, options clusterOptions) *testCluster {
	tb.Helper()
	w := &testCluster{tb: tb, options: options, network: newNetwork(), stopped: map[int]bool{}, removed: map[int]bool{}}
	tb.Cleanup(w.close)
	w.disks = newDisks(tb)
	if options.diskSize > 0 {
		_ = tb.TempDir() // it is removed after what is mounted in it is gone
		tb.Cleanup(w.unmount)
	}
	args := slices.Concat(flags, options.args)
	if options.replicas > 0 {
		args = append(args, fmt.Sprint("--max-learners=", options.replicas+1))
	}
	if options.peerTLS {
		w.certificates = newPeerCertificates(tb)
		args = append(args, w.certificates.args()...)
	}
	var dataDirs []string
	for _, disk := range options.loopDisks {
		dataDirs = append(dataDirs, filepath.Join(disk.Dir, "data"))
	}
	w.cluster = harness.StartCluster(tb, options.kind, options.members, harness.ClusterOptions{
		Options:   harness.Options{Args: args},
		Kinds:     options.kinds,
		DataDirs:  dataDirs,
		PeerTLS:   options.peerTLS,
		Advertise: w.startProxy,
		Launcher:  func(i int) []string { return w.disks.launchCommand(i, options.diskSize) },
	})
	for range options.replicas {
		w.cluster.Restart(w.cluster.PrepareReplica())
	}
	if options.users {
		w.enableAuth()
	}
	for i := range w.cluster.Members {
		w.connectMember(i)
	}
	all, err := connect(w.user, w.cluster.Endpoints()...)
	if err != nil {
		tb.Fatal(err)
	}
	w.all = all
	w.load = newLoad(options.seed)
	return w
}

func (t *testCluster) unmount() {
	if t.cluster == nil {
		return
	}
	var dirs []string
	for _, m := range t.cluster.Members {
		dirs = append(dirs, m.DataDir)
	}
	if err := unmountAll(dirs); err != nil {
		t.tb.Error(err)
	}
}

// startProxy puts a proxy before a member.
func (t *testCluster) startProxy(i int, listens string) string {
	var secure *tls.Config
	if t.certificates != nil {
		secure = t.certificates.proxyConfig()
	}
	p, err := newProxy(t.network, memberName(i), listens, secure)
	if err != nil {
		t.tb.Fatal(err)
	}
	t.proxies = append(t.proxies, p)
	return p.address()
}

// memberName returns the name that the harness gives to member i.
func memberName(i int) string { return fmt.Sprintf("m%d", i) }

// enableAuth adds the user root and turns authentication on, so that only root has access.
func (t *testCluster) enableAuth() {
	t.tb.Helper()
	etcd, err := connect("", t.cluster.Endpoints()...)
	if err != nil {
		t.tb.Fatal(err)
	}
	defer etcd.Close()
	t.user = "root"
	ctx, cancel := context.WithTimeout(context.Background(), conditionTimeout)
	defer cancel()
	_, err = etcd.RoleAdd(ctx, "root")
	if err == nil {
		_, err = etcd.UserAdd(ctx, t.user, t.user)
	}
	if err == nil {
		_, err = etcd.UserGrantRole(ctx, t.user, "root")
	}
	if err == nil {
		_, err = etcd.AuthEnable(ctx)
	}
	if err != nil {
		t.tb.Fatalf("turn authentication on: %v", err)
	}
}

// endpoints returns the endpoints of the members that were not removed.
func (t *testCluster) endpoints() []string {
	var all []string
	for _, i := range t.otherMembers(nil) {
		all = append(all, t.cluster.Members[i].Endpoint())
	}
	return all
}

// connectMember connects to member i, which must run, and tells the network its ID.
func (t *testCluster) connectMember(i int) {
	t.tb.Helper()
	var etcd *clientv3.Client
	t.eventually("a login at "+memberName(i), func(context.Context) (err error) {
		etcd, err = connect(t.user, t.cluster.Members[i].Endpoint())
		return err
	})
	t.etcds = append(t.etcds, etcd)
	t.eventually("status of "+memberName(i), func(ctx context.Context) error {
		status, err := etcd.Status(ctx, t.cluster.Members[i].Endpoint())
		if err == nil {
			t.network.nameMember(status.Header.MemberId, memberName(i))
		}
		return err
	})
}

// startLoad starts the load: clients with one endpoint, clients with all endpoints, holders of
// leases, and watchers. Each read replica also gets a holder and a watcher of data of its own.
func (t *testCluster) startLoad() {
	for i, etcd := range t.etcds {
		t.addClient(t.loading, etcd)
		t.addClient(t.loading, t.all)
		t.watchMember(i)
	}
	t.addWatcher(t.watching, newWatcher("the watcher of all", "", t.all, t.journal, t.eventLog))
	t.addWatcher(t.watching, newWatcher("the watcher of data", "data/", t.all, t.journal, t.eventLog))
	t.addWatcher(t.watching, newWatcher("the watcher of leases", leasePrefix, t.all, t.journal, t.eventLog))
	for range 3 {
		t.addHolder(t.loading, t.all)
	}
	for n := range t.options.replicas {
		i := t.options.members + n
		t.addHolder(t.loading, t.etcds[i])
		t.addWatcher(t.watching,
			newWatcher("the watcher of data at "+memberName(i), "data/", t.etcds[i], t.journal, t.eventLog))
	}
}

// watchMember adds a watcher of all keys through member i.
func (t *testCluster) watchMember(i int) {
	watcher := newWatcher("the watcher of "+memberName(i), "", t.etcds[i], t.journal, t.eventLog)
	watcher.active = func() bool { return !t.removed[i] }
	t.addWatcher(t.watching, watcher)
}

// watchedRevision returns the newest revision that every watcher has received, and the name of the
// slowest watcher.
func (t *testCluster) watchedRevision() (revision int64, slowest string) {
	revision = math.MaxInt64
	for _, watcher := range t.watchers {
		if known := watcher.next.Load() - 1; known < revision {
			revision, slowest = known, watcher.name
		}
	}
	return revision, slowest
}

// close ends the load and closes the clients and proxies. The members have ended before.
func (t *testCluster) close() {
	if t.load != nil {
		t.endLoad()
		t.endLag()
		t.stop()
	}
	for _, etcd := range append(t.etcds, t.all) {
		if etcd != nil {
			etcd.Close()
		}
	}
	for _, p := range t.proxies {
		p.close()
	}
}

// Every wait of a run has a timeout: requestTimeout for a request, and conditionTimeout for a
// condition that must become true. conditionTimeout is far above what a slow machine needs.
const (
	requestTimeout   = 5 * time.Second
	conditionTimeout = 3 * time.Minute
)

// eventually repeats f until it returns nil, and fails the test with its last error when that takes
// too long.
func (t *testCluster) eventually(what string, f func(context.Context) error) {
	t.tb.Helper()
	began := time.Now()
	var last error
	for {
		ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
		err := f(ctx)
		cancel()
		took := time.Since(began)
		if err == nil {
			if took > requestTimeout {
				t.tb.Logf("%s: took %v; before that: %v", what, took.Round(time.Millisecond), last)
			}
			return
		}
		if took > conditionTimeout {
			t.tb.Fatalf("%s: not within %v: %v", what, conditionTimeout, err)
		}
		last = err
		sleepContext(context.Background(), 20*time.Millisecond)
	}
}

// logProgress regularly logs a line about the state of the run, until the returned function is
// called.
func (t *testCluster) logProgress() (end func()) {
	const every = 15 * time.Second
	ctx, cancel := context.WithCancel(context.Background())
	var reporting sync.WaitGroup
	reporting.Go(func() {
		for {
			sleepContext(ctx, every)
			if ctx.Err() != nil {
				return
			}
			all, acknowledged := t.journal.counts()
			known, slowest := t.watchedRevision()
			t.tb.Logf("%4.0f s: %d operations, %d acknowledged writes, revision %d, all watchers have %d, %s no more",
				t.journal.now().Seconds(), all,
				acknowledged, t.journal.newest.Load(), known, slowest)
		}
	})
	return func() {
		cancel()
		reporting.Wait()
	}
}
