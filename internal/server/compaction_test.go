package server

import (
	"context"
	"fmt"
	"net/url"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	dto "github.com/prometheus/client_model/go"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
	"go.uber.org/zap/zaptest/observer"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
)

// TestAutoCompaction writes a revision a minute for 31 minutes and looks at what is compacted then.
func TestAutoCompaction(t *testing.T) {
	for name, tc := range map[string]struct {
		mode, retention string
		compacted       int64
		times           int
	}{
		// The first after ten minutes, to the revision of the start; then ten minutes and one note
		// behind.
		"periodic": {config.CompactionPeriodic, "10m", 19, 3},
		// At 30 minutes there were 29 puts, and the first revision is 1.
		"revision": {config.CompactionRevision, "7", 30 - 7, 5},
		"off":      {config.CompactionPeriodic, "0", -1, 0},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				cfg := quietConfig(t, config.EngineMemory)
				cfg.HeartbeatInterval, cfg.ElectionTimeout = time.Second, 10*time.Second
				cfg.AutoCompactionMode, cfg.AutoCompactionRetention = tc.mode, tc.retention
				core, lines := observer.New(zapcore.InfoLevel)
				m, err := openOn(t, cfg, zap.New(core), newCrashDisk(config.EngineMemory))
				require.NoError(t, err)
				defer stop(t, m)
				<-m.Ready()
				time.Sleep(30 * time.Second) // the member notes revisions at each full minute
				minute := time.NewTicker(time.Minute)
				defer minute.Stop()
				for range 31 {
					<-minute.C
					propose(t, m, "k", "v")
				}
				_, compacted := m.storage.state.Revisions()
				require.Equal(t, tc.compacted, compacted)
				for _, word := range []string{"starting", "completed"} {
					line := fmt.Sprintf("%s auto %s compaction", word, tc.mode)
					require.Len(t, lines.FilterMessage(line).All(), tc.times)
				}
				require.NoError(t, m.requests.proposer.Compact(t.Context(), 1), "what is compacted already is fine")
			})
		})
	}
}

// TestSlowPhysicalCompaction: the log attributes the time to the removal of old revisions, and not
// to a client that reads slowly.
func TestSlowPhysicalCompaction(t *testing.T) {
	cfg := quietConfig(t, config.EngineMemory)
	cfg.ListenClientURLs = []url.URL{{Scheme: "http", Host: "127.0.0.1:0"}}
	cfg.CompactionBatchLimit, cfg.CompactionSleepInterval, cfg.WarningUnaryRequestDuration = 1, 20*time.Millisecond,
		time.Nanosecond
	core, lines := observer.New(zapcore.WarnLevel)
	m, err := Open(t.Context(), cfg, zap.New(core))
	require.NoError(t, err)
	ready(t, m)
	defer stop(t, m)
	for range 20 {
		require.NoError(t, proposed(m, put("k", "v")))
	}
	conn, err := grpc.NewClient(clientAddress(m), grpc.WithTransportCredentials(insecure.NewCredentials()))
	require.NoError(t, err)
	defer func() { require.NoError(t, conn.Close()) }()
	_, err = pb.NewKVClient(conn).Compact(t.Context(), &pb.CompactionRequest{Revision: 20, Physical: true})
	require.NoError(t, err)
	var stages map[string]any
	require.Eventually(t, func() bool {
		found := lines.FilterMessage("request stats").
			FilterField(zap.String("response type", "/etcdserverpb.KV/Compact")).All()
		if len(found) > 0 {
			stages = found[0].ContextMap()["stages"].(map[string]any)
		}
		return len(found) > 0
	}, testPatience, time.Millisecond)
	require.Greater(t, stages["compact"], 100*time.Millisecond)
	require.Less(t, stages["send"], stages["compact"])
}

// BenchmarkCompactionUnderLoad is what puts and ranges suffer while a compaction removes a million
// revisions: an operation is one such compaction, and the metrics are latencies in microseconds
// with it and, measured just before for at least as long as it took, without it.
//
//	TMPDIR=/dev/shm go test -run '^$' -bench CompactionUnderLoad -benchtime 3x ./internal/server
//
// The file system in memory keeps what other processes do to the disk out of it.
func BenchmarkCompactionUnderLoad(b *testing.B) {
	for _, name := range []string{config.EnginePebble, config.EngineMemory} {
		b.Run(name, func(b *testing.B) { benchCompaction(b, name, 1_000_000) })
	}
}

// TestCompactionUnderLoad keeps the benchmark alive.
func TestCompactionUnderLoad(t *testing.T) {
	m := benchMember(t, config.EnginePebble)
	overwrite(t, m, 2000)
	quiet := m.loadFor(t, 10*time.Millisecond)
	busy, removed := m.loadWhileCompacting(t)
	require.GreaterOrEqual(t, removed, 1000)
	for _, l := range []latencies{quiet, busy} {
		require.Positive(t, l.quantile(l.puts, 0.99))
		require.Positive(t, l.quantile(l.ranges, 0.99))
	}
	stop(t, m.Member)
}

const (
	benchKeys    = 1000
	benchWriters = 4
	benchReaders = 2
	benchPage    = 100
)

