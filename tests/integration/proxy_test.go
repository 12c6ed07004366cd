package integration

import (
	"context"
	"crypto/sha256"
	"crypto/tls"
	"fmt"
	"io"
	"net/http"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/tests/harness"
)

const (
	grpcProxy = "grpc-proxy"
	gateway   = "gateway"
)

// startBehind starts a member of ours at an address that stays the same when it starts again.
func startBehind(t *testing.T, more ...string) (member *harness.Server, address string) {
	t.Helper()
	address = servertest.Address(t)
	return harness.Start(t, harness.Dolmen, harness.Options{
		NoFsync: true,
		Args: append([]string{"--listen-client-urls=http://" + address, "--advertise-client-urls=http://" + address},
			more...),
	}), address
}

// TestProxyCtl: etcdctl prints through a proxy what it prints without one, also with a namespace.
func TestProxyCtl(t *testing.T) {
	for name, use := range map[string]func(*ctl){
		"keys": useKeys, "leases": useLeases, "watches": func(c *ctl) { useWatches(c, 6) }, "locks": useLocks,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			printed := func(flags ...string) []string {
				c := newCtl(t, harness.Start(t, harness.Dolmen, harness.Options{NoFsync: true}), "simple", false)
				if len(flags) > 0 {
					c.endpoint = startProxy(t, harness.Dolmen, grpcProxy,
						append(flags, "--endpoints="+c.server.Endpoint())...).address
				}
				use(c)
				return c.lines
			}
			want := printed()
			for _, flags := range [][]string{
				{"--advertise-client-url="},
				{"--namespace=tenant/", "--experimental-serializable-ordering"},
			} {
				compareLines(t, fmt.Sprintf("ours behind a proxy with %v", flags), want, printed(flags...))
			}
		})
	}
}

// TestProxies: what clients need most works through our proxy and through etcd's.
func TestProxies(t *testing.T) {
	for _, kind := range []harness.Kind{harness.Etcd, harness.Dolmen} {
		t.Run(kind.String(), func(t *testing.T) {
			t.Parallel()
			_, member := startBehind(t)
			c, ctx := newClient(t, startProxy(t, kind, grpcProxy, "--endpoints="+member).address)
			for i := range 5 {
				_, err := c.Put(ctx, "k", fmt.Sprint(i))
				require.NoError(t, err)
			}
			got, err := c.Get(ctx, "k")
			require.NoError(t, err)
			require.Equal(t, "4", string(got.Kvs[0].Value))
			last := got.Header.Revision

			_, err = c.Compact(ctx, last-1)
			require.NoError(t, err)
			compacted := <-c.Watch(ctx, "k", clientv3.WithRev(last-2))
			require.ErrorIs(t, compacted.Err(), rpctypes.ErrCompacted)
			require.Equal(t, last-1, compacted.CompactRevision)
			// etcd's proxy may add a watch of the same range to the one that has just ended.
			old := <-c.Watch(ctx, "k", clientv3.WithRange("l"), clientv3.WithRev(last-1))
			require.NoError(t, old.Err())
			require.Equal(t, last-1, old.Events[0].Kv.ModRevision)

			session, err := concurrency.NewSession(c, concurrency.WithTTL(5))
			require.NoError(t, err)
			alive, err := c.KeepAliveOnce(ctx, session.Lease())
			require.NoError(t, err)
			require.Equal(t, int64(5), alive.TTL)
			mutex := concurrency.NewMutex(session, "lock")
			require.NoError(t, mutex.Lock(ctx))
			held, err := c.Get(ctx, "lock", clientv3.WithPrefix())
			require.NoError(t, err)
			require.Len(t, held.Kvs, 1)
			require.Equal(t, int64(session.Lease()), held.Kvs[0].Lease)
			require.NoError(t, session.Close())
			held, err = c.Get(ctx, "lock", clientv3.WithPrefix())
			require.NoError(t, err)
			require.Empty(t, held.Kvs)
		})
	}
}

