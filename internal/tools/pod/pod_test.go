package pod

import (
	"context"
	"encoding/pem"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/engine/engines"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/testkit/commandtest"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
)

// testPods returns the configurations of pods with empty volumes. All of them are founders.
func testPods(t *testing.T, n int, flags ...string) (all []*config.Config) {
	var join []string
	for range n {
		join = append(join, "http://"+servertest.Address(t))
	}
	for _, url := range join {
		cfg, _, err := config.Parse(append([]string{
			"--name=dolmen-0", "--data-dir=" + t.TempDir() + "/data", "--pod-uid=first",
			"--join=" + strings.Join(join, ","),
			"--listen-peer-urls=" + url, "--initial-advertise-peer-urls=" + url,
			"--listen-metrics-urls=http://" + servertest.Address(t),
		}, flags...), nil, engines.DescribeAll())
		require.NoError(t, err)
		all = append(all, cfg)
	}
	return all
}

// testArchive returns the flags that restore a point of a new archive.
func testArchive(t *testing.T) (flags []string, point archive.PointID) {
	dir := t.TempDir()
	r := commandtest.NewDirRecorder(t, dir, 1)
	r.Record(30)
	point = archive.PointID{Timeline: r.Timeline, Index: r.Truths[25].Index, Bump: 1_000_000_000}
	return []string{"--pod-restore-from=" + dir, "--pod-restore-point=" + point.String()}, point
}

func prepare(t *testing.T, cfg *config.Config) *Pod {
	p, err := Prepare(t.Context(), cfg, zap.NewNop(), "")
	require.NoError(t, err)
	return p
}

// prepareUntilLog calls Prepare, which must block, and ends it when it has logged a text.
func prepareUntilLog(t *testing.T, cfg *config.Config, text string, meanwhile func()) {
	core, lines := observer.New(zap.InfoLevel)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	result := make(chan error, 1)
	go func() {
		_, err := Prepare(ctx, cfg, zap.New(core), "")
		result <- err
	}()

	isLogged := func() bool { return lines.FilterMessageSnippet(text).Len() > 0 }
	require.Eventually(t, isLogged, time.Minute, 10*time.Millisecond)
	meanwhile()
	cancel()
	require.ErrorIs(t, <-result, context.Canceled)
}

// addFile puts a file into the data directory.
func addFile(t *testing.T, cfg *config.Config, name string) {
	require.NoError(t, os.MkdirAll(cfg.DataDir, 0o700))
	servertest.WriteFile(t, cfg.DataDir, name, nil)
}

func probe(t *testing.T, cfg *config.Config, path string) int {
	response, err := http.Get(cfg.ListenMetricsURLs[0].String() + path)
	require.NoError(t, err)
	require.NoError(t, response.Body.Close())
	return response.StatusCode
}

// TestRestoreOnce: a pod retains its old data, and does not restore again at its next start.
func TestRestoreOnce(t *testing.T) {
	t.Parallel()
	flags, point := testArchive(t)
	cfg := testPods(t, 1, flags...)[0]
	addFile(t, cfg, "old")

	p := prepare(t, cfg)
	require.NotZero(t, p.volume.readCluster())
	require.FileExists(t, cfg.DataDir+".before-"+point.String()+"/old")

	addFile(t, cfg, "new")
	prepare(t, cfg)
	require.FileExists(t, cfg.DataDir+"/new")

	// The data itself shows that it is of the restored cluster.
	require.NoError(t, os.Remove(p.volume.notePath()))
	prepare(t, cfg)
	require.FileExists(t, cfg.DataDir+"/new")

}

// serve lets a member serve in a pod that writes no record.
func serve(t *testing.T, p *Pod) {
	m := newEndingMember()
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	var attending sync.WaitGroup
	attending.Go(func() { _ = p.Attend(ctx, m) })
	m.ready <- struct{}{}
	close(m.done)
	attending.Wait()
}

// TestOtherScheme: a single member may keep a scheme that it got under an older program.
func TestOtherScheme(t *testing.T) {
	t.Parallel()
	flags, _ := testArchive(t)
	cfg := testPods(t, 1, flags...)[0]
	prepare(t, cfg)
	requireRefusal := func() {
		_, err := Prepare(t.Context(), cfg, zap.NewNop(), "")
		require.ErrorIs(t, err, datadir.ErrMismatch)
		require.ErrorContains(t, err, "the volume data-dolmen-0 has a member at http://")
	}

	cfg.Join[0].Scheme = "https"
	serve(t, prepare(t, cfg))
	prepare(t, cfg)
	cfg.Join = append(cfg.Join, cfg.Join[0])
	requireRefusal()

	cfg.Join = cfg.Join[:1]
	cfg.Join[0].Scheme = "http"
	serve(t, prepare(t, cfg))
	cfg.Join[0].Scheme = "https"
	requireRefusal()
}

