package embed_test

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/dolmen-io/dolmen/etcd/embed"
	"github.com/dolmen-io/dolmen/etcd/v3client"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

func testContext(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	t.Cleanup(cancel)
	return ctx
}

// newConfig returns the configuration of a member without listeners.
func newConfig(t *testing.T) *embed.Config {
	cfg := embed.NewConfig()
	cfg.Dir, cfg.UnsafeNoFsync, cfg.ZapLoggerBuilder = t.TempDir(), true, embed.NewZapLoggerBuilder(zap.NewNop())
	cfg.ListenClientUrls, cfg.AdvertiseClientUrls, cfg.ListenPeerUrls = nil, nil, nil
	cfg.AdvertisePeerUrls = []url.URL{{Scheme: "http", Host: servertest.Address(t)}}
	cfg.InitialCluster = cfg.InitialClusterFromName(cfg.Name)
	return cfg
}

func listenForClients(cfg *embed.Config, scheme string) {
	cfg.ListenClientUrls = []url.URL{{Scheme: scheme, Host: "127.0.0.1:0"}}
	cfg.AdvertiseClientUrls = cfg.ListenClientUrls
}

func launch(t *testing.T, cfg *embed.Config) *embed.Etcd {
	e, err := embed.StartEtcd(cfg)
	require.NoError(t, err)
	t.Cleanup(e.Close)
	return e
}

func awaitReady(t *testing.T, e *embed.Etcd) *embed.Etcd {
	select {
	case <-e.Server.ReadyNotify():
	case err := <-e.Err():
		t.Fatal(err)
	case <-testContext(t).Done():
		t.Fatal("the member is not ready")
	}
	return e
}

func start(t *testing.T, cfg *embed.Config) *embed.Etcd { return awaitReady(t, launch(t, cfg)) }

func put(t *testing.T, e *embed.Etcd, key string) error {
	_, err := v3client.New(e.Server).Put(testContext(t), key, "v")
	return err
}

func TestWithoutListeners(t *testing.T) {
	for _, empty := range [][]url.URL{nil, {}} {
		ctx, cfg := testContext(t), newConfig(t)
		cfg.ListenClientUrls, cfg.AdvertiseClientUrls, cfg.ListenPeerUrls = empty, empty, empty
		cfg.MaxRequestBytes = 4 << 20
		e := launch(t, cfg)
		require.Empty(t, e.Clients)
		require.Empty(t, e.Peers)

		// The client needs no wait for the member, and lacks clientv3's limit of 2 MiB.
		c := v3client.New(e.Server)
		_, err := c.Put(ctx, "k", strings.Repeat("v", 3<<20))
		require.NoError(t, err)
		events := c.Watch(ctx, "k", clientv3.WithRev(1))
		require.Len(t, (<-events).Events, 1)
		require.Equal(t, e.Server.ID(), e.Server.Leader())

		e.Server.Stop()
		<-e.Server.StopNotify()
		_, err = c.Get(ctx, "k")
		require.ErrorIs(t, err, rpctypes.ErrStopped)
		require.ErrorIs(t, put(t, e, "k"), rpctypes.ErrStopped)
		for w := range events {
			require.Empty(t, w.Events)
		}
		require.NoError(t, ctx.Err())
		start(t, cfg).Close()
	}
}

// TestDroppedClients: etcd's clients cost nothing, so programs make many and close none.
func TestDroppedClients(t *testing.T) {
	const clients = 200
	e := start(t, newConfig(t))
	require.NoError(t, put(t, e, "k"))
	heap := func() int64 {
		var stats runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&stats)
		return int64(stats.HeapAlloc + stats.StackInuse)
	}
	before, goroutines := heap(), runtime.NumGoroutine()
	for range clients {
		require.NoError(t, put(t, e, "k"))
	}

	// An idle connection of gRPC has three goroutines. An open one has eight, and 600 KiB.
	require.Less(t, runtime.NumGoroutine()-goroutines, 4*clients)
	perClient := (heap() - before) / clients
	t.Logf("%d bytes and %d goroutines for each client", perClient, (runtime.NumGoroutine()-goroutines)/clients)
	require.Less(t, perClient, int64(100<<10))
}