func benchCompaction(b *testing.B, engineName string, revisions int) {
	m := benchMember(b, engineName)
	var with, without latencies
	took, removed := 5*time.Second, 0
	for b.Loop() {
		b.StopTimer()
		overwrite(b, m, revisions)
		without.add(m.loadFor(b, took))
		b.StartTimer()
		start := time.Now()
		l, n := m.loadWhileCompacting(b)
		took, removed = max(took, time.Since(start)), removed+n
		with.add(l)
	}
	for _, p := range []struct {
		name string
		q    float64
	}{{"p50", 0.5}, {"p99", 0.99}, {"p999", 0.999}} {
		b.ReportMetric(with.quantile(with.puts, p.q), "put-"+p.name+"-with-us")
		b.ReportMetric(without.quantile(without.puts, p.q), "put-"+p.name+"-without-us")
		b.ReportMetric(with.quantile(with.ranges, p.q), "range-"+p.name+"-with-us")
		b.ReportMetric(without.quantile(without.ranges, p.q), "range-"+p.name+"-without-us")
	}
	b.ReportMetric(float64(removed)/float64(b.N), "removed/op")
	steps := m.metric(b, "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds").GetHistogram()
	b.ReportMetric(1000*steps.GetSampleSum()/float64(steps.GetSampleCount()), "step-us")
	stop(b, m.Member)
}

type benched struct{ *Member }

func benchMember(tb testing.TB, engineName string) benched {
	cfg := quietConfig(tb, engineName)
	// Its elections are those of a test, and a machine with other work would lose its leader.
	cfg.HeartbeatInterval, cfg.ElectionTimeout = 100*time.Millisecond, 5*time.Second
	cfg.QuotaBackendBytes = -1
	m := serve(tb, cfg)
	return benched{m}
}

func benchKey(n int) []byte { return fmt.Appendf(nil, "bench/%06d", n%benchKeys) }

// overwrite makes revisions that a compaction removes, a hundred puts in a transaction.
func overwrite(tb testing.TB, m benched, revisions int) {
	tb.Helper()
	value := make([]byte, 256)
	var writers sync.WaitGroup
	each := (revisions + benchPage*benchWriters - 1) / (benchPage * benchWriters)
	for w := range benchWriters {
		writers.Go(func() {
			for i := range each {
				txn := &pb.TxnRequest{}
				for k := range benchPage {
					txn.Success = append(txn.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{
						RequestPut: &pb.PutRequest{Key: benchKey((w*each+i)*benchPage + k), Value: value},
					}})
				}
				if _, err := m.requests.proposer.Propose(tb.Context(), &pb.InternalRaftRequest{Txn: txn}); err != nil {
					tb.Error(err)
					return
				}
			}
		})
	}
	writers.Wait()
}

// latencies are how long each request took.
type latencies struct{ puts, ranges []time.Duration }

func (l *latencies) add(other latencies) {
	l.puts, l.ranges = append(l.puts, other.puts...), append(l.ranges, other.ranges...)
}

// quantile returns a quantile of some of the latencies, in microseconds.
func (l *latencies) quantile(of []time.Duration, q float64) float64 {
	if len(of) == 0 {
		return 0
	}
	slices.Sort(of)
	return float64(of[int(q*float64(len(of)-1))].Nanoseconds()) / 1000
}

// loadFor puts and reads for some time.
func (b benched) loadFor(tb testing.TB, d time.Duration) latencies {
	ctx, cancel := context.WithTimeout(tb.Context(), d)
	defer cancel()
	return b.load(tb, ctx)
}

// loadWhileCompacting puts and reads until a compaction at the current revision has removed
// everything, and says how many revisions that were.
func (b benched) loadWhileCompacting(tb testing.TB) (latencies, int) {
	before := b.storage.state.AcquireView()
	revision := before.KV.CurrentRevision()
	before.Release()
	removed := b.removed(tb)
	ctx, cancel := context.WithCancel(tb.Context())
	defer cancel()
	var compaction sync.WaitGroup
	compaction.Go(func() {
		defer cancel()
		if err := b.requests.proposer.Compact(tb.Context(), revision); err != nil {
			tb.Error(err)
			return
		}
		if err := b.requests.reader.AwaitCompaction(tb.Context(), revision); err != nil {
			tb.Error(err)
		}
	})
	l := b.load(tb, ctx)
	compaction.Wait()
	return l, b.removed(tb) - removed
}

// removed is how many revisions compactions have removed.
func (b benched) removed(tb testing.TB) int {
	return int(b.metric(tb, "etcd_debugging_mvcc_db_compaction_keys_total").GetCounter().GetValue())
}

func (b benched) metric(tb testing.TB, name string) *dto.Metric {
	families, err := b.Registry().Gather()
	require.NoError(tb, err)
	i := slices.IndexFunc(families, func(f *dto.MetricFamily) bool { return f.GetName() == name })
	require.NotEqual(tb, -1, i)
	return families[i].GetMetric()[0]
}

func (b benched) load(tb testing.TB, ctx context.Context) latencies {
	var (
		parts [benchWriters + benchReaders]latencies
		all   sync.WaitGroup
	)
	for i := range parts {
		all.Go(func() {
			for n := i * 17; n == i*17 || ctx.Err() == nil; n += 31 { // at least once, also on a busy machine
				start := time.Now()
				if i < benchWriters {
					if _, err := b.requests.proposer.Propose(tb.Context(),
						put(string(benchKey(n)), "value")); err != nil {
						tb.Error(err)
						return
					}
					parts[i].puts = append(parts[i].puts, time.Since(start))
					continue
				}
				v := b.storage.state.AcquireView()
				_, err := v.KV.Range(mvcc.RangeOptions{Key: benchKey(n), End: []byte{0}, Limit: benchPage})
				v.Release()
				if err != nil {
					tb.Error(err)
					return
				}
				parts[i].ranges = append(parts[i].ranges, time.Since(start))
			}
		})
	}
	all.Wait()
	var sum latencies
	for _, p := range parts {
		sum.add(p)
	}
	return sum
}