// TestOtherCluster: a pod refuses its data only if the record has named another cluster since.
func TestOtherCluster(t *testing.T) {
	t.Parallel()
	flags, _ := testArchive(t)
	cfg := testPods(t, 1, append(flags, "--pod-cluster=data:1")...)[0]
	v := prepare(t, cfg).volume
	for _, recorded := range []string{"data:1", "", v.nameCluster(v.readCluster()), "restored:2"} {
		cfg.Pod.Cluster = recorded
		prepare(t, cfg)
	}

	cfg.Pod.Cluster, cfg.Pod.RestorePoint = "data:2", ""
	_, err := Prepare(t.Context(), cfg, zap.NewNop(), "")
	require.ErrorIs(t, err, datadir.ErrMismatch)
	require.ErrorContains(t, err, "`kubectl delete persistentvolumeclaim/data-dolmen-0 pod/dolmen-0 --wait=false`")
	require.ErrorContains(t, err, "`kubectl delete configmap dolmen-founded`")
	require.ErrorContains(t, err, "Either may have the newer data")

	// Data that a pod gets by joining is newer than the record.
	require.NoError(t, os.Rename(cfg.DataDir, cfg.DataDir+".later"))
	prepare(t, cfg)
	require.NoError(t, os.Rename(cfg.DataDir+".later", cfg.DataDir))
	prepare(t, cfg)
}

// TestPointsOutliveRecord: a volume keeps the points of the record for the next installation.
func TestPointsOutliveRecord(t *testing.T) {
	t.Parallel()
	flags, point := testArchive(t)
	cfg := testPods(t, 1, flags...)[0]
	cfg.Pod.RestorePoint, cfg.Pod.Restored = "", point.String()
	serve(t, prepare(t, cfg))

	cfg.Pod.RestorePoint, cfg.Pod.Restored = point.String(), ""
	require.False(t, prepare(t, cfg).volume.hasData())
}

// TestRestoreWaits: a pod that has staged the point is ready, and changes nothing until
// all others have.
func TestRestoreWaits(t *testing.T) {
	t.Parallel()
	flags, point := testArchive(t)
	pods := testPods(t, 2, flags...)
	for i, ready := range []int{http.StatusServiceUnavailable, http.StatusOK} {
		cfg := pods[i]
		addFile(t, cfg, "old")
		prepareUntilLog(t, cfg, "waits for others", func() {
			require.Equal(t, http.StatusOK, probe(t, cfg, "/livez"))
			require.Equal(t, ready, probe(t, cfg, "/readyz"))
		})
		require.FileExists(t, cfg.DataDir+"/old")
	}

	// The faster pod starts no member here, so the slower one may never see it again.
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	var running sync.WaitGroup
	for _, cfg := range pods {
		running.Go(func() {
			defer cancel()
			_, _ = Prepare(ctx, cfg, zap.NewNop(), "")
		})
	}
	running.Wait()
	restored := 0
	for _, cfg := range pods {
		cfg.Pod.RestorePoint = ""
		if prepare(t, cfg).volume.hasData() {
			restored++
		}
		require.NoDirExists(t, cfg.DataDir+".staged-"+point.String())
	}
	require.NotZero(t, restored)
}

// TestRestoreRefuses: the record and each archive can know that the point was restored before.
func TestRestoreRefuses(t *testing.T) {
	t.Parallel()
	flags, point := testArchive(t)
	later := t.TempDir()
	r := commandtest.NewDirRecorder(t, later, 2)
	r.Timeline = "20300101t000000z-00000001"
	r.Record(30)
	origin := archive.Origin{Timeline: r.Timeline, Cluster: point.Timeline, Raft: 1, From: point, IsRestored: true}
	require.NoError(t, r.Target.Create(t.Context(), origin.Name(), strings.NewReader("{}")))

	for _, witness := range []string{"--pod-restored=" + point.String() + ",later", "--backup-to=" + later} {
		cfg := testPods(t, 1, append(flags, witness, "--pod-release=dolmen")...)[0]
		require.False(t, prepare(t, cfg).volume.hasData(), witness)
		require.Equal(t, config.ClusterExisting, cfg.InitialClusterState)

		// The volume remembers the refusal, but can still join the restored cluster.
		cfg.Pod.Restored, cfg.Backup.To = "", ""
		v := prepare(t, cfg).volume
		require.False(t, v.hasData(), witness)
		require.False(t, v.hasSettled(point.String()), witness)
	}
}

func TestRestoreWithoutArchive(t *testing.T) {
	t.Parallel()
	cfg := testPods(t, 1, "--pod-restore-from="+t.TempDir(), "--pod-restore-point=20300101t000000z-00000001.1.1")[0]
	prepareUntilLog(t, cfg, "failed to read the point", func() {
		require.Equal(t, http.StatusServiceUnavailable, probe(t, cfg, "/readyz"))
	})
}

// TestInterruptedSwap: after a crash, the note decides which directory is the data.
func TestInterruptedSwap(t *testing.T) {
	t.Parallel()
	cfg := testPods(t, 1)[0]
	addFile(t, cfg, "old")
	v := prepare(t, cfg).volume
	require.NoError(t, os.Mkdir(v.stagedDir("p"), 0o700))
	servertest.WriteFile(t, v.stagedDir("p"), "new", nil)
	require.NoError(t, v.update(func(n *note) { n.Points = []string{"p"} }))

	prepare(t, cfg)
	require.FileExists(t, cfg.DataDir+"/new")
	require.FileExists(t, v.beforeDir("p")+"/old")
}