// TestClientIsOrdinary: calls without a connection pass the checks of all others.
func TestClientIsOrdinary(t *testing.T) {
	ctx, cfg := testContext(t), newConfig(t)
	cfg.MaxRequestBytes, cfg.MaxTxnOps = 1000, 1
	c := v3client.New(start(t, cfg).Server)

	_, err := c.Put(ctx, "k", strings.Repeat("v", 2000))
	require.ErrorIs(t, err, rpctypes.ErrRequestTooLarge)
	_, err = c.Txn(ctx).Then(clientv3.OpGet("a"), clientv3.OpGet("b")).Commit()
	require.ErrorIs(t, err, rpctypes.ErrTooManyOps)

	_, err = c.Put(ctx, "k", "v")
	require.NoError(t, err)
	for range 2 {
		got, err := c.Get(ctx, "k")
		require.NoError(t, err)
		require.Equal(t, "v", string(got.Kvs[0].Value), "the response shares no memory with the store")
		got.Kvs[0].Value[0] = 'x'
	}

	canceled, cancel := context.WithCancel(ctx)
	cancel()
	_, err = c.Put(canceled, "k", "late")
	require.ErrorIs(t, err, context.Canceled)

	_, errUser := c.UserAdd(ctx, "root", "secret")
	_, errRole := c.UserGrantRole(ctx, "root", "root")
	_, errEnable := c.AuthEnable(ctx)
	login, errLogin := c.Authenticate(ctx, "root", "secret")
	require.NoError(t, errors.Join(errUser, errRole, errEnable, errLogin))
	token := metadata.Pairs(rpctypes.TokenFieldNameGRPC, login.Token)
	_, err = c.Get(metadata.NewIncomingContext(ctx, token), "k")
	require.ErrorIs(t, err, rpctypes.ErrUserEmpty, "the token of a request that the program serves does not count")
	_, err = c.Get(metadata.NewOutgoingContext(ctx, token), "k")
	require.NoError(t, err)
}

// TestClientConnection: programs written for version 1.1 may use what etcd's client lacks.
func TestClientConnection(t *testing.T) {
	ctx, c := testContext(t), v3client.New(start(t, newConfig(t)).Server)
	_, err := c.Status(ctx, c.Endpoints()[0])
	require.NoError(t, err)
	_, err = clientv3.RetryKVClient(c).Put(ctx, &pb.PutRequest{Key: []byte("k")})
	require.NoError(t, err)
}

// TestClosedClient: Close ends the watches and keep-alives of that client, and nothing else.
func TestClosedClient(t *testing.T) {
	ctx, e := testContext(t), start(t, newConfig(t))
	closed, other := v3client.New(e.Server), v3client.New(e.Server)
	lease, err := closed.Grant(ctx, 600)
	require.NoError(t, err)
	renewals, err := closed.KeepAlive(ctx, lease.ID)
	require.NoError(t, err)
	ended, events := closed.Watch(ctx, "k"), other.Watch(ctx, "k")

	closed.Close()
	for range renewals {
	}
	for range ended {
	}
	require.Error(t, closed.Ctx().Err())
	require.NoError(t, other.Ctx().Err())

	_, err = closed.Put(ctx, "k", "v")
	require.NoError(t, err)
	require.Len(t, (<-events).Events, 1)
	renewals, err = other.KeepAlive(ctx, lease.ID)
	require.NoError(t, err)
	require.NotNil(t, <-renewals)
}

// TestClientsWithStreamLimit: the watches of some clients do not block the requests of others.
func TestClientsWithStreamLimit(t *testing.T) {
	ctx, cfg := testContext(t), newConfig(t)
	cfg.MaxConcurrentStreams = 2
	e := start(t, cfg)
	for range cfg.MaxConcurrentStreams {
		require.True(t, (<-v3client.New(e.Server).Watch(ctx, "k", clientv3.WithCreatedNotify())).Created)
	}
	require.NoError(t, put(t, e, "k"))
}

