package server

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/certs"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// keyed is a revoking member with a cluster key. The role alice may read and write below "a/".
type keyed struct {
	*revoking
	key *certs.ClusterKey
}

func startKeyed(t *testing.T) *keyed {
	t.Parallel()
	content, err := certs.NewClusterKey(time.Now())
	require.NoError(t, err)
	path := servertest.WriteFile(t, t.TempDir(), "cluster.key", content)
	ctx, cancel := context.WithTimeout(t.Context(), testPatience)
	t.Cleanup(cancel)

	k := &keyed{revoking: &revoking{t: t, ctx: ctx}}
	k.secureMember = startSecure(t, func(_ *secureMember, cfg *config.Config) {
		cfg.ClientTLS, cfg.PeerTLS = config.TLS{ClusterKey: path}, config.TLS{ClusterKey: path}
		cfg.Auth.BcryptCost = 4
	})
	k.key, err = certs.ReadClusterKey(path)
	require.NoError(t, err)
	k.root = k.client(t, k.ClientURLs()[0], k.key.ClientConfig("root"))
	k.must(k.root.RoleAdd(ctx, "alice"))
	k.must(k.root.RoleGrantPermission(ctx, "alice", "a/", "a0",
		clientv3.PermissionType(clientv3.PermReadWrite)))
	k.addUser("root")
	k.addUser("alice")
	k.must(k.root.AuthEnable(ctx))
	return k
}

// issue returns the configuration of a client that resumes its TLS sessions.
func (k *keyed) issue(name, user string, at time.Time) *tls.Config {
	files, err := k.key.IssueClient(name, user, at, time.Time{})
	require.NoError(k.t, err)
	pair, err := tls.X509KeyPair(files.Cert, files.Key)
	require.NoError(k.t, err)
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(files.CA)
	return &tls.Config{
		Certificates: []tls.Certificate{pair}, RootCAs: roots, ClientSessionCache: tls.NewLRUClientSessionCache(0),
	}
}

func (k *keyed) dialWith(cfg *tls.Config) *grpc.ClientConn {
	conn, err := grpc.NewClient(strings.TrimPrefix(k.ClientURLs()[0], "https://"),
		grpc.WithTransportCredentials(credentials.NewTLS(cfg)))
	require.NoError(k.t, err)
	k.t.Cleanup(func() { conn.Close() })
	return conn
}

// requireMetrics checks on both ports whether a certificate can read the metrics.
func (k *keyed) requireMetrics(cfg *tls.Config, isAllowed bool) {
	k.t.Helper()
	for _, url := range []string{k.ClientURLs()[0], "https://" + k.frontend.Metrics[0].Addr().String()} {
		_, _, err := k.get(k.t, cfg.Clone(), false, url+"/metrics")
		require.Equal(k.t, isAllowed, err == nil, "%s: %v", url, err)
	}
}

// TestDeletedUserLosesCertificates: they give nothing of a new user with the same name, not even on
// a connection that is still open, or through a member that lags.
func TestDeletedUserLosesCertificates(t *testing.T) {
	slowtest.Skip(t)
	k := startKeyed(t)
	issued := time.Now()
	old, nameless := k.issue("alice", "alice", issued), k.issue("alice", "", issued)
	k.requireMetrics(old, true)
	conn := k.dialWith(old)
	next := k.watch(k.ctx, conn, "a/k")
	idle, err := pb.NewLeaseClient(k.dialWith(nameless)).LeaseKeepAlive(k.ctx)
	require.NoError(t, err)

	k.must(k.root.UserDelete(k.ctx, "alice"))
	k.addUser("alice")
	k.must(k.root.Put(k.ctx, "a/k", "of the new owner"))
	read := &pb.RangeRequest{Key: []byte("a/k")}
	_, err = pb.NewKVClient(conn).Range(k.ctx, read)
	if status.Code(err) != codes.Unavailable { // the connection is closed within a second
		require.ErrorIs(t, err, rpctypes.ErrGRPCUserEmpty)
	}
	require.Equal(t, codes.Unavailable, status.Code(next()))
	_, err = idle.Recv()
	require.Equal(t, codes.Unavailable, status.Code(err))

	k.requireMetrics(old, false)
	k.requireMetrics(nameless, false)
	k.requireMetrics(k.issue("alice", "alice", time.Now().Add(time.Hour)), false)
	k.requireMetrics(k.issue("bob", "bob", time.Now().Add(time.Hour)), true)
	renewed := time.Now()
	k.must(pb.NewKVClient(k.dialWith(k.issue("alice", "alice", renewed))).Range(k.ctx, read))

	message, err := proto.Marshal(read)
	require.NoError(t, err)
	for at, want := range map[time.Time]string{issued: rpctypes.ErrUserEmpty.Error(), renewed: ""} {
		res, err := k.network.Forward(k.ctx, k.appliedMembers()[0], &request.ForwardedCall{
			Method: pb.KV_Range_FullMethodName, Message: message,
			Certificate: "alice", CertificateIsUser: true, CertificateIssued: at.UnixNano(),
		}, func(int64) error { return nil })
		require.NoError(t, err)
		require.Equal(t, want, res.Error)
	}
}