// TestProxyIsNeverBehind: a serializable read through the proxy has what another client wrote, and
// a progress request is answered with the revision to which the watch has come.
func TestProxyIsNeverBehind(t *testing.T) {
	t.Parallel()
	_, member := startBehind(t)
	direct, ctx := newClient(t, member)
	c, _ := newClient(t, startProxy(t, harness.Dolmen, grpcProxy, "--endpoints="+member).address)
	watch := c.Watch(ctx, "other", clientv3.WithCreatedNotify())
	require.True(t, (<-watch).Created)
	for i := range 20 {
		put, err := direct.Put(ctx, "k", fmt.Sprint(i))
		require.NoError(t, err)
		got, err := c.Get(ctx, "k", clientv3.WithSerializable())
		require.NoError(t, err)
		require.Equal(t, fmt.Sprint(i), string(got.Kvs[0].Value))
		require.NoError(t, c.RequestProgress(ctx))
		progress := <-watch
		require.True(t, progress.IsProgressNotify())
		require.Equal(t, put.Header.Revision, progress.Header.Revision)
	}
}

// TestProxyRestarts: a watch through the proxy has each event once and in order while the member
// behind it is killed and starts again, and a lease that is kept alive lives on.
func TestProxyRestarts(t *testing.T) {
	t.Parallel()
	for _, command := range []string{grpcProxy, gateway} {
		t.Run(command, func(t *testing.T) {
			t.Parallel()
			member, address := startBehind(t)
			c, ctx := newClient(t, startProxy(t, harness.Dolmen, command, "--endpoints="+address).address)
			session, err := concurrency.NewSession(c, concurrency.WithTTL(60))
			require.NoError(t, err)
			const writes = 600
			ended := make(chan error, 1)
			go func() {
				for i := 0; i < writes && ctx.Err() == nil; {
					if _, err := c.Put(ctx, "k", fmt.Sprint(i)); err == nil {
						i++
						continue
					}
					_, _ = c.Get(ctx, "k") // which the client repeats for a while
				}
				_, err := c.Put(ctx, "k", "the end")
				ended <- err
			}()
			var seen []string
			about := func(e *clientv3.Event) string { return fmt.Sprintf("%d %s", e.Kv.ModRevision, e.Kv.Value) }
			watch := c.Watch(ctx, "k", clientv3.WithRev(1))
			for restarts := 0; !slices.ContainsFunc(seen, func(s string) bool {
				return strings.HasSuffix(s, "the end")
			}); {
				resp, ok := <-watch
				require.True(t, ok)
				require.NoError(t, resp.Err())
				for _, e := range resp.Events {
					seen = append(seen, about(e))
				}
				if len(seen) > 150*(restarts+1) && restarts < 3 {
					restarts++
					member.Kill()
					member.Restart()
				}
			}
			require.NoError(t, <-ended)
			var want []string
			direct, _ := newClient(t, address)
			for history := direct.Watch(ctx, "k", clientv3.WithRev(1)); len(want) < len(seen); {
				resp := <-history
				require.NoError(t, resp.Err())
				for _, e := range resp.Events {
					want = append(want, about(e))
				}
			}
			require.Equal(t, want, seen)
			_, err = c.KeepAliveOnce(ctx, session.Lease())
			require.NoError(t, err)
		})
	}
}