// TestRelativePaths: paths keep the meaning that they had at the start.
func TestRelativePaths(t *testing.T) {
	slowtest.Skip(t)
	// Through a link, ".." is not the parent that $PWD suggests.
	dir, link := t.TempDir(), filepath.Join(t.TempDir(), "link")
	require.NoError(t, os.Mkdir(filepath.Join(dir, "work"), 0o700))
	require.NoError(t, os.Symlink(filepath.Join(dir, "work"), link))
	t.Chdir(link)

	ca := servertest.NewAuthority(t, "ca")
	cfg, err := embed.ConfigFromFile(servertest.WriteFile(t, dir, "etcd.yaml", []byte(
		"audit-level: write\naudit-policy: block\naudit-log: audit.log\nbackup-to: archive")))
	require.NoError(t, err)
	cfg.Dir, cfg.WalDir, cfg.ZapLoggerBuilder = "../data", "wal", embed.NewZapLoggerBuilder(zap.NewNop())
	cfg.ListenPeerUrls = nil
	listenForClients(cfg, "https")
	pair := ca.Issue("", []string{"127.0.0.1"})
	cfg.ClientTLSInfo.CertFile, cfg.ClientTLSInfo.KeyFile = pair.WriteFiles(".", "server")
	e := launch(t, cfg)

	elsewhere := t.TempDir()
	t.Chdir(elsewhere)
	require.NoError(t, put(t, awaitReady(t, e), "before-the-rotation"))

	next := servertest.NewAuthority(t, "next")
	next.Issue("", []string{"127.0.0.1"}).WriteFiles(link, "server")
	isRotated := func() bool {
		_, err := get(e, next.ClientConfig(nil), "/version")
		return err == nil
	}
	require.Eventually(t, isRotated, time.Minute, 10*time.Millisecond)
	require.NoError(t, put(t, e, "after-the-rotation"))
	hasBackup := func() bool {
		entries, _ := os.ReadDir(filepath.Join(link, "archive"))
		return len(entries) > 0
	}
	require.Eventually(t, hasBackup, time.Minute, 10*time.Millisecond)
	e.Close()

	require.DirExists(t, filepath.Join(dir, "data", "member"))
	audited, err := os.ReadFile(filepath.Join(link, "audit.log"))
	require.NoError(t, err)
	require.Contains(t, string(audited), "after-the-rotation")
	strays, err := os.ReadDir(elsewhere)
	require.NoError(t, err)
	require.Empty(t, strays)
}

// TestCluster uses certificates that the members accept only because of a field without a flag.
func TestCluster(t *testing.T) {
	dir, ca := t.TempDir(), servertest.NewAuthority(t, "ca")
	named := transport.TLSInfo{ServerName: "members.test", EmptyCN: true, SkipClientSANVerify: true}
	named.TrustedCAFile = servertest.WriteFile(t, dir, "ca.pem", ca.PEM())
	named.CertFile, named.KeyFile = ca.Issue("", []string{"members.test"}).WriteFiles(dir, "peer")
	selfSigned, err := transport.SelfCert(zap.NewNop(), dir, []string{"127.0.0.1:0"}, 1)
	require.NoError(t, err)

	for name, info := range map[string]transport.TLSInfo{"ServerName": named, "SelfCert": selfSigned} {
		t.Run(name, func(t *testing.T) {
			addresses := []string{servertest.Address(t), servertest.Address(t)}
			var members []*embed.Etcd
			for i, address := range addresses {
				cfg := newConfig(t)
				listenForClients(cfg, "http")
				cfg.Name, cfg.PeerTLSInfo = fmt.Sprint("m", i), info
				cfg.ListenPeerUrls = []url.URL{{Scheme: "https", Host: address}}
				cfg.AdvertisePeerUrls = cfg.ListenPeerUrls
				cfg.InitialCluster = "m0=https://" + addresses[0] + ",m1=https://" + addresses[1]
				members = append(members, launch(t, cfg))
			}

			for _, e := range members {
				cluster := awaitReady(t, e).Server.Cluster()
				require.Equal(t, members[0].Server.Cluster().ID(), cluster.ID())
				require.Len(t, cluster.Members(), 2)
				require.Nil(t, cluster.Member(1))
				require.Contains(t, cluster.ClientURLs(), "http://"+e.Clients[0].Addr().String())
				require.Contains(t, cluster.Member(e.Server.MemberID()).PeerURLs, "https://"+e.Peers[0].Addr().String())
			}
		})
	}
}

