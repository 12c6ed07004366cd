package server

import (
	"context"
	"net"
	"net/url"
	"runtime"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	dto "github.com/prometheus/client_model/go"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
	"go.uber.org/zap/zaptest/observer"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/base/machine"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	seeding "github.com/dolmen-io/dolmen/internal/datadir/seed"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
)

// openOn opens a member on a disk, in a fake network.
func openOn(t testing.TB, cfg *config.Config, lg *zap.Logger, d disk) (*Member, error) {
	return openAmong(t, cfg, lg, d, &fakePeers{})
}

// openAmong opens a member on a disk, in the fake network of others. The member knows the time from
// the start, because in a bubble the clock of a backup's target would contradict its own.
func openAmong(t testing.TB, cfg *config.Config, lg *zap.Logger, d disk, others *fakePeers) (*Member, error) {
	return openWith(t.Context(), cfg, lg,
		environment{disk: openerOf(d), network: others.dial, resolver: noNames{}, clock: archive.NewLocalClock()})
}

// openConnected opens a member on a disk, in the network of this machine.
func openConnected(t testing.TB, cfg *config.Config, lg *zap.Logger, d disk) (*Member, error) {
	env := withResolver(net.DefaultResolver)
	env.disk = openerOf(d)
	return openWith(t.Context(), cfg, lg, env)
}

// withResolver returns the environment of this machine, with a resolver and without its memory.
func withResolver(r config.SRVResolver) environment {
	env := systemEnvironment()
	env.resolver, env.memory = r, machine.Memory{}
	return env
}

func openerOf(d disk) diskOpener {
	return func(context.Context, *config.Config, machine.Budget, *zap.Logger) (disk, error) { return d, nil }
}

// directoryOf opens the data directory of a member.
func directoryOf(t testing.TB, cfg *config.Config) directory {
	t.Helper()
	d, err := datadir.Open(t.Context(), dataDirOptions(cfg, machine.Budget{}, zap.NewNop(), nil))
	require.NoError(t, err)
	return directory{Directory: d}
}

// restoreSnapshot makes the data directory of a member of the new cluster that cfg names.
func restoreSnapshot(ctx context.Context, cfg *config.Config, o datadir.RestoreOptions) (*datadir.Restored, error) {
	members, err := config.InitialClusterForRestore(ctx, cfg, zap.NewNop())
	if err != nil {
		return nil, err
	}
	return seeding.Restore(ctx, cfg, members, o)
}

// serve starts a member that must be well, and waits until it serves.
func serve(t testing.TB, cfg *config.Config) *Member {
	t.Helper()
	m, err := Open(t.Context(), cfg, zap.NewNop())
	require.NoError(t, err)
	ready(t, m)
	return m
}

// serveObserved is serve with the log of the member.
func serveObserved(t testing.TB, cfg *config.Config) (*Member, *observer.ObservedLogs) {
	t.Helper()
	core, lines := observer.New(zapcore.InfoLevel)
	m, err := Open(t.Context(), cfg, zap.New(core))
	require.NoError(t, err)
	ready(t, m)
	return m, lines
}

// testPatience is how long a test waits for what must happen at once.
const testPatience = time.Minute

// quietConfig is the configuration of a member without listeners in a directory of the test's.
func quietConfig(t testing.TB, engineName string) *config.Config {
	cfg := config.Default()
	cfg.Name, cfg.DataDir, cfg.StorageEngine = "m", t.TempDir(), engineName
	cfg.ListenPeerURLs, cfg.ListenClientURLs = nil, nil
	cfg.AdvertisePeerURLs = []url.URL{{Scheme: "http", Host: "127.0.0.1:2380"}}
	cfg.InitialCluster = cfg.InitialClusterFromName()
	cfg.HeartbeatInterval, cfg.ElectionTimeout = 20*time.Millisecond, 200*time.Millisecond
	return cfg
}

// crashConfig makes flushes, marks and cuts of the log happen all the time.
func crashConfig(t testing.TB, engineName string) *config.Config {
	cfg := quietConfig(t, engineName)
	cfg.SnapshotCount, cfg.SnapshotCatchUpEntries = 25, 10
	cfg.CompactionBatchLimit, cfg.CompactionSleepInterval = 20, time.Millisecond
	return cfg
}

