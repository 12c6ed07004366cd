package server

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// TestFullMemberForwards: a client that knows only a member with a full disk is served through it.
func TestFullMemberForwards(t *testing.T) {
	for _, transport := range config.Transports() {
		t.Run(transport, func(t *testing.T) {
			testFullMemberForwards(t, newSizedFleet(t, 3, func(cfg *config.Config) { cfg.GRPC.Transport = transport }))
		})
	}
}

func testFullMemberForwards(t *testing.T, f *sizedFleet) {
	full := (f.leader() + 1) % 3
	kv, conn, key := f.clients[full], f.conns[full], []byte("k")
	ctx, cancel := context.WithTimeout(t.Context(), fleetPatience)
	defer cancel()
	watch, err := pb.NewWatchClient(conn).Watch(ctx)
	require.NoError(t, err)
	f.fill(full)
	_, err = watch.Recv()
	require.Equal(t, codes.Unavailable, status.Code(err), "clientv3 resumes the watch elsewhere: %v", err)

	// A serializable read stays here until this member has answered with newer data.
	f.write(f.leader(), "k")
	got, err := kv.Range(ctx, &pb.RangeRequest{Key: key, Serializable: true})
	require.NoError(t, err)
	require.Empty(t, got.GetKvs())

	withLeader := metadata.AppendToOutgoingContext(ctx, rpctypes.MetadataRequireLeaderKey, rpctypes.MetadataHasLeader)
	written, err := kv.Put(withLeader, &pb.PutRequest{Key: key, Value: make([]byte, 1<<20)})
	require.NoError(t, err)
	require.Equal(t, f.members[full].id.Member, written.GetHeader().GetMemberId())
	require.Equal(t, f.members[full].id.Cluster, written.GetHeader().GetClusterId())
	for _, serializable := range []bool{true, false} {
		got, err = kv.Range(ctx, &pb.RangeRequest{Key: key, Serializable: serializable})
		require.NoError(t, err)
		require.Equal(t, written.GetHeader().GetRevision(), got.GetKvs()[0].GetModRevision())
		require.EqualValues(t, 2, got.GetKvs()[0].GetVersion(), "the put was applied once")
	}
	_, err = kv.Put(ctx, &pb.PutRequest{Key: key, Lease: 404})
	require.ErrorIs(t, err, rpctypes.ErrGRPCLeaseNotFound)

	granted, err := pb.NewLeaseClient(conn).LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: 600})
	require.NoError(t, err)
	_, err = v3lockpb.NewLockClient(conn).Lock(ctx, &v3lockpb.LockRequest{Name: []byte("lock"), Lease: granted.GetID()})
	require.NoError(t, err)
	own, err := pb.NewMaintenanceClient(conn).Status(ctx, &pb.StatusRequest{})
	require.NoError(t, err)
	require.Less(t, own.GetHeader().GetRevision(), written.GetHeader().GetRevision(), "the status is its own")
	for _, m := range f.members {
		require.Eventually(t, func() bool { return m.responseBudget.Used() == 0 }, fleetPatience, time.Millisecond)
	}

	// Without another member, it answers by itself.
	f.crash((full + 1) % 3)
	f.crash((full + 2) % 3)
	_, err = kv.Range(ctx, &pb.RangeRequest{Key: key, Serializable: true})
	require.NoError(t, err)
}