func TestErr(t *testing.T) {
	t.Run("deleted directory", func(t *testing.T) {
		e := start(t, newConfig(t))
		require.NoError(t, put(t, e, "k"))
		for ctx := testContext(t); os.RemoveAll(e.Config().Dir) != nil; { // the member may be creating a file
			require.NoError(t, ctx.Err())
		}
		e.Close()
		require.NoError(t, <-e.Err())
	})
	t.Run("maintenance afterwards", func(t *testing.T) {
		e, ctx := start(t, newConfig(t)), testContext(t)
		client := v3client.New(e.Server)
		e.Close()
		_, err := client.Status(ctx, "")
		require.ErrorIs(t, err, rpctypes.ErrStopped)
		require.NoError(t, ctx.Err())
	})
	t.Run("before the member is ready", func(t *testing.T) {
		cfg := newConfig(t)
		cfg.InitialCluster += ",absent=http://" + servertest.Address(t)
		e := launch(t, cfg)
		require.Zero(t, e.Server.Leader())
		require.Nil(t, e.Server.Cluster().Version())
		e.Close()
		require.NoError(t, <-e.Err())
	})
	t.Run("failure", func(t *testing.T) {
		cfg := newConfig(t)
		cfg.ListenPeerUrls = []url.URL{{Scheme: "http", Host: "127.0.0.1:0"}}
		e := start(t, cfg)
		require.NoError(t, e.Peers[0].Close())
		require.ErrorIs(t, <-e.Err(), net.ErrClosed)
		<-e.Server.StopNotify()
	})
}

func TestRefusals(t *testing.T) {
	certFile, keyFile := servertest.NewAuthority(t, "ca").Issue("a name", nil).WriteFiles(t.TempDir(), "peer")
	for want, change := range map[string]func(*embed.Config){
		"Config.Dir":           func(c *embed.Config) { c.Dir = "" },
		"--heartbeat-interval": func(c *embed.Config) { c.TickMs = 0 },
		"Config.UserHandlers":  func(c *embed.Config) { c.UserHandlers = map[string]http.Handler{"/a": nil} },
		"DiscoveryCfg.Auth":    func(c *embed.Config) { c.DiscoveryCfg.Auth.Token = "a" },
		"Config.ZapLoggerBuilder": func(c *embed.Config) {
			c.ZapLoggerBuilder = func(*embed.Config) error { return nil }
		},
		"Config.GRPCAdditionalServerOptions": func(c *embed.Config) {
			c.GRPCAdditionalServerOptions = []grpc.ServerOption{grpc.MaxRecvMsgSize(1)}
		},
		"Config.PeerTLSInfo: cert has non empty Common Name": func(c *embed.Config) {
			c.PeerTLSInfo = transport.TLSInfo{CertFile: certFile, KeyFile: keyFile, EmptyCN: true}
		},
	} {
		t.Run(want, func(t *testing.T) {
			cfg := newConfig(t)
			change(cfg)
			_, err := embed.StartEtcd(cfg)
			require.ErrorContains(t, err, want)
		})
	}
}

func get(e *embed.Etcd, cfg *tls.Config, path string) (status int, err error) {
	c := http.Client{Transport: &http.Transport{TLSClientConfig: cfg, DisableKeepAlives: true}, Timeout: time.Minute}
	resp, err := c.Get(e.Server.Cluster().ClientURLs()[0] + path)
	if err != nil {
		return 0, err
	}
	return resp.StatusCode, resp.Body.Close()
}

func TestUserHandlersWithAutoTLS(t *testing.T) {
	cfg := newConfig(t)
	listenForClients(cfg, "https")
	own := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusAccepted) })
	cfg.ClientAutoTLS, cfg.UserHandlers = true, map[string]http.Handler{"/app/": own, "/health": own}
	e := start(t, cfg)
	client, err := e.Config().ClientTLSInfo.ClientConfig()
	require.NoError(t, err)

	for path, want := range map[string]int{"/app/a": 202, "/health": 202, "/metrics": 200, "/other": 404} {
		status, err := get(e, client, path)
		require.NoError(t, err)
		require.Equal(t, want, status, path)
	}
}

func TestClientTLSInfo(t *testing.T) {
	dir, ca, cfg := t.TempDir(), servertest.NewAuthority(t, "ca"), newConfig(t)
	listenForClients(cfg, "https")
	info := &cfg.ClientTLSInfo
	info.CertFile, info.KeyFile = ca.Issue("server", []string{"127.0.0.1"}).WriteFiles(dir, "server")
	info.TrustedCAFile = servertest.WriteFile(t, dir, "ca.pem", ca.PEM())
	info.CipherSuites = []uint16{tls.TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384}
	info.EmptyCN = true    // etcd does not apply it to the certificate of a listener
	info.AllowedCN = "app" //nolint:staticcheck // as in etcd 3.5
	e := start(t, cfg)

	connect := func(name string, suite uint16) error {
		client := ca.ClientConfig(ca.Issue(name, nil))
		client.MaxVersion, client.CipherSuites = tls.VersionTLS12, []uint16{suite}
		_, err := get(e, client, "/version")
		return err
	}
	require.NoError(t, connect("app", info.CipherSuites[0]))
	require.Error(t, connect("other", info.CipherSuites[0]))
	require.Error(t, connect("app", tls.TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256))
}

