package server

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
	"go.uber.org/zap/zaptest/observer"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/server/listeners"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
	"github.com/dolmen-io/dolmen/internal/testkit/linked"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// brokenDisk fails, panics or blocks on demand.
type brokenDisk struct {
	*crashDisk
	openEngineErr, openLogErr error
	commit, flush, write      atomic.Pointer[error] // what these return
	gate                      chan struct{}         // nil, or what an append waits for
}

func newBrokenDisk(t *testing.T) *brokenDisk {
	return &brokenDisk{crashDisk: newCrashDisk(config.EngineMemory)}
}

func (d *brokenDisk) OpenEngine(fatal func(error)) (engine.Engine, error) {
	if d.openEngineErr != nil {
		return nil, d.openEngineErr
	}
	eng, err := d.crashDisk.OpenEngine(fatal)
	return brokenEngine{eng, d}, err
}

func (d *brokenDisk) CreateLog(md wal.Metadata) (*wal.Log, error) {
	if d.openLogErr != nil {
		return nil, d.openLogErr
	}
	return d.crashDisk.CreateLog(md)
}

func (d *brokenDisk) WrapLog(log consensus.Log) consensus.Log { return brokenLog{log, d} }

// errPanic makes a brokenDisk panic instead of returning an error.
var errPanic = errors.New("by the test")

func orNil(p *atomic.Pointer[error]) error {
	if err := p.Load(); err != nil {
		if errors.Is(*err, errPanic) {
			panic(*err)
		}
		return *err
	}
	return nil
}

type brokenEngine struct {
	engine.Engine
	disk *brokenDisk
}

func (e brokenEngine) Commit(b *engine.Batch) error {
	if err := orNil(&e.disk.commit); err != nil {
		return err
	}
	return e.Engine.Commit(b)
}

func (e brokenEngine) Flush() error {
	if err := orNil(&e.disk.flush); err != nil {
		return err
	}
	return e.Engine.Flush()
}

type brokenLog struct {
	consensus.Log
	disk *brokenDisk
}

func (l brokenLog) Append(hs *raftpb.HardState, ents []*raftpb.Entry) error {
	if l.disk.gate != nil {
		<-l.disk.gate
	}
	if err := orNil(&l.disk.write); err != nil {
		return err
	}
	return l.Log.Append(hs, ents)
}

// TestFailures fails one part of a member that serves. The member stops, names the cause, and
// leaves no request waiting.
func TestFailures(t *testing.T) {
	broken := errors.New("the disk is broken")
	for name, part := range map[string]func(*brokenDisk) *atomic.Pointer[error]{
		"applier: state: commit":               func(d *brokenDisk) *atomic.Pointer[error] { return &d.commit },
		"flush applied data: flush the engine": func(d *brokenDisk) *atomic.Pointer[error] { return &d.flush },
		"consensus: write the raft log":        func(d *brokenDisk) *atomic.Pointer[error] { return &d.write },
	} {
		t.Run(name, func(t *testing.T) {
			d := newBrokenDisk(t)
			cfg := crashConfig(t, config.EngineMemory)
			m, err := openOn(t, cfg, zap.NewNop(), d)
			require.NoError(t, err)
			ready(t, m)
			part(d).Store(&broken)
			var clients sync.WaitGroup
			for i := range 4 {
				clients.Go(func() {
					for n := 0; ; n++ {
						if _, err := m.requests.proposer.Propose(context.Background(),
							put(fmt.Sprint(i), fmt.Sprint(n))); err != nil {
							if !errors.Is(err, consensus.ErrStopped) {
								t.Errorf("a request ends with %v", err)
							}
							return
						}
					}
				})
			}
			clients.Wait()
			<-m.Done()
			require.ErrorIs(t, m.Err(), broken)
			require.ErrorContains(t, m.Err(), name)
			require.ErrorIs(t, m.Stop(t.Context()), broken)
			noGoroutines(t)
		})
	}
}

func TestFailuresToOpen(t *testing.T) {
	broken := errors.New("the disk is broken")
	for name, breakIt := range map[string]func(*brokenDisk){
		"engine": func(d *brokenDisk) { d.openEngineErr = broken },
		"log":    func(d *brokenDisk) { d.openLogErr = broken },
	} {
		t.Run(name, func(t *testing.T) {
			d := newBrokenDisk(t)
			breakIt(d)
			_, err := openOn(t, quietConfig(t, config.EngineMemory), zap.NewNop(), d)
			require.ErrorIs(t, err, broken)
			noGoroutines(t)
		})
	}
	cfg := quietConfig(t, config.EngineMemory)
	cfg.HeartbeatInterval = cfg.ElectionTimeout // which consensus refuses
	d := newBrokenDisk(t)
	_, err := openOn(t, cfg, zap.NewNop(), d)
	require.Error(t, err)
	noGoroutines(t)
}

