package etcdapi

import (
	"fmt"
	"io"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

// readWhileChanging reads the 40 keys from a to c as a stream, and applies changes as root after
// the first chunk. It returns the number of keys that have arrived, and the end of the stream.
func (s *secured) readWhileChanging(changes ...*pb.InternalRaftRequest) (keys int, err error) {
	for i := range 40 {
		require.NoError(s.t, errorOf(s.kv.Put(s.u, &pb.PutRequest{Key: fmt.Appendf(nil, "a%02d", i)})))
	}
	reads := 0
	s.member.readAlso = func() {
		if reads++; reads != 2 {
			return
		}
		for _, change := range changes {
			change.Header = &pb.RequestHeader{Username: "root", AuthRevision: 99}
			s.apply(change)
		}
	}

	stream, err := s.kv.RangeStream(s.u, &pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("c")})
	for err == nil {
		var res *pb.RangeStreamResponse
		res, err = stream.Recv()
		keys += len(res.GetRangeResponse().GetKvs())
	}
	return keys, err
}

// TestRangeStreamOutlastsChanges: only a stream whose user loses the permission ends.
func TestRangeStreamOutlastsChanges(t *testing.T) {
	t.Parallel()
	type changes = []*pb.InternalRaftRequest
	deleteUser := &pb.AuthUserDeleteRequest{Name: "u"}
	for name, test := range map[string]struct {
		changes changes
		ends    bool
	}{
		"a new role":           {changes{{AuthRoleAdd: &pb.AuthRoleAddRequest{Name: "x"}}}, false},
		"another user is gone": {changes{{AuthUserDelete: &pb.AuthUserDeleteRequest{Name: "n"}}}, false},
		"a new password": {
			changes{{AuthUserChangePassword: &pb.AuthUserChangePasswordRequest{Name: "u", HashedPassword: "eA=="}}},
			true,
		},
		"authentication is off": {changes{{AuthDisable: &pb.AuthDisableRequest{}}}, false},
		"another role replaces its own": {changes{
			{AuthUserGrantRole: &pb.AuthUserGrantRoleRequest{User: "u", Role: "root"}},
			{AuthRoleDelete: &pb.AuthRoleDeleteRequest{Role: "r"}},
		}, false},

		"its role is revoked": {changes{{AuthUserRevokeRole: &pb.AuthUserRevokeRoleRequest{Name: "u", Role: "r"}}}, true},
		"its permission is revoked": {changes{{AuthRoleRevokePermission: &pb.AuthRoleRevokePermissionRequest{
			Role: "r", Key: []byte("a"), RangeEnd: []byte("c"),
		}}}, true},
		"its user is gone": {changes{{AuthUserDelete: deleteUser}}, true},
		"a new user has its name": {changes{
			{AuthUserDelete: deleteUser},
			{AuthUserAdd: &pb.AuthUserAddRequest{Name: "u", HashedPassword: "eA=="}},
			{AuthUserGrantRole: &pb.AuthUserGrantRoleRequest{User: "u", Role: "r"}},
		}, true},
	} {
		t.Run(name, func(t *testing.T) {
			keys, err := newSecured(t).readWhileChanging(test.changes...)
			if test.ends {
				require.Equal(t, firstChunkKeys, keys)
				requireText(t, rpctypes.ErrGRPCPermissionDenied, err)
			} else {
				require.ErrorIs(t, err, io.EOF)
				require.Equal(t, 40, keys)
			}
		})
	}
}

// TestRangeStreamWhenAuthIsTurnedOn: a stream without a user ends.
func TestRangeStreamWhenAuthIsTurnedOn(t *testing.T) {
	t.Parallel()
	s := newSecured(t)
	require.NoError(t, errorOf(s.auth.AuthDisable(s.root, &pb.AuthDisableRequest{})))
	s.u = s.ctx

	keys, err := s.readWhileChanging(&pb.InternalRaftRequest{AuthEnable: &pb.AuthEnableRequest{}})
	require.Less(t, keys, 40)
	requireText(t, rpctypes.ErrGRPCPermissionDenied, err)
}