// TestProxyKeepsUsers: each client of a proxy is the user that it is without one.
func TestProxyKeepsUsers(t *testing.T) {
	t.Parallel()
	_, member := startBehind(t)
	address := startProxy(t, harness.Dolmen, grpcProxy, "--endpoints="+member).address
	c, ctx := newClient(t, address)
	for _, user := range []string{"root", "reader"} {
		_, err := c.UserAdd(ctx, user, "secret")
		require.NoError(t, err)
		_, err = c.RoleAdd(ctx, user)
		require.NoError(t, err)
		_, err = c.UserGrantRole(ctx, user, user)
		require.NoError(t, err)
	}
	_, err := c.RoleGrantPermission(ctx, "reader", "k", "", clientv3.PermissionType(clientv3.PermRead))
	require.NoError(t, err)
	_, err = c.AuthEnable(ctx)
	require.NoError(t, err)
	as := func(user string) *clientv3.Client {
		signedIn, err := clientv3.New(clientv3.Config{
			Endpoints: []string{address},
			Username:  user,
			Password:  "secret",
			Logger:    zap.NewNop(),
		})
		require.NoError(t, err)
		t.Cleanup(func() { signedIn.Close() })
		return signedIn
	}
	root, reader := as("root"), as("reader")
	_, err = root.Put(ctx, "k", "v")
	require.NoError(t, err)
	_, err = reader.Get(ctx, "k")
	require.NoError(t, err)
	_, err = reader.Put(ctx, "k", "v")
	require.ErrorIs(t, err, rpctypes.ErrPermissionDenied)
	_, err = c.Get(ctx, "k")
	require.ErrorIs(t, err, rpctypes.ErrUserEmpty)
	watch := <-reader.Watch(ctx, "other")
	require.ErrorContains(t, watch.Err(), "permission denied")
}

// TestProxyRegisters: proxies of both programs that share a --resolver-prefix list each other as
// members, until they end.
func TestProxyRegisters(t *testing.T) {
	t.Parallel()
	_, member := startBehind(t)
	flags := []string{"--endpoints=" + member, "--resolver-prefix=proxies", "--resolver-ttl=60"}
	theirs := startProxy(t, harness.Etcd, grpcProxy, flags...)
	direct, ctx := newClient(t, member)
	registered := direct.Watch(ctx, "proxies/", clientv3.WithPrefix(), clientv3.WithRev(1))
	urls := func(address string) (all []string) {
		c, _ := newClient(t, address)
		resp, err := c.MemberList(ctx)
		require.NoError(t, err)
		for _, m := range resp.Members {
			require.NotEmpty(t, m.Name)
			all = append(all, m.ClientURLs...)
		}
		return all
	}
	var ours *proxy
	t.Run("while ours runs", func(t *testing.T) {
		ours = startProxy(t, harness.Dolmen, grpcProxy, flags...)
		for seen := 0; seen < 2; {
			seen += len((<-registered).Events)
		}
		both := []string{ours.address, theirs.address}
		require.ElementsMatch(t, both, urls(ours.address))
		require.Eventually(t, func() bool { return len(urls(theirs.address)) == 2 }, answerPatience, answerPatience/100,
			"etcd's follows in the background")
		require.ElementsMatch(t, both, urls(theirs.address))
	})
	resp := <-registered
	require.Equal(t, clientv3.EventTypeDelete, resp.Events[0].Type)
	require.Equal(t, "proxies/"+ours.address, string(resp.Events[0].Kv.Key))
}

// TestProxyPages: health and metrics are at etcd's paths, on both addresses.
func TestProxyPages(t *testing.T) {
	t.Parallel()
	member, address := startBehind(t)
	metrics := servertest.Address(t)
	theirs := "http://" + startProxy(t, harness.Etcd, grpcProxy, "--endpoints="+address).address
	ours := "http://" + startProxy(t, harness.Dolmen, grpcProxy, "--endpoints="+address,
		"--metrics-addr=http://"+metrics).address
	get := func(url string) (status int, kind, body string) {
		ctx, cancel := context.WithTimeout(t.Context(), answerPatience)
		defer cancel()
		req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, http.NoBody)
		require.NoError(t, err)
		resp, err := http.DefaultClient.Do(req)
		require.NoError(t, err, url)
		defer resp.Body.Close()
		text, err := io.ReadAll(resp.Body)
		require.NoError(t, err)
		return resp.StatusCode, resp.Header.Get("Content-Type"), string(text)
	}
	for _, path := range []string{"/health", "/nothing", "/"} {
		status, kind, body := get(theirs + path)
		for _, base := range []string{ours, "http://" + metrics} {
			gotStatus, gotKind, gotBody := get(base + path)
			require.Equal(t, []any{status, kind, body}, []any{gotStatus, gotKind, gotBody}, base+path)
		}
	}
	for _, base := range []string{ours, "http://" + metrics} {
		_, _, body := get(base + "/metrics")
		require.Contains(t, body, "etcd_server_has_leader 1\n")
		_, _, body = get(base + "/proxy/metrics")
		require.NotContains(t, body, "etcd_server_has_leader")
		require.Contains(t, body, "grpc_server_handled_total")
		status, _, body := get(base + "/proxy/health")
		require.Equal(t, http.StatusOK, status, body)
	}
	member.Kill()
	status, _, _ := get(ours + "/health")
	require.Equal(t, http.StatusServiceUnavailable, status)
}

