package start_test

import (
	"context"
	"fmt"
	"net"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
	"go.uber.org/zap/zaptest/observer"

	"github.com/dolmen-io/dolmen/embed"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/server/start"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
)

// patience is how long what must happen may take on a busy machine.
const patience = time.Minute

func testContext(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	t.Cleanup(cancel)
	return ctx
}

// registry is a member in which others register.
type registry struct {
	t *testing.T
	*clientv3.Client
	endpoints []string
}

func startRegistry(t *testing.T, change ...func(*embed.Config)) *registry {
	t.Helper()
	cfg := embed.NewConfig()
	cfg.DataDir, cfg.StorageEngine = t.TempDir(), embed.EngineMemory
	cfg.Flags = []string{"--unsafe-no-fsync", "--bcrypt-cost=4"}
	for _, c := range change {
		c(cfg)
	}
	m, err := embed.Start(testContext(t), cfg)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, m.Close(context.Background())) })
	c, err := m.Client()
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, c.Close()) })
	return &registry{t: t, Client: c, endpoints: m.Endpoints()}
}

func (r *registry) put(key, value string) {
	r.t.Helper()
	_, err := r.Put(testContext(r.t), key, value)
	require.NoError(r.t, err)
}

func (r *registry) size(token, size string) { r.put("/_etcd/registry/"+token+"/_config/size", size) }

// registered returns the keys of members below a token.
func (r *registry) registered(token string) (keys []string) {
	r.t.Helper()
	res, err := r.Get(testContext(r.t), "/_etcd/registry/"+token+"/members/", clientv3.WithPrefix())
	require.NoError(r.t, err)
	for _, kv := range res.Kvs {
		keys = append(keys, string(kv.Key))
	}
	return keys
}

func (r *registry) config(token string) start.Registry {
	return start.Registry{Token: token, Client: clientv3.ConfigSpec{
		Endpoints: r.endpoints, RequestTimeout: 5 * time.Second, DialTimeout: 2 * time.Second,
		KeepAliveTime: 10 * time.Second, KeepAliveTimeout: 6 * time.Second,
		Secure: &clientv3.SecureConfig{InsecureTransport: true},
	}}
}

func member(n int) config.InitialCluster {
	m := membership.Member{
		ID:       uint64(0xa0 + n),
		Name:     fmt.Sprintf("m%d", n),
		PeerURLs: []string{fmt.Sprintf("http://127.0.0.1:%d", 12000+n)},
	}
	return config.InitialCluster{Members: []membership.Member{m}, Self: m}
}

// joined is the result of Registry.Join.
type joined struct {
	cluster string
	err     error
}

// join begins to join.
func join(ctx context.Context, cfg start.Registry, m config.InitialCluster, lg *zap.Logger) <-chan joined {
	done := make(chan joined, 1)
	go func() {
		cluster, err := cfg.Join(ctx, lg, m)
		done <- joined{cluster, err}
	}()
	return done
}

func awaitLine(t *testing.T, lines *observer.ObservedLogs, text string) {
	t.Helper()
	require.Eventually(t, func() bool { return lines.FilterMessage(text).Len() > 0 }, patience, time.Millisecond)
}

func TestJoin(t *testing.T) {
	s, ctx := startRegistry(t), testContext(t)
	s.size("t", "3")
	core, lines := observer.New(zapcore.InfoLevel)
	first := join(ctx, s.config("t"), member(1), zap.New(core))
	awaitLine(t, lines, "waiting for peers from discovery service")
	second := join(ctx, s.config("t"), member(0), zap.New(core))
	require.Eventually(t, func() bool { return len(s.registered("t")) == 2 }, patience, time.Millisecond)
	third := join(ctx, s.config("t"), member(2), zap.NewNop())
	for _, done := range []<-chan joined{first, second, third} {
		got := <-done
		require.NoError(t, got.err)
		require.Equal(t, "m1=http://127.0.0.1:12001,m0=http://127.0.0.1:12000,m2=http://127.0.0.1:12002",
			got.cluster, "by age")
	}
	require.Equal(t, []string{
		"/_etcd/registry/t/members/a0", "/_etcd/registry/t/members/a1", "/_etcd/registry/t/members/a2",
	}, s.registered("t"))
	waits := lines.FilterMessage("waiting for peers from discovery service").All()
	require.Equal(t, int64(1), waits[0].ContextMap()["found-peers"])
	require.Equal(t, int64(3), waits[0].ContextMap()["clusterSize"])

	// One that comes too late leaves no trace, one that was there keeps its place.
	_, err := s.config("t").Join(ctx, zap.NewNop(), member(3))
	require.ErrorIs(t, err, start.ErrRegistryFull)
	require.ErrorIs(t, err, start.ErrRegistry)
	require.ErrorContains(t, err, "discovery: cluster is full: its 3 members are m1=http://127.0.0.1:12001 m0=")
	require.Len(t, s.registered("t"), 3)
	got := <-join(ctx, s.config("t"), member(0), zap.NewNop())
	require.NoError(t, got.err)
	require.Equal(t, "m1=http://127.0.0.1:12001,m0=http://127.0.0.1:12000,m2=http://127.0.0.1:12002", got.cluster)
}

