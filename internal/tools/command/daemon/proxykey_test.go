package daemon

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"strings"
	"testing"
	"time"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/certs"
	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/protocol"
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

	// The proxy's certificate may read the revocations, but it does not lend that right to clients.
	role := auth.Revocation{Name: "secret", Time: time.Now()}.Role()
	must(root.RoleAdd(ctx, role))
	asking := metadata.AppendToOutgoingContext(ctx, protocol.RevocationsField, "true")
	_, err = connect(address, "").RoleList(asking)
	require.ErrorIs(t, err, rpctypes.ErrUserEmpty)

	stranger := &remote.Access{Endpoints: []string{address}, SkipVerify: true}
	require.ErrorContains(t, stranger.CheckEndpoints(ctx), "requires a client certificate")
}

// Authentication is off, so only its certificate admits a client.
func TestProxyRefusesRevokedCertificates(t *testing.T) {
	slowtest.Skip(t)
	t.Run("with the key", func(t *testing.T) { testProxyRefusesRevokedCertificates(t, true) })
	t.Run("with its authority", func(t *testing.T) { testProxyRefusesRevokedCertificates(t, false) })
}

func testProxyRefusesRevokedCertificates(t *testing.T, hasKey bool) {
	keyFile, endpoint := startWithClusterKey(t)
	key, err := certs.ReadClusterKey(keyFile)
	require.NoError(t, err)
	flags, own := []string{"--cluster-key=" + keyFile}, servertest.NewAuthority(t, "own")
	if !hasKey {
		files, err := key.IssueClient("proxy", "", time.Now(), time.Time{})
		require.NoError(t, err)
		dir := t.TempDir()
		ca, serving := servertest.WriteFile(t, dir, "ca.crt", files.CA), own.Issue("proxy", []string{"127.0.0.1"})
		flags = []string{
			"--cacert=" + ca, "--cert=" + servertest.WriteFile(t, dir, "proxy.crt", files.Cert),
			"--key=" + servertest.WriteFile(t, dir, "proxy.key", files.Key), "--trusted-ca-file=" + ca,
			"--cert-file=" + servertest.WriteFile(t, dir, "own.crt", serving.PEM),
			"--key-file=" + servertest.WriteFile(t, dir, "own.key", serving.KeyPEM),
		}
	}
	issue := func(name string) *tls.Config {
		files, err := key.IssueClient(name, name, time.Now(), time.Now().Add(time.Hour))
		require.NoError(t, err)
		pair, err := tls.X509KeyPair(files.Cert, files.Key)
		require.NoError(t, err)
		authorities := x509.NewCertPool()
		require.True(t, authorities.AppendCertsFromPEM(files.CA))
		authorities.AddCert(own.Certificate)
		return &tls.Config{Certificates: []tls.Certificate{pair}, RootCAs: authorities}
	}
	dial := func(address string, secure *tls.Config) *grpc.ClientConn {
		conn, err := grpc.NewClient(address, grpc.WithTransportCredentials(credentials.NewTLS(secure)))
		require.NoError(t, err)
		t.Cleanup(func() { conn.Close() })
		return conn
	}

	member := strings.TrimPrefix(endpoint, "https://")
	root := pb.NewAuthClient(dial(member, key.ClientConfig(auth.RootUser)))
	revoke := func(name string) {
		role := auth.Revocation{Name: name, Time: time.Now()}.Role()
		_, err := root.RoleAdd(t.Context(), &pb.AuthRoleAddRequest{Name: role})
		require.NoError(t, err)
	}

	// The proxy reaches the member only through a gateway, which does not run yet.
	gateway := servertest.Address(t)
	early, late := issue("early"), issue("late")
	revoke("early")
	address, stop := startProxy(t, GRPCCommand, append([]string{"grpc-proxy", "--endpoints=" + gateway}, flags...)...)
	defer stop()
	put := func(conn *grpc.ClientConn) error {
		_, err := pb.NewKVClient(conn).Put(t.Context(), &pb.PutRequest{Key: []byte("k")})
		return err
	}

	// The handshake succeeds, because the proxy does not know of the revocation yet.
	conn := dial(address, early)
	conn.Connect()
	require.Eventually(t, func() bool { return conn.GetState() == connectivity.Ready }, time.Minute, time.Millisecond)
	result := make(chan error, 1)
	go func() { result <- put(conn) }()
	_, stopGateway := startProxy(t, GatewayCommand, "gateway", "--endpoints="+member, "--listen-addr="+gateway)
	defer stopGateway()
	require.Error(t, <-result)

	require.NoError(t, put(dial(address, issue("early"))))
	conn = dial(address, late)
	require.NoError(t, put(conn))

	// An open stream ends too.
	watch, err := pb.NewWatchClient(conn).Watch(t.Context())
	require.NoError(t, err)
	require.NoError(t, watch.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{
		CreateRequest: &pb.WatchCreateRequest{Key: []byte("quiet")},
	}}))
	_, err = watch.Recv()
	require.NoError(t, err)
	revoke("late")
	_, err = watch.Recv()
	require.Equal(t, codes.Unavailable, status.Code(err))

	// The proxy learns that a revocation was lifted.
	lifting := metadata.AppendToOutgoingContext(t.Context(), protocol.UnrevokeField, "true")
	list, err := root.RoleList(t.Context(), &pb.AuthRoleListRequest{})
	require.NoError(t, err)
	_, err = root.RoleDelete(lifting, &pb.AuthRoleDeleteRequest{Role: list.Roles[1]})
	require.NoError(t, err)
	require.Eventually(t, func() bool { return put(dial(address, late)) == nil }, time.Minute, 100*time.Millisecond)
	require.Error(t, put(dial(address, early)))

	// It still reads the revocations when authentication is on.
	must := func(_ any, err error) { require.NoError(t, err) }
	must(root.UserAdd(t.Context(), &pb.AuthUserAddRequest{Name: auth.RootUser, Password: "secret"}))
	must(root.UserGrantRole(t.Context(), &pb.AuthUserGrantRoleRequest{User: auth.RootUser, Role: auth.RootRole}))
	must(root.AuthEnable(t.Context(), &pb.AuthEnableRequest{}))
	revoke("late")
	isRefused := func() bool { return status.Code(put(dial(address, late))) == codes.Unavailable }
	require.Eventually(t, isRefused, time.Minute, 100*time.Millisecond)
}

func TestProxyDoesNotLendItsCertificate(t *testing.T) {
	for args, want := range map[string]error{
		"--cert=c --listen-addr=0.0.0.0:23790":                                    errOpenProxy,
		"--cert=c --listen-addr=:23790 --auto-tls":                                errOpenProxy,
		"--cert=c --listen-addr=192.0.2.1:23790 --cert-file=s":                    errOpenProxy,
		"--cert=c --listen-addr=0.0.0.0:23790 --accept-open":                      nil,
		"--cert=c --listen-addr=0.0.0.0:23790 --cert-file=s --trusted-ca-file=ca": nil,
		"--cert=c": nil,
		"--cacert=ca --listen-addr=0.0.0.0:23790": nil,
	} {
		f, flags := &proxyFlags{}, pflag.NewFlagSet("", pflag.ContinueOnError)
		f.addFlags(flags)
		require.NoError(t, flags.Parse(strings.Fields(args)))
		require.ErrorIs(t, f.validateFlags(), want, args)
	}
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