// endingMember is a member whose channels the test closes.
type endingMember struct{ ready, done chan struct{} }

func newEndingMember() endingMember           { return endingMember{make(chan struct{}), make(chan struct{})} }
func (m endingMember) Ready() <-chan struct{} { return m.ready }
func (m endingMember) Done() <-chan struct{}  { return m.done }
func (m endingMember) Err() error             { return nil }

func (m endingMember) RemoveNext(context.Context, func(membership.Member) bool) error {
	return membership.ErrShrunk
}

// TestRemovedMember: the data is moved away only in a pod in which the member has not served.
func TestRemovedMember(t *testing.T) {
	t.Parallel()
	cfg := testPods(t, 1)[0]
	addFile(t, cfg, "old")
	m := newEndingMember()
	close(m.done)

	stopped, stop := context.WithCancel(t.Context())
	stop()
	require.NoError(t, prepare(t, cfg).Attend(stopped, m))
	p := prepare(t, cfg)
	require.FileExists(t, cfg.DataDir+"/old", "a member that was stopped counts as removed")

	p.volume.note.ServedIn = cfg.Pod.UID
	require.NoError(t, p.Attend(t.Context(), m))
	prepareUntilLog(t, cfg, "waits to be deleted", func() {})
	require.FileExists(t, cfg.DataDir+"/old")

	cfg.Pod.UID = "second"
	prepareUntilLog(t, cfg, "waiting before it joins again", func() {})
	require.FileExists(t, cfg.DataDir+"/old")

	require.NoError(t, p.volume.update(func(n *note) { n.RemovedAt = time.Time{} })) // as older versions write it
	prepare(t, cfg)
	require.NoDirExists(t, cfg.DataDir)
	require.FileExists(t, cfg.DataDir+".removed/old")
}

// TestRejoinPause: a member that is removed before it serves does not join again at once. Its pod
// would get a vote just before a scale-down deletes it.
func TestRejoinPause(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct{ sinceRemoval, want time.Duration }{
		"restart at once":   {0, 30 * time.Second},
		"restart meanwhile": {20 * time.Second, 10 * time.Second},
		"later scale-up":    {time.Hour, 0},
		"clock behind":      {-time.Hour, 30 * time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			cfg := testPods(t, 1)[0]
			addFile(t, cfg, "old")
			synctest.Test(t, func(t *testing.T) {
				p, m := prepare(t, cfg), newEndingMember()
				close(m.done)
				require.NoError(t, p.Attend(t.Context(), m))
				require.NoError(t, p.volume.update(func(n *note) { n.RemovedAt = n.RemovedAt.Add(-c.sinceRemoval) }))

				restart := time.Now()
				prepare(t, cfg)
				require.Equal(t, c.want, time.Since(restart))
				require.FileExists(t, cfg.DataDir+".removed/old")
			})
		})
	}
}

// serveAPI gives a pod a service account in the namespace "space", and handler as its API server.
func serveAPI(t *testing.T, p *Pod, handler http.HandlerFunc) {
	api := httptest.NewTLSServer(handler)
	t.Cleanup(api.Close)

	p.apiServer = api.Listener.Addr().String()
	p.accountDir = filepath.Dir(servertest.WriteFile(t, t.TempDir(), "token", []byte("secret\n")))
	servertest.WriteFile(t, p.accountDir, "namespace", []byte("space"))
	servertest.WriteFile(t, p.accountDir, "ca.crt",
		pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: api.Certificate().Raw}))
}

// TestRecordRetries: a member that serves writes the record, also if Kubernetes refuses at first.
// tests/chart has the real server.
func TestRecordRetries(t *testing.T) {
	t.Parallel()
	m, patches := newEndingMember(), make(chan string, 3)
	var refusal sync.Once
	flags, point := testArchive(t)
	p := prepare(t, testPods(t, 1, append(flags, "--pod-release=store", "--pod-restored=1.2.3")...)[0])
	serveAPI(t, p, func(w http.ResponseWriter, r *http.Request) {
		refusal.Do(func() { w.WriteHeader(http.StatusForbidden) })
		io.WriteString(w, `{"metadata": {"uid": "of-service"}, "message": "no role yet"}`)
		if body, _ := io.ReadAll(r.Body); r.Method == http.MethodPatch {
			patches <- r.Header.Get("Authorization") + " " + r.URL.Path + " " + string(body)
			if len(patches) == cap(patches) {
				close(m.done)
			}
		}
	})

	close(m.ready)
	require.NoError(t, p.Attend(t.Context(), m))
	require.Regexp(t, `^Bearer secret /api/v1/namespaces/space/configmaps/store-founded .*"existing".*"of-service"`,
		<-patches)
	require.Regexp(t, `"DOLMEN_POD_CLUSTER":"data:[0-9a-f]{8,}"`, <-patches)
	require.Contains(t, <-patches, `"DOLMEN_POD_RESTORED":"1.2.3,`+point.String()+`"`)
	require.Equal(t, "first", p.volume.note.ServedIn)
}