// TestJoinTogether registers more members at once than the cluster has room for. It fills up, and
// its members agree on the list.
func TestJoinTogether(t *testing.T) {
	const size, all = 3, 6
	s, ctx := startRegistry(t), testContext(t)
	s.size("t", fmt.Sprint(size))
	var wg sync.WaitGroup
	results := make([]joined, all)
	for i := range all {
		wg.Go(func() { results[i] = <-join(ctx, s.config("t"), member(i), zap.NewNop()) })
	}
	wg.Wait()
	clusters, full := map[string]int{}, 0
	for _, r := range results {
		if r.err == nil {
			clusters[r.cluster]++
			continue
		}
		require.ErrorIs(t, r.err, start.ErrRegistryFull)
		full++
	}
	require.Len(t, clusters, 1)
	require.Equal(t, all-size, full)
}

func TestJoinFails(t *testing.T) {
	s := startRegistry(t)
	for name, tc := range map[string]struct {
		size    string
		there   map[string]string // key below members/ to value
		is      error
		text    string
		members int
	}{
		"no size": {
			is:   start.ErrSizeNotFound,
			text: "write the number of members to /_etcd/registry/no size/_config/size",
		},
		"size is a word":  {size: "three", is: start.ErrBadSize, text: `is "three", which is not a positive number`},
		"size is nothing": {size: "0", is: start.ErrBadSize},
		"size is less":    {size: "-1", is: start.ErrBadSize},
		"the same name": {
			size:    "2",
			there:   map[string]string{"1": "m0=http://h:1"},
			is:      start.ErrDuplicateMember,
			members: 2,
			text:    `/_etcd/registry/the same name/members/1 and /_etcd/registry/the same name/members/a0 are both called "m0"`,
		},
		"the same URL": {
			size:    "2",
			there:   map[string]string{"1": "x=http://127.0.0.1:12000"},
			is:      start.ErrDuplicateMember,
			members: 2,
			text:    "are both at http://127.0.0.1:12000",
		},
		"no URL": {
			size:    "2",
			there:   map[string]string{"1": "x=h"},
			is:      start.ErrInvalidPeerURL,
			members: 2,
			text:    `/members/1 is "x=h"`,
		},
		"full with a leader": {
			size:    "1",
			there:   map[string]string{"1": "x=http://h:1"},
			is:      start.ErrRegistryFull,
			members: 1,
		},
	} {
		t.Run(name, func(t *testing.T) {
			if tc.size != "" {
				s.size(name, tc.size)
			}
			for key, value := range tc.there {
				s.put("/_etcd/registry/"+name+"/members/"+key, value)
			}
			_, err := s.config(name).Join(testContext(t), zap.NewNop(), member(0))
			require.ErrorIs(t, err, tc.is)
			require.ErrorContains(t, err, tc.text)
			require.Len(t, s.registered(name), tc.members)
		})
	}
}

// TestNonsenseIsNoMember: a malformed registration takes no member's place.
func TestNonsenseIsNoMember(t *testing.T) {
	s := startRegistry(t)
	s.size("t", "1")
	s.put("/_etcd/registry/t/members/1", "nonsense")
	core, lines := observer.New(zapcore.WarnLevel)
	got := <-join(testContext(t), s.config("t"), member(0), zap.New(core))
	require.NoError(t, got.err)
	require.Equal(t, member(0).String(), got.cluster)
	require.NotZero(t, lines.FilterMessage("invalid peer info returned from discovery service").Len())
}

// TestJoinEndsWithContext: a member that waits for others, or for the discovery service, can be
// stopped and can join again.
func TestJoinEndsWithContext(t *testing.T) {
	s := startRegistry(t)
	s.size("t", "2")
	ctx, cancel := context.WithCancel(t.Context())
	core, lines := observer.New(zapcore.InfoLevel)
	waiting := join(ctx, s.config("t"), member(0), zap.New(core))
	awaitLine(t, lines, "waiting for peers from discovery service")
	cancel()
	require.ErrorIs(t, (<-waiting).err, context.Canceled)

	again := join(testContext(t), s.config("t"), member(0), zap.NewNop())
	other := <-join(testContext(t), s.config("t"), member(1), zap.NewNop())
	require.NoError(t, other.err)
	require.Equal(t, other, <-again)
	require.Len(t, s.registered("t"), 2)
}

