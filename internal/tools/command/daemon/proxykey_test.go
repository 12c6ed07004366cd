package daemon

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"net/http"
	"testing"
	"time"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/certs"
	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/testkit/embedtest"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// startWithClusterKey starts a member, and returns the path of its cluster key and its client URL.
func startWithClusterKey(t *testing.T) (key, client string) {
	t.Helper()
	content, err := certs.NewClusterKey(time.Now())
	require.NoError(t, err)
	key = servertest.WriteFile(t, t.TempDir(), "cluster.key", content)
	client, peer := "https://"+servertest.Address(t), "https://"+servertest.Address(t)
	embedtest.Start(t, "--cluster-key="+key, "--bcrypt-cost=4", "--name=a", "--initial-cluster=a="+peer,
		"--listen-client-urls="+client, "--advertise-client-urls="+client,
		"--listen-peer-urls="+peer, "--initial-advertise-peer-urls="+peer)
	return key, client
}

// The proxy registers itself as root, but its clients need a certificate and a login of their own.
func TestProxyWithClusterKey(t *testing.T) {
	key, client := startWithClusterKey(t)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	connect := func(endpoint, user string) *clientv3.Client {
		a := &remote.Access{Endpoints: []string{endpoint}, User: user, DialTimeout: time.Minute}
		a.UseClusterKey(key)
		c, err := a.Connect()
		require.NoError(t, err)
		t.Cleanup(func() { c.Close() })
		return c
	}
	root := connect(client, "")
	must := func(_ any, err error) { require.NoError(t, err) }
	must(root.UserAdd(ctx, "root", "secret"))
	must(root.UserGrantRole(ctx, "root", "root"))
	must(root.AuthEnable(ctx))

	address, stop := startProxy(t, GRPCCommand, "grpc-proxy", "--endpoints="+client, "--cluster-key="+key,
		"--resolver-prefix=proxies", "--resolver-ttl=60")
	defer stop()
	require.NotEmpty(t, (<-root.Watch(ctx, "proxies", clientv3.WithPrefix(), clientv3.WithRev(1))).Events)

	_, err := connect(address, "").Put(ctx, "k", "v")
	require.ErrorIs(t, err, rpctypes.ErrPermissionDenied)
	must(connect(address, "root:secret").Put(ctx, "k", "v"))

	stranger := &remote.Access{Endpoints: []string{address}, SkipVerify: true}
	require.ErrorContains(t, stranger.CheckEndpoints(ctx), "requires a client certificate")
}

// Authentication is off, so only its certificate admits a client.
func TestProxyRefusesRevokedCertificates(t *testing.T) {
	slowtest.Skip(t)
	keyFile, endpoint := startWithClusterKey(t)
	key, err := certs.ReadClusterKey(keyFile)
	require.NoError(t, err)
	issue := func(name string) *tls.Config {
		files, err := key.IssueClient(name, name, time.Now(), time.Now().Add(time.Hour))
		require.NoError(t, err)
		pair, err := tls.X509KeyPair(files.Cert, files.Key)
		require.NoError(t, err)
		authorities := x509.NewCertPool()
		require.True(t, authorities.AppendCertsFromPEM(files.CA))
		return &tls.Config{Certificates: []tls.Certificate{pair}, RootCAs: authorities}
	}

	access := &remote.Access{Endpoints: []string{endpoint}, DialTimeout: time.Minute}
	access.UseClusterKey(keyFile)
	root, err := access.Connect()
	require.NoError(t, err)
	defer root.Close()
	revoke := func(name string) {
		_, err := root.RoleAdd(t.Context(), auth.Revocation{Name: name, Time: time.Now()}.Role())
		require.NoError(t, err)
	}

	early, late := issue("early"), issue("late")
	revoke("early")
	address, stop := startProxy(t, GRPCCommand, "grpc-proxy", "--endpoints="+endpoint, "--cluster-key="+keyFile)
	defer stop()
	call := func(secure *tls.Config) error {
		client := http.Client{Transport: &http.Transport{TLSClientConfig: secure, DisableKeepAlives: true}}
		request, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "https://"+address+"/health", nil)
		require.NoError(t, err)
		response, err := client.Do(request)
		if err != nil {
			return err
		}
		return response.Body.Close()
	}

	require.ErrorContains(t, call(early), "bad certificate")
	require.NoError(t, call(issue("early")))
	require.NoError(t, call(late))

	revoke("late")
	require.Eventually(t, func() bool { return call(late) != nil }, time.Minute, 100*time.Millisecond)
}

func TestProxyClusterKeyFlags(t *testing.T) {
	read := func(args ...string) (*proxyFlags, error) {
		f, flags := &proxyFlags{}, pflag.NewFlagSet("", pflag.ContinueOnError)
		f.addFlags(flags)
		require.NoError(t, flags.Parse(args))
		return f, f.readClusterKey(flags, []string{"DOLMEN_CLUSTER_KEY=env"})
	}

	f, err := read("--cluster-key-hosts=lb", "--advertise-client-url=proxy:1")
	require.NoError(t, err)
	require.Equal(t, "env", f.clients.certs.ClusterKeyFile)
	require.Subset(t, f.clients.certs.Hosts, []string{"lb", "proxy", "localhost"})

	f, err = read("--cacert=c")
	require.NoError(t, err)
	require.Empty(t, f.clusterKey)

	_, err = read("--cluster-key=k", "--auto-tls")
	require.ErrorContains(t, err, "remove --auto-tls")
}