func TestConfigFromFile(t *testing.T) {
	slowtest.Skip(t)
	dir, archive := t.TempDir(), t.TempDir()
	cfg, err := embed.ConfigFromFile(servertest.WriteFile(t, dir, "etcd.yaml", []byte(
		"auto-compaction-retention: 2h\nbackend-batch-limit: 5\nbackup-to: file://"+archive)))
	require.NoError(t, err)
	cfg.Dir, cfg.LogOutputs = t.TempDir(), []string{filepath.Join(dir, "log")}
	cfg.ListenClientUrls, cfg.ListenPeerUrls = nil, nil
	e := start(t, new(*cfg))

	require.Equal(t, 2*time.Hour, e.Server.Cfg.AutoCompactionRetention)
	require.Equal(t, 7*time.Second, e.Server.Cfg.ReqTimeout())
	hasBackup := func() bool {
		entries, _ := os.ReadDir(archive)
		return len(entries) > 0
	}
	require.Eventually(t, hasBackup, time.Minute, 10*time.Millisecond)

	e.Close()
	e.GetLogger().Info("a line of the program")
	log, err := os.ReadFile(cfg.LogOutputs[0])
	require.NoError(t, err)
	require.Contains(t, string(log), `"setting has no effect","flag":"backend-batch-limit"`)
	require.Contains(t, string(log), "a line of the program")
}

func TestDefaultRegistry(t *testing.T) {
	// A registry remembers the names that earlier tests have used.
	registry, former := prometheus.NewRegistry(), prometheus.DefaultRegisterer
	prometheus.DefaultRegisterer = registry
	t.Cleanup(func() { prometheus.DefaultRegisterer = former })
	registry.MustRegister(
		prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: "etcd_server_is_leader"}, func() float64 { return 7 }))
	gather := func() map[string]float64 {
		families, err := registry.Gather()
		require.NoError(t, err)
		values := map[string]float64{}
		for _, f := range families {
			values[f.GetName()] = f.GetMetric()[0].GetGauge().GetValue() + f.GetMetric()[0].GetCounter().GetValue()
		}
		return values
	}

	first := start(t, newConfig(t))
	start(t, newConfig(t)).Close()
	require.NotPanics(t, func() { promhttp.Handler() })
	require.NoError(t, put(t, first, "k"))
	require.Subset(t, gather(),
		map[string]float64{"etcd_server_has_leader": 1, "etcd_mvcc_put_total": 1, "etcd_server_is_leader": 7})
	require.Contains(t, gather(), "dolmen_engine_disk_bytes")

	first.Close()
	require.NotContains(t, gather(), "etcd_server_has_leader")
	start(t, newConfig(t))
	require.Subset(t, gather(), map[string]float64{"etcd_server_has_leader": 1, "etcd_mvcc_put_total": 0})
}

// TestNoDeadMetrics: these packages of etcd would take the names of the member's metrics.
func TestNoDeadMetrics(t *testing.T) {
	linked, err := exec.Command("go", "list", "-deps", "../v3client").Output()
	require.NoError(t, err)
	require.Contains(t, string(linked), "/internal/server\n")
	require.NotRegexp(t, `(?m)/server/v3/(.*/)?(embed|etcdserver|membership|mvcc|backend|lease|auth)$`, string(linked))
}

func TestMigrateBack(t *testing.T) {
	ctx, cfg := testContext(t), newConfig(t)
	cfg.WalDir = filepath.Join(t.TempDir(), "wal")
	_, err := embed.MigrateBack(ctx, cfg.Dir, cfg.WalDir)
	require.ErrorIs(t, err, datadir.ErrForeign)
	e := start(t, cfg)
	require.NoError(t, put(t, e, "k"))
	e.Close()

	done, err := embed.MigrateBack(ctx, cfg.Dir, cfg.WalDir)
	require.NoError(t, err)
	require.Positive(t, done.NeededQuotaBytes)
	require.FileExists(t, filepath.Join(cfg.Dir, "member", "snap", "db"))
	done, err = embed.MigrateBack(ctx, cfg.Dir, cfg.WalDir)
	require.NoError(t, err)
	require.True(t, done.Unchanged)

	got, err := v3client.New(start(t, cfg).Server).Get(ctx, "k")
	require.NoError(t, err)
	require.Len(t, got.Kvs, 1)
}