// TestProxyTLS: clients and members are reached over TLS, each with certificates of its own, and a
// revoked client is refused.
func TestProxyTLS(t *testing.T) {
	t.Parallel()
	members, clients := harness.NewTLSFiles(t), harness.NewTLSFiles(t)
	member := harness.Start(t, harness.Dolmen, harness.Options{NoFsync: true, Args: members.ArgsWithClients(),
		TLS: members.Authority.ClientConfig(members.Authority.Issue("root", nil))})
	certificate, key := members.Authority.Issue("", nil).WriteFiles(members.Dir, "proxy")
	good, revoked := clients.Authority.Issue("good", nil), clients.Authority.Issue("revoked", nil)
	p := startProxy(t, harness.Dolmen, grpcProxy,
		append([]string{"--endpoints=" + member.URL(), "--cacert=" + members.CAFile, "--cert=" + certificate,
			"--key=" + key, "--trusted-ca-file=" + clients.CAFile, "--tls-min-version=TLS1.3",
			"--client-crl-file=" + servertest.WriteFile(t, clients.Dir, "revoked.crl",
				clients.Authority.RevocationList(revoked))}, clients.Args...)...)
	c, err := clientv3.New(clientv3.Config{
		Endpoints: []string{"https://" + p.address},
		TLS:       clients.Authority.ClientConfig(good),
		Logger:    zap.NewNop(),
	})
	require.NoError(t, err)
	defer c.Close()
	ctx, cancel := context.WithTimeout(t.Context(), testDeadline)
	defer cancel()
	_, err = c.Put(ctx, "k", "v")
	require.NoError(t, err)
	for _, pair := range []*servertest.Pair{nil, revoked} {
		conn, err := (&tls.Dialer{Config: clients.Authority.ClientConfig(pair)}).DialContext(ctx, "tcp", p.address)
		require.NoError(t, err, "with TLS 1.3 a client learns later that it is refused")
		require.NoError(t, conn.SetReadDeadline(time.Now().Add(answerPatience)))
		_, err = conn.Read(make([]byte, 1))
		require.Error(t, err)
		require.NotErrorIs(t, err, os.ErrDeadlineExceeded)
		require.NoError(t, conn.Close())
	}
	old := clients.Authority.ClientConfig(good)
	old.MaxVersion = tls.VersionTLS12
	_, err = (&tls.Dialer{Config: old}).DialContext(ctx, "tcp", p.address)
	require.ErrorContains(t, err, "protocol version")
	named, namedKey := members.Authority.Issue("root", nil).WriteFiles(members.Dir, "named")
	program, err := harness.DolmenPath()
	require.NoError(t, err)
	text := runCommand(t, nil, program, grpcProxy, "start", "--listen-addr=127.0.0.1:0", "--cacert="+members.CAFile,
		"--cert="+named, "--key="+namedKey)
	require.Contains(t, text, "cert has non empty Common Name (root)")
	require.Contains(t, text, "exit status 1")
}