// TestOnlyDeletionsRevoke: a rejected deletion revokes nothing, and a name keeps one record.
func TestOnlyDeletionsRevoke(t *testing.T) {
	slowtest.Skip(t)
	k := startKeyed(t)
	alice := k.client(t, k.ClientURLs()[0], k.issue("alice", "alice", time.Now()))
	before := k.storage.state.Users().Revision()
	_, err := k.root.UserDelete(k.ctx, "root")
	require.ErrorIs(t, err, rpctypes.ErrInvalidAuthMgmt)
	_, err = k.root.UserDelete(k.ctx, "bob")
	require.ErrorIs(t, err, rpctypes.ErrUserNotFound)
	_, err = alice.UserDelete(k.ctx, "alice")
	require.ErrorIs(t, err, rpctypes.ErrPermissionDenied)
	require.Equal(t, before, k.storage.state.Users().Revision())

	for range 3 {
		k.must(k.root.UserDelete(k.ctx, "alice"))
		k.addUser("alice")
	}
	require.Len(t, k.storage.state.Users().Revocations("alice"), 1)

	// Not even a wrong clock locks out the holder of the key.
	file := k.issue("root", "root", time.Now())
	k.must(k.root.RoleAdd(k.ctx, auth.Revocation{Name: "root", Time: time.Now().AddDate(1, 0, 0)}.Role()))
	k.requireMetrics(file, false)
	k.must(k.client(t, k.ClientURLs()[0], k.key.ClientConfig("root")).UserList(k.ctx))
}

// TestDeletionWithoutClusterKey has exactly etcd's effect.
func TestDeletionWithoutClusterKey(t *testing.T) {
	r := startRevoking(t, func(*config.Config) {})
	before := r.storage.state.Users()
	r.must(r.root.UserDelete(r.ctx, "alice"))
	after := r.storage.state.Users()
	require.Equal(t, before.Revision()+1, after.Revision())
	require.Equal(t, before.RoleNames(), after.RoleNames())
}

// TestWritesSurviveOtherUsersChanges: a client that repeats nothing sees no error, and each of its
// writes is applied once.
func TestWritesSurviveOtherUsersChanges(t *testing.T) {
	slowtest.Skip(t)
	k := startKeyed(t)
	conn := k.dialWith(k.issue("alice", "alice", time.Now()))
	kv, leases := pb.NewKVClient(conn), pb.NewLeaseClient(conn)
	const writers, rounds = 4, 100
	ctx, stop := context.WithCancel(k.ctx)
	var changing, writing sync.WaitGroup
	changing.Go(func() {
		for ctx.Err() == nil {
			_, err := k.root.RoleGrantPermission(k.ctx, "alice", "b", "",
				clientv3.PermissionType(clientv3.PermRead))
			assert.NoError(t, err)
		}
	})
	for range writers {
		writing.Go(func() {
			for range rounds {
				lease, err := leases.LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: 600})
				assert.NoError(t, err)
				_, err = kv.Put(ctx, &pb.PutRequest{Key: []byte("a/count")})
				assert.NoError(t, err)
				_, err = kv.Put(ctx, &pb.PutRequest{Key: []byte("a/leased"), Lease: lease.GetID()})
				assert.NoError(t, err)
				_, err = leases.LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: lease.GetID()})
				assert.NoError(t, err)
			}
		})
	}
	writing.Wait()
	stop()
	changing.Wait()

	res, err := k.root.Get(k.ctx, "a/count")
	require.NoError(t, err)
	require.EqualValues(t, writers*rounds, res.Kvs[0].Version)
}