// TestForwardedRights: a forwarded call has the rights that its user has now, and one audit line.
func TestForwardedRights(t *testing.T) {
	f := newSizedFleet(t, 3, func(cfg *config.Config) {
		cfg.Auth.BcryptCost = 4
		cfg.Audit.Path, cfg.Audit.Level, cfg.Audit.Policy = filepath.Join(cfg.DataDir, "audit"), "all", config.AuditBlock
	})
	ctx, cancel := context.WithTimeout(t.Context(), fleetPatience)
	defer cancel()
	lead := f.leader()
	full := (lead + 1) % 3
	kv, users := f.clients[full], pb.NewAuthClient(f.conns[full])
	must := func(_ any, err error) {
		t.Helper()
		require.NoError(t, err)
	}
	for _, name := range []string{"root", "alice"} {
		must(users.UserAdd(ctx, &pb.AuthUserAddRequest{Name: name, Password: "secret"}))
		must(users.RoleAdd(ctx, &pb.AuthRoleAddRequest{Name: name}))
		must(users.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: name, Role: name}))
	}
	must(users.RoleGrantPermission(ctx, &pb.AuthRoleGrantPermissionRequest{
		Name: "alice", Perm: &authpb.Permission{PermType: authpb.READWRITE, Key: []byte("mine")},
	}))
	must(users.AuthEnable(ctx, &pb.AuthEnableRequest{}))
	login := func(name string) context.Context {
		res, err := users.Authenticate(ctx, &pb.AuthenticateRequest{Name: name, Password: "secret"})
		require.NoError(t, err)
		return metadata.AppendToOutgoingContext(ctx, rpctypes.TokenFieldNameGRPC, res.GetToken())
	}
	earlier := login("alice")
	f.fill(full)

	// The full member never applies this login.
	alice := login("alice")
	must(kv.Put(alice, &pb.PutRequest{Key: []byte("mine")}))
	var lines []string
	for _, cfg := range f.cfgs {
		text, err := os.ReadFile(cfg.Audit.Path)
		require.NoError(t, err)
		for line := range strings.Lines(string(text)) {
			if strings.Contains(line, "Put") {
				lines = append(lines, line)
			}
		}
	}
	require.Len(t, lines, 1)
	require.Contains(t, lines[0], `"alice"`)
	require.Contains(t, lines[0], "127.0.0.1:")

	must(kv.Range(alice, &pb.RangeRequest{Key: []byte("mine"), Serializable: true}))
	_, err := kv.Put(alice, &pb.PutRequest{Key: []byte("other")})
	require.ErrorIs(t, err, rpctypes.ErrGRPCPermissionDenied)
	_, err = kv.Range(ctx, &pb.RangeRequest{Key: []byte("mine")})
	require.ErrorIs(t, err, rpctypes.ErrGRPCUserEmpty)

	leases := pb.NewLeaseClient(f.conns[full])
	must(leases.LeaseGrant(alice, &pb.LeaseGrantRequest{ID: 7, TTL: 600}))
	for _, as := range []context.Context{earlier, alice} {
		renewals, err := leases.LeaseKeepAlive(as)
		require.NoError(t, err)
		require.NoError(t, renewals.Send(&pb.LeaseKeepAliveRequest{ID: 7}))
		renewed, err := renewals.Recv()
		require.NoError(t, err)
		require.EqualValues(t, 600, renewed.GetTTL())
	}

	// The full member still knows the earlier token, but its word does not count.
	must(users.UserChangePassword(login("root"), &pb.AuthUserChangePasswordRequest{Name: "alice", Password: "new"}))
	for _, m := range f.members {
		if m != f.members[full] {
			require.NoError(t, m.ReadIndex(ctx))
		}
	}
	_, err = kv.Put(earlier, &pb.PutRequest{Key: []byte("mine")})
	require.ErrorIs(t, err, rpctypes.ErrGRPCInvalidAuthToken)

	// On peer connections without certificates, a name counts for nothing.
	message, err := proto.Marshal(&pb.RangeRequest{Key: []byte("mine")})
	require.NoError(t, err)
	leader := membership.Member{PeerURLs: []string{f.cfgs[lead].AdvertisePeerURLs[0].String()}}
	send := func(call request.ForwardedCall) (request.ForwardedResult, error) {
		call.Message, call.Certificate = message, "root"
		return f.members[full].peerClient.Forward(ctx, leader, &call, func(int64) error { return nil })
	}
	_, err = send(request.ForwardedCall{Method: pb.KV_Range_FullMethodName, CertificateIsUser: true})
	require.ErrorIs(t, err, request.ErrNotForwarded)
	_, err = send(request.ForwardedCall{Method: pb.Maintenance_Defragment_FullMethodName})
	require.ErrorIs(t, err, request.ErrNotForwarded)
	res, err := send(request.ForwardedCall{Method: pb.KV_Range_FullMethodName})
	require.NoError(t, err)
	require.Equal(t, rpctypes.ErrorDesc(rpctypes.ErrGRPCUserEmpty), res.Error)
}