// TestProxyGeneratesCertificate: with --auto-tls clients need no files to be made for the proxy,
// and with --insecure-skip-tls-verify the proxy needs none to reach the members.
func TestProxyGeneratesCertificate(t *testing.T) {
	t.Parallel()
	members, address, metrics := harness.NewTLSFiles(t), servertest.Address(t), servertest.Address(t)
	harness.Start(t, harness.Dolmen, harness.Options{
		NoFsync: true,
		TLS:     members.Authority.ClientConfig(nil),
		Args: append([]string{
			"--listen-client-urls=https://" + address, "--advertise-client-urls=https://" + address,
		}, members.Args...),
	})
	p := startProxy(t, harness.Dolmen, grpcProxy, "--endpoints=https://"+address,
		"--insecure-skip-tls-verify", "--auto-tls",
		"--tls-max-version=TLS1.2", "--metrics-addr=https://"+metrics, "--debug",
		"--endpoints-auto-sync-interval=100ms")
	any := &tls.Config{InsecureSkipVerify: true}
	for _, served := range []string{p.address, metrics} {
		conn, err := (&tls.Dialer{Config: any}).DialContext(t.Context(), "tcp", served)
		require.NoError(t, err)
		require.Equal(t, uint16(tls.VersionTLS12), conn.(*tls.Conn).ConnectionState().Version)
		require.NoError(t, conn.Close())
	}
	c, err := clientv3.New(clientv3.Config{Endpoints: []string{"https://" + p.address}, TLS: any, Logger: zap.NewNop()})
	require.NoError(t, err)
	defer c.Close()
	ctx, cancel := context.WithTimeout(t.Context(), testDeadline)
	defer cancel()
	_, err = c.Put(ctx, "k", "v")
	require.NoError(t, err)
	require.Eventually(t, func() bool { return strings.Contains(p.log(), "set etcd endpoints by autoSync") },
		answerPatience, answerPatience/1000,
		"a line of level debug says that the proxy has asked for the members")
	_, err = c.Put(ctx, "k", "v")
	require.NoError(t, err)
}

// TestProxyServices: what a member offers besides keys and leases is there behind a proxy: its
// locks, elections and snapshots.
func TestProxyServices(t *testing.T) {
	t.Parallel()
	_, member := startBehind(t)
	c, ctx := newClient(t, startProxy(t, harness.Dolmen, grpcProxy, "--endpoints="+member).address)
	lease, err := c.Grant(ctx, 60)
	require.NoError(t, err)
	locks, elections := v3lockpb.NewLockClient(c.ActiveConnection()),
		v3electionpb.NewElectionClient(c.ActiveConnection())
	held, err := locks.Lock(ctx, &v3lockpb.LockRequest{Name: []byte("lock"), Lease: int64(lease.ID)})
	require.NoError(t, err)
	_, err = locks.Unlock(ctx, &v3lockpb.UnlockRequest{Key: held.Key})
	require.NoError(t, err)
	observed, err := elections.Observe(ctx, &v3electionpb.LeaderRequest{Name: []byte("office")})
	require.NoError(t, err)
	_, err = elections.Campaign(ctx, &v3electionpb.CampaignRequest{
		Name:  []byte("office"),
		Lease: int64(lease.ID),
		Value: []byte("one"),
	})
	require.NoError(t, err)
	leader, err := observed.Recv()
	require.NoError(t, err)
	require.Equal(t, "one", string(leader.Kv.Value))

	snapshot, err := c.Snapshot(ctx)
	require.NoError(t, err)
	content, err := io.ReadAll(snapshot)
	require.NoError(t, err)
	sum := sha256.Sum256(content[:len(content)-sha256.Size])
	require.Equal(t, sum[:], content[len(content)-sha256.Size:])
	status, err := c.Status(ctx, c.Endpoints()[0])
	require.NoError(t, err)
	require.Equal(t, status.Leader, status.Header.MemberId)
}