// TestStopUnderLoad stops a member that is written to and read from: every request ends, with its
// result or with ErrStopped, and what was acknowledged is there afterwards.
func TestStopUnderLoad(t *testing.T) {
	for _, engineName := range linked.Engines() {
		t.Run(engineName, func(t *testing.T) {
			cfg := crashConfig(t, engineName)
			m := serve(t, cfg)
			var clients sync.WaitGroup
			var acked [8]atomic.Int64
			enough := make(chan struct{})
			for i := range acked {
				clients.Go(func() {
					for n := int64(1); ; n++ {
						_, err := m.requests.proposer.Propose(context.Background(),
							put(fmt.Sprint("k", i), fmt.Sprint(n)))
						if err == nil {
							acked[i].Store(n)
							err = m.requests.reader.ReadIndex(context.Background())
						}
						if i == 0 && n == 20 {
							close(enough)
						}
						if err != nil {
							if !errors.Is(err, consensus.ErrStopped) {
								t.Errorf("a request ends with %v", err)
							}
							return
						}
					}
				})
			}
			<-enough
			stop(t, m)
			clients.Wait()
			_, err := m.requests.proposer.Propose(context.Background(), put("k", "v"))
			require.ErrorIs(t, err, consensus.ErrStopped)
			noGoroutines(t)

			m = serve(t, cfg)
			for i := range acked {
				require.GreaterOrEqual(t, versionOf(t, m, fmt.Sprint("k", i)), acked[i].Load())
			}
			stop(t, m)
		})
	}
}

// TestStopGivesUpWaiting ends the context of a Stop: the member goes on stopping.
func TestStopGivesUpWaiting(t *testing.T) {
	m, err := Open(t.Context(), quietConfig(t, config.EngineMemory), zap.NewNop())
	require.NoError(t, err)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if err := m.Stop(ctx); err != nil { // it may have been as fast
		require.ErrorIs(t, err, context.Canceled)
	}
	<-m.Done()
	require.NoError(t, m.Err())
}

// TestDeadlines holds up the log: requests end as etcd's clients expect.
func TestDeadlines(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := newBrokenDisk(t)
		d.gate = make(chan struct{})
		m, err := openOn(t, quietConfig(t, config.EngineMemory), zap.NewNop(), d)
		require.NoError(t, err)
		start := time.Now()
		_, err = m.requests.proposer.Propose(t.Context(), put("k", "v"))
		require.ErrorIs(t, err, context.DeadlineExceeded, "without a leader")
		require.InDelta(t, m.settings.requestTimeout, time.Since(start), float64(100*time.Millisecond))
		_, err = m.requests.reader.Read(t.Context(), true)
		require.ErrorIs(t, err, request.ErrTimeout)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err = m.requests.proposer.Propose(ctx, put("withdrawn", "v"))
		require.ErrorIs(t, err, context.DeadlineExceeded, "without a leader")
		close(d.gate)
		<-m.Ready()
		require.Zero(t, versionOf(t, m, "withdrawn"), "the client may ask again")

		synctest.Wait()
		d.gate = make(chan struct{}) // no goroutine is in Append
		start = time.Now()
		_, err = m.requests.proposer.Propose(t.Context(), put("k", "v"))
		require.ErrorIs(t, err, request.ErrTimeout, "with a leader")
		require.InDelta(t, m.settings.requestTimeout, time.Since(start), float64(100*time.Millisecond))
		ctx, cancel = context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err = m.requests.proposer.Propose(ctx, put("k", "v"))
		require.ErrorIs(t, err, request.ErrTimeout)
		ctx, cancel = context.WithCancel(t.Context())
		time.AfterFunc(time.Second, cancel)
		_, err = m.requests.proposer.Propose(ctx, put("k", "v"))
		require.ErrorIs(t, err, request.ErrCanceled)
		_, err = m.requests.proposer.Propose(t.Context(), put("k", strings.Repeat("v", int(m.cfg.MaxRequestBytes))))
		require.ErrorIs(t, err, request.ErrTooLarge)
		require.Zero(t, m.requests.proposer.PendingRequests())
		close(d.gate)
		require.NoError(t, m.Stop(context.Background()))
	})
}

