package server

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc/metadata"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// expireTokens removes all simple tokens, as a long time without requests does.
func (r *revoking) expireTokens() { r.must(r.users.tokens.Maintain(time.Now().Add(time.Hour))) }

// TestTokenStaysValidForItsStream: clientv3 adds all watches to one stream, which has the token
// that the client had when it opened the stream.
func TestTokenStaysValidForItsStream(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	r := startRevoking(t, func(*config.Config) {})
	alice, err := clientv3.New(clientv3.Config{
		Endpoints: r.ClientURLs()[:1], TLS: r.ca.ClientConfig(r.ca.Issue("", nil)), Logger: zap.NewNop(),
		Username: "alice", Password: "secret",
	})
	require.NoError(t, err)
	defer alice.Close()
	watch := func(key string) (clientv3.WatchChan, error) {
		events := alice.Watch(r.ctx, key, clientv3.WithCreatedNotify())
		created := <-events
		return events, created.Err()
	}
	r.must(watch("a/first"))

	r.expireTokens()
	events, err := watch("a/second")
	require.NoError(t, err)
	r.must(r.root.Put(r.ctx, "a/second", "v"))
	require.Len(t, (<-events).Events, 1)

	r.must(r.root.RoleRevokePermission(r.ctx, "alice", "b/", clientv3.GetPrefixRangeEnd("b/")))
	_, err = watch("b/k")
	require.ErrorContains(t, err, rpctypes.ErrPermissionDenied.Error())
	r.must(watch("a/third"))

	r.must(r.root.UserChangePassword(r.ctx, "alice", "other"))
	_, err = watch("a/fourth")
	require.ErrorContains(t, err, rpctypes.ErrInvalidAuthToken.Error())
}

// TestExpiredTokenServesOnlyItsStream uses a stream of keep-alives, and a client that never logs in
// again.
func TestExpiredTokenServesOnlyItsStream(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	r := startRevoking(t, func(*config.Config) {})
	leases := pb.NewLeaseClient(r.dial(r.ca.Issue("", nil)))
	ctx := metadata.AppendToOutgoingContext(r.ctx, rpctypes.TokenFieldNameGRPC, r.logIn("alice"))
	lease, err := leases.LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: 3600})
	require.NoError(t, err)
	open := func() (renew func() error) {
		stream, err := leases.LeaseKeepAlive(ctx)
		require.NoError(t, err)
		return func() error {
			require.NoError(t, stream.Send(&pb.LeaseKeepAliveRequest{ID: lease.ID}))
			_, err := stream.Recv()
			return rpctypes.Error(err)
		}
	}
	renew := open()
	require.NoError(t, renew())

	r.expireTokens()
	require.NoError(t, renew())
	require.ErrorIs(t, open()(), rpctypes.ErrInvalidAuthToken)
	_, err = leases.LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: 3600})
	require.ErrorIs(t, rpctypes.Error(err), rpctypes.ErrInvalidAuthToken)

	r.must(r.root.UserDelete(r.ctx, "alice"))
	r.addUser("alice")
	require.ErrorIs(t, renew(), rpctypes.ErrInvalidAuthToken)
}
