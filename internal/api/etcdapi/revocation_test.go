package etcdapi

import (
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/rpc"
	"github.com/dolmen-io/dolmen/internal/watch"
)

// applyAsRoot applies requests without a token.
func (s *secured) applyAsRoot(requests ...*pb.InternalRaftRequest) {
	for _, r := range requests {
		r.Header = &pb.RequestHeader{Username: "root", AuthRevision: 99}
		s.apply(r)
	}
}

// TestWatchLosesAccess: the first event after a change ends the stream, and so does the check of
// idle streams. The fixture runs no such check by itself.
func TestWatchLosesAccess(t *testing.T) {
	t.Parallel()
	type changes = []*pb.InternalRaftRequest
	deleteUser := &pb.AuthUserDeleteRequest{Name: "u"}
	for name, test := range map[string]struct {
		changes           changes
		isAnonymous, ends bool
	}{
		"another user is gone":  {changes: changes{{AuthUserDelete: &pb.AuthUserDeleteRequest{Name: "n"}}}},
		"authentication is off": {changes: changes{{AuthDisable: &pb.AuthDisableRequest{}}}},
		"authentication is on": {
			changes: changes{{AuthEnable: &pb.AuthEnableRequest{}}}, isAnonymous: true, ends: true,
		},
		"its user is gone": {changes: changes{{AuthUserDelete: deleteUser}}, ends: true},
		"its role is revoked": {
			changes: changes{{AuthUserRevokeRole: &pb.AuthUserRevokeRoleRequest{Name: "u", Role: "r"}}}, ends: true,
		},
		"a new password": {ends: true, changes: changes{
			{AuthUserChangePassword: &pb.AuthUserChangePasswordRequest{Name: "u", HashedPassword: "eA=="}},
		}},
		"a new user has its name": {ends: true, changes: changes{
			{AuthUserDelete: deleteUser},
			{AuthUserAdd: &pb.AuthUserAddRequest{Name: "u", HashedPassword: "eA=="}},
			{AuthUserGrantRole: &pb.AuthUserGrantRoleRequest{User: "u", Role: "r"}},
		}},
	} {
		t.Run(name, func(t *testing.T) {
			s := newSecured(t)
			if test.isAnonymous {
				s.applyAsRoot(&pb.InternalRaftRequest{AuthDisable: &pb.AuthDisableRequest{}})
				s.u = s.ctx
			}
			open := func(client pb.WatchClient, key string) pb.Watch_WatchClient {
				stream, err := client.Watch(s.u)
				require.NoError(t, err)
				sendAll(t, stream, `create_request:{key:"`+key+`"}`)
				expectWatch(t, stream, &pb.WatchResponse{Header: s.header(1), Created: true})
				return stream
			}
			own, _ := s.connected() // on this transport, the hub sends events itself
			busy := []pb.Watch_WatchClient{open(s.watch, "a"), open(pb.NewWatchClient(own), "a")}
			idle := open(s.watch, "b")

			s.applyAsRoot(append(test.changes, &pb.InternalRaftRequest{Put: &pb.PutRequest{Key: []byte("a")}})...)
			for _, stream := range busy {
				if res, err := stream.Recv(); test.ends {
					require.ErrorIs(t, err, rpc.ErrAccessLost)
				} else {
					require.Len(t, res.GetEvents(), 1)
				}
			}

			require.Equal(t, test.ends, len(s.services.EndRevokedWatches()) > 0)
			if test.ends {
				require.ErrorIs(t, errorOf(idle.Recv()), rpc.ErrAccessLost)
			}
		})
	}
}

// TestGuardChecksEachEvent: a client cannot get queued events by canceling their watch.
func TestGuardChecksEachEvent(t *testing.T) {
	t.Parallel()
	users, guard := newSecured(t).member.Users(), &watchGuard{}
	guard.user.Store(&streamUser{name: "u"})
	allowed, forbidden := watch.Event{Key: []byte("a")}, watch.Event{Key: []byte("x")}
	require.True(t, guard.mayDeliver(users, []watch.Event{allowed}))
	require.False(t, guard.mayDeliver(users, []watch.Event{allowed, forbidden}))
}