// ready waits until a member serves.
func ready(t testing.TB, m *Member) {
	t.Helper()
	select {
	case <-m.Ready():
	case <-m.Done():
		t.Fatal("the member has failed: ", m.Err())
	case <-time.After(testPatience):
		t.Fatal("the member does not become ready")
	}
}

// stop stops a member that must be well.
func stop(t testing.TB, m *Member) {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), testPatience)
	defer cancel()
	require.NoError(t, m.Stop(ctx))
}

// noGoroutines waits until no goroutine of a member's is left.
func noGoroutines(t *testing.T) {
	t.Helper()
	var left lateText // the goroutine that looks goes on when the wait has ended
	require.Eventually(t, func() bool {
		stacks := make([]byte, 1<<20)
		stacks = stacks[:runtime.Stack(stacks, true)]
		found := ""
		for stack := range strings.SplitSeq(string(stacks), "\n\n") {
			if strings.Contains(stack, "dolmen/internal/") && !strings.Contains(stack, "_test.go") ||
				strings.Contains(stack, "cockroachdb/pebble") && !strings.Contains(stack, "_test.go") {
				found += stack + "\n\n"
			}
		}
		left.Store(&found)
		return found == ""
	}, testPatience, 10*time.Millisecond, "%s", &left)
}

// lateText is a text for require.Eventually. It is formatted when the condition has failed, not
// when the wait begins.
type lateText struct{ atomic.Pointer[string] }

func (l *lateText) String() string { return *l.Load() }

func put(key, value string) *pb.InternalRaftRequest {
	return &pb.InternalRaftRequest{Put: &pb.PutRequest{Key: []byte(key), Value: []byte(value)}}
}

// versionOf returns how often a key was put.
func versionOf(t *testing.T, m *Member, key string) int64 {
	t.Helper()
	kv := read(t, m, key)
	return kv.Version
}

// read returns a key-value, zero if there is none.
func read(t *testing.T, m *Member, key string) mvcc.KeyValue {
	t.Helper()
	v, err := m.requests.reader.Read(t.Context(), true)
	require.NoError(t, err)
	defer v.Release()
	res, err := v.KV.Range(mvcc.RangeOptions{Key: []byte(key)})
	require.NoError(t, err)
	if len(res.KVs) == 0 {
		return mvcc.KeyValue{}
	}
	kv, err := mvcc.DecodeKeyValue(res.KVs[0])
	require.NoError(t, err)
	return kv
}

// startMember starts a member on a disk in a bubble.
func startMember(t *testing.T, cfg *config.Config, d disk) *Member {
	t.Helper()
	m, err := openOn(t, cfg, zap.NewNop(), d)
	require.NoError(t, err)
	<-m.Ready()
	return m
}

// grant makes a lease with a key of its name.
func grant(t *testing.T, m *Member, id, ttl int64) {
	t.Helper()
	res, err := m.requests.proposer.Propose(t.Context(),
		&pb.InternalRaftRequest{LeaseGrant: &pb.LeaseGrantRequest{ID: id, TTL: ttl}})
	require.NoError(t, err)
	require.NoError(t, res.Err)
	req := put("k", "v")
	req.Put.Lease = id
	res, err = m.requests.proposer.Propose(t.Context(), req)
	require.NoError(t, err)
	require.NoError(t, res.Err)
}

func propose(t *testing.T, m *Member, key, value string) {
	t.Helper()
	res, err := m.requests.proposer.Propose(t.Context(), put(key, value))
	require.NoError(t, err)
	require.NoError(t, res.Err)
}

// metric is the value of a metric without labels.
func metric(t *testing.T, m *Member, name string) float64 {
	t.Helper()
	families, err := m.Registry().Gather()
	require.NoError(t, err)
	for _, f := range families {
		if f.GetName() != name {
			continue
		}
		require.Len(t, f.GetMetric(), 1)
		if f.GetType() == dto.MetricType_GAUGE {
			return f.GetMetric()[0].GetGauge().GetValue()
		}
		return f.GetMetric()[0].GetCounter().GetValue()
	}
	require.FailNow(t, "no such metric", name)
	return 0
}