// TestCompactionGoesOn stops a member while it removes what was compacted.
func TestCompactionGoesOn(t *testing.T) {
	cfg := quietConfig(t, config.EnginePebble)
	cfg.CompactionBatchLimit, cfg.CompactionSleepInterval = 1, time.Hour
	m := serve(t, cfg)
	for n := range 100 {
		propose(t, m, fmt.Sprint("k", n%5), "v")
	}
	res, err := m.requests.proposer.Propose(t.Context(),
		&pb.InternalRaftRequest{Compaction: &pb.CompactionRequest{Revision: 90}})
	require.NoError(t, err)
	require.NoError(t, res.Err)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	require.ErrorIs(t, m.requests.reader.AwaitCompaction(ctx, 90), context.Canceled)
	waiting := make(chan error, 1)
	go func() { waiting <- m.requests.reader.AwaitCompaction(context.Background(), 90) }()
	stop(t, m)
	require.ErrorIs(t, <-waiting, consensus.ErrStopped)
	require.Less(t, m.storage.state.FinishedCompaction(), int64(90))

	cfg.CompactionBatchLimit, cfg.CompactionSleepInterval = 0, 0
	core, lines := observer.New(zapcore.InfoLevel)
	m, err = Open(t.Context(), cfg, zap.New(core))
	require.NoError(t, err)
	require.NoError(t, m.requests.reader.AwaitCompaction(t.Context(), 90))
	require.NoError(t, m.requests.reader.AwaitCompaction(t.Context(), 0), "it is done")
	ready(t, m)
	hashes := func() []mvcc.Hash {
		v := m.storage.state.AcquireView()
		defer v.Release()
		return v.CompactionHashes
	}
	require.Empty(t, hashes(), "others may have carried it out otherwise")
	for _, line := range []string{"resume scheduled compaction", "finished scheduled compaction",
		"previous compaction was interrupted, skip storing compaction hash value"} {
		require.Len(t, lines.FilterMessage(line).All(), 1, line)
	}
	require.NoError(t, m.requests.proposer.Compact(t.Context(), 95))
	require.NoError(t, m.requests.reader.AwaitCompaction(t.Context(), 95))
	require.Len(t, hashes(), 1)
	require.EqualValues(t, 95, hashes()[0].Revision)
	require.EqualValues(t, 90, hashes()[0].Compacted)
	stored := lines.FilterMessage("storing new hash").All()
	require.Len(t, stored, 1)
	require.Equal(t, hashes()[0].Sum, stored[0].ContextMap()["hash"])
	metrics, err := m.Registry().Gather()
	require.NoError(t, err)
	for _, family := range metrics {
		if family.GetName() == "etcd_debugging_mvcc_db_compaction_keys_total" {
			require.Positive(t, family.GetMetric()[0].GetCounter().GetValue())
		}
		if family.GetName() == "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds" {
			require.EqualValues(t, 2, family.GetMetric()[0].GetHistogram().GetSampleCount())
		}
	}
	stop(t, m)
}

// TestFront serves on all kinds of listeners.
func TestFront(t *testing.T) {
	cfg := quietConfig(t, config.EngineMemory)
	any0 := []url.URL{{Scheme: "http", Host: "127.0.0.1:0"}}
	cfg.ListenPeerURLs, cfg.ListenClientURLs, cfg.ListenMetricsURLs, cfg.ListenClientHTTPURLs = any0, any0, any0, any0
	cfg.AdvertisePeerURLs, cfg.AdvertiseClientURLs = any0, any0
	cfg.InitialCluster = cfg.InitialClusterFromName()
	m := serve(t, cfg)
	require.Len(t, m.ClientURLs(), 1)
	get := func(l *listeners.Listener, path string) string {
		resp, err := http.Get("http://" + l.Addr().String() + path)
		require.NoError(t, err)
		b, err := io.ReadAll(resp.Body)
		require.NoError(t, errors.Join(err, resp.Body.Close()))
		require.Equal(t, http.StatusOK, resp.StatusCode, "%s: %s", path, b)
		return string(b)
	}
	require.Contains(t, get(m.frontend.ClientHTTP[0], "/health"), `"health":"true"`)
	require.Contains(t, get(m.frontend.ClientHTTP[0], "/version"), serverVersion)
	require.Contains(t, get(m.frontend.ClientHTTP[0], "/dolmen/version"), `{"dolmen":"`)
	require.Contains(t, get(m.frontend.Peer[0], "/dolmen/version"), `{"dolmen":"`)
	require.Regexp(t, `{"received":0,"applied":\d+}`, get(m.frontend.Peer[0], "/dolmen/joining"))
	require.Contains(t, get(m.frontend.ClientHTTP[0], "/debug/vars"), "raft.status")
	require.Contains(t, get(m.frontend.Metrics[0], "/metrics"), "etcd_server_has_leader 1")
	require.Contains(t, get(m.frontend.Metrics[0], "/health?serializable=true"), `"health":"true"`)
	require.Contains(t, get(m.frontend.Peer[0], "/members"), m.ClientURLs()[0])
	st := m.Status()
	require.Equal(t, m.id.Member, st.Leader)
	require.Equal(t, int64(2<<30), st.QuotaBytes)
	_, err := m.Registry().Gather()
	require.NoError(t, err)

	second := *cfg
	second.DataDir = t.TempDir()
	second.ListenClientURLs = []url.URL{{Scheme: "http", Host: m.frontend.Client[0].Addr().String()}}
	_, err = Open(t.Context(), &second, zap.NewNop())
	require.ErrorContains(t, err, "listen on "+m.ClientURLs()[0]+" of --listen-client-urls")
	http.DefaultClient.CloseIdleConnections()
	stop(t, m)
	noGoroutines(t)
}

func TestMinTTL(t *testing.T) {
	for ms, want := range map[int]int64{1000: 2, 100: 1, 2000: 3, 667: 2} {
		require.Equal(t, want, (&config.Config{ElectionTimeout: durationMillis(ms)}).MinLeaseTTL(), "%d ms", ms)
	}
}

func durationMillis(n int) time.Duration { return time.Duration(n) * time.Millisecond }