// TestGatewayRetryDelay: the gateway leaves out a member that cannot be reached for --retry-delay.
func TestGatewayRetryDelay(t *testing.T) {
	t.Parallel()
	_, member := startBehind(t)
	p := startProxy(t, harness.Dolmen, gateway, "--endpoints="+servertest.Address(t)+","+member, "--retry-delay=7s")
	for range 2 { // one of them is for the member that is not there
		c, ctx := newClient(t, p.address)
		_, err := c.Put(ctx, "k", "v")
		require.NoError(t, err)
	}
	require.Eventually(t, func() bool {
		return regexp.MustCompile(`"deactivated endpoint".*"interval":"7s"`).MatchString(p.log())
	},
		answerPatience, answerPatience/1000)
}

// flagOfHelp matches a flag in cobra's help, with its default.
var flagOfHelp = regexp.MustCompile(`(?m)^ +(?:-\w, )?--([a-z0-9-]+).*?(?:\(default ([^()]*)\))?$`)

// TestProxyFlags: our commands have each flag of etcd's, with its default.
func TestProxyFlags(t *testing.T) {
	t.Parallel()
	etcd, err := harness.EtcdPath()
	require.NoError(t, err)
	ours, err := harness.DolmenPath()
	require.NoError(t, err)
	for _, command := range []string{grpcProxy, gateway} {
		flags := func(path string) map[string]string {
			all := map[string]string{}
			for _, found := range flagOfHelp.FindAllStringSubmatch(runCommand(t, nil, path, command, "start", "--help"),
				-1) {
				all[found[1]] = found[2]
			}
			return all
		}
		want := flags(etcd)
		require.Greater(t, len(want), 7)
		if command == grpcProxy {
			require.Empty(t, want["dial-keepalive-time"], "no pings")
			for _, own := range []string{"user", "cluster-key", "cluster-key-hosts", "accept-open"} {
				want[own] = "" // etcd's lacks it
			}
			// without them a watch would never notice that a member's machine is gone
			want["dial-keepalive-time"] = "30s"
		}
		require.Equal(t, want, flags(ours))
	}
}

// TestProxyFollowsMembers: the proxy learns the members, also while authentication is on if it has
// a user, and its log names them. Without a user the log says what to do.
func TestProxyFollowsMembers(t *testing.T) {
	t.Parallel()
	_, address := startBehind(t, "--bcrypt-cost=4")
	sync := "--endpoints-auto-sync-interval=50ms"
	other := "127.0.0.1" + address[strings.LastIndexByte(address, ':'):]
	start := func(kind harness.Kind, args ...string) *proxy {
		return startProxy(t, kind, grpcProxy,
			append([]string{"--endpoints=localhost" + address[strings.LastIndexByte(address, ':'):], sync}, args...)...)
	}
	logs := func(p *proxy, text string) {
		t.Helper()
		require.Eventually(t, func() bool { return strings.Contains(p.log(), text) }, answerPatience,
			answerPatience/1000, text)
	}
	for _, kind := range []harness.Kind{harness.Etcd, harness.Dolmen} {
		logs(start(kind), other)
	}
	c, ctx := newClient(t, address)
	for _, step := range []func() error{
		func() error { return errorOf(c.UserAdd(ctx, "root", "secret")) },
		func() error { return errorOf(c.RoleAdd(ctx, "root")) },
		func() error { return errorOf(c.UserGrantRole(ctx, "root", "root")) },
		func() error { return errorOf(c.AuthEnable(ctx)) },
	} {
		require.NoError(t, step())
	}
	logs(start(harness.Dolmen), "authentication is on; name a user for the proxy with --user")
	p := start(harness.Dolmen, "--user=root:secret", "--resolver-prefix=proxies", "--resolver-ttl=10")
	logs(p, other)
	logs(p, "registered this proxy")
	require.NotContains(t, p.log(), "secret")

	// Clients do not get the proxy's rights.
	anonymous, ctx := newClient(t, p.address)
	require.ErrorIs(t, errorOf(anonymous.Get(ctx, "k")), rpctypes.ErrUserEmpty)
}