// TestJoinWaitsForTheRegistry: it may begin later, and a member that waits for it can be stopped.
func TestJoinWaitsForTheRegistry(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	address := "http://" + l.Addr().String()
	require.NoError(t, l.Close())
	cfg := (&registry{endpoints: []string{address}}).config("t")
	cfg.Client.RequestTimeout = 200 * time.Millisecond
	core, lines := observer.New(zapcore.InfoLevel)

	ctx, cancel := context.WithCancel(t.Context())
	stopped := join(ctx, cfg, member(0), zap.New(core))
	awaitLine(t, lines, "retry connecting to discovery service")
	cancel()
	require.ErrorIs(t, (<-stopped).err, context.Canceled)

	// It was there before, so it knows how many members there are to be.
	data := t.TempDir()
	there := func(c *embed.Config) { c.ListenClientURLs, c.DataDir = []string{address}, data }
	t.Run("before", func(t *testing.T) { startRegistry(t, there).size("t", "1") })
	lines.TakeAll()
	waiting := join(testContext(t), cfg, member(0), zap.New(core))
	awaitLine(t, lines, "retry connecting to discovery service")
	startRegistry(t, there)
	require.Equal(t, joined{cluster: member(0).String()}, <-waiting)
}

func TestJoinWithUsers(t *testing.T) {
	s, ctx := startRegistry(t), testContext(t)
	s.size("t", "1")
	s.size("u", "1")
	for _, user := range []string{"root", "member", "nobody"} {
		_, err := s.UserAdd(ctx, user, "secret")
		require.NoError(t, err)
	}
	for _, role := range []string{"root", "member"} {
		_, err := s.RoleAdd(ctx, role)
		require.NoError(t, err)
		_, err = s.UserGrantRole(ctx, role, role)
		require.NoError(t, err)
	}
	_, err := s.RoleGrantPermission(ctx, "member", "/_etcd/registry/t/",
		clientv3.GetPrefixRangeEnd("/_etcd/registry/t/"),
		clientv3.PermissionType(clientv3.PermReadWrite))
	require.NoError(t, err)
	_, err = s.AuthEnable(ctx)
	require.NoError(t, err)

	as := func(token, user, password string) joined {
		cfg := s.config(token)
		if user != "" {
			cfg.Client.Auth = &clientv3.AuthConfig{Username: user, Password: password}
		}
		return <-join(ctx, cfg, member(0), zap.NewNop())
	}
	require.ErrorIs(t, as("t", "member", "wrong").err, rpctypes.ErrAuthFailed)
	require.ErrorIs(t, as("t", "", "").err, rpctypes.ErrUserEmpty)
	require.ErrorIs(t, as("t", "nobody", "secret").err, rpctypes.ErrPermissionDenied)
	require.ErrorIs(t, as("u", "member", "secret").err, rpctypes.ErrPermissionDenied)
	got := as("t", "member", "secret")
	require.NoError(t, got.err)
	require.Equal(t, member(0).String(), got.cluster)
}

func TestJoinWithTLS(t *testing.T) {
	dir := t.TempDir()
	authority := servertest.NewAuthority(t, "ca")
	ca := servertest.WriteFile(t, dir, "ca.pem", append([]byte("\uFEFF"), authority.PEM()...)) // as Windows writes it
	certFile, keyFile := authority.Issue("server", []string{"127.0.0.1"}).WriteFiles(dir, "server")
	clientCert, clientKey := authority.Issue("client", nil).WriteFiles(dir, "client")
	s := startRegistry(t, func(c *embed.Config) {
		c.ListenClientURLs = []string{"https://127.0.0.1:0"}
		c.Flags = append(c.Flags, "--cert-file="+certFile, "--key-file="+keyFile, "--trusted-ca-file="+ca,
			"--client-cert-auth")
	})
	s.size("t", "1")
	cfg := s.config("t")
	cfg.Client.Secure = &clientv3.SecureConfig{Cert: clientCert, Key: clientKey, Cacert: ca}
	got := <-join(testContext(t), cfg, member(0), zap.NewNop())
	require.NoError(t, got.err)
	require.Equal(t, member(0).String(), got.cluster)

	// Without the authority the service is not believed, unless that is wanted.
	cfg.Client.Secure = &clientv3.SecureConfig{Cert: clientCert, Key: clientKey, InsecureSkipVerify: true}
	require.NoError(t, (<-join(testContext(t), cfg, member(0), zap.NewNop())).err)
	cfg.Client.Secure = &clientv3.SecureConfig{Cert: clientCert, Key: clientKey}
	cfg.Client.RequestTimeout = time.Second
	core, lines := observer.New(zapcore.WarnLevel)
	ctx, cancel := context.WithCancel(t.Context())
	refused := join(ctx, cfg, member(0), zap.New(core))
	awaitLine(t, lines, "retry connecting to discovery service")
	cancel()
	require.Error(t, (<-refused).err)

	cfg.Client.Secure = &clientv3.SecureConfig{Cert: clientCert}
	_, err := cfg.Join(testContext(t), zap.NewNop(), member(0))
	require.ErrorContains(t, err, "read the certificates of --discovery-*")
}
