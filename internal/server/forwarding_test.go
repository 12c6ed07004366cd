package server

import (
	"context"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/base/machine"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/member/forwarding"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// TestFullMemberForwards: a client that knows only a member with a full disk is served through it.
func TestFullMemberForwards(t *testing.T) {
	slowtest.Skip(t)
	f := newSizedFleet(t, 3, func(*config.Config) {})
	full := (f.leader() + 1) % 3
	kv, conn, key := f.clients[full], f.conns[full], []byte("k")
	ctx, cancel := context.WithTimeout(t.Context(), fleetPatience)
	defer cancel()
	watch, err := pb.NewWatchClient(conn).Watch(ctx)
	require.NoError(t, err)
	f.fill(full)
	_, err = watch.Recv()
	require.Equal(t, codes.Unavailable, status.Code(err), "clientv3 resumes the watch elsewhere: %v", err)

	// A client that requires a leader gets time to move its watches, and only then the final error.
	withLeader := metadata.AppendToOutgoingContext(ctx, rpctypes.MetadataRequireLeaderKey, rpctypes.MetadataHasLeader)
	reopen := func() string {
		watch, err := pb.NewWatchClient(conn).Watch(withLeader)
		if err == nil {
			_, err = watch.Recv()
		}
		return rpctypes.ErrorDesc(err)
	}
	require.Contains(t, reopen(), "receives no changes")
	require.Eventually(t, func() bool { return strings.Contains(reopen(), "no leader") }, fleetPatience,
		50*time.Millisecond)

	// The read of "endpoint health" shows the trouble, even if the member lacks no write.
	_, err = kv.Range(ctx, &pb.RangeRequest{Key: []byte("health")})
	require.Equal(t, codes.Unavailable, status.Code(err), "%v", err)
	_, err = kv.Range(ctx, &pb.RangeRequest{Key: []byte("health"), RangeEnd: []byte("i")})
	require.NoError(t, err)

	// A serializable read stays here until this member has answered with newer data.
	f.write(f.leader(), "k")
	got, err := kv.Range(ctx, &pb.RangeRequest{Key: key, Serializable: true})
	require.NoError(t, err)
	require.Empty(t, got.GetKvs())
	_, err = kv.Range(ctx, &pb.RangeRequest{Key: []byte("health")})
	require.ErrorContains(t, err, "disk of this member is full")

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
		require.Eventually(t, func() bool { return m.serving.responseBudget.Used() == 0 },
			fleetPatience, time.Millisecond)
	}

	// Without another member, it must not show its data from before the acknowledged put.
	f.crash((full + 1) % 3)
	f.crash((full + 2) % 3)
	stale := &pb.RangeRequest{Key: key, Serializable: true}
	_, err = kv.Range(ctx, stale)
	require.Equal(t, codes.Unavailable, status.Code(err), "%v", err)
	_, err = kv.Txn(ctx, &pb.TxnRequest{
		Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{RequestRange: stale}}},
	})
	require.Equal(t, codes.Unavailable, status.Code(err), "%v", err)
	chunks, err := kv.RangeStream(ctx, stale)
	require.NoError(t, err)
	_, err = chunks.Recv()
	require.Equal(t, codes.Unavailable, status.Code(err), "%v", err)

	_, err = kv.Range(ctx, &pb.RangeRequest{Key: []byte("health"), Serializable: true})
	require.NoError(t, err)
	_, err = pb.NewClusterClient(conn).MemberList(ctx, &pb.MemberListRequest{})
	require.NoError(t, err)
}

// TestForwardedReadKeepsLocalReads: a member that has forwarded only reads still answers alone.
func TestForwardedReadKeepsLocalReads(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	f := newSizedFleet(t, 3, func(*config.Config) {})
	full := (f.leader() + 1) % 3
	f.fill(full)
	f.write(f.leader(), "k")
	require.Eventually(t, func() bool {
		got, err := f.clients[full].Range(t.Context(), &pb.RangeRequest{Key: []byte("k")})
		return err == nil && len(got.GetKvs()) == 1
	}, fleetPatience, 50*time.Millisecond)

	f.crash((full + 1) % 3)
	f.crash((full + 2) % 3)
	_, err := f.clients[full].Range(t.Context(), &pb.RangeRequest{Key: []byte("k"), Serializable: true})
	require.NoError(t, err)
}

// TestForwardedRights: a forwarded call has the rights that its user has now, and one audit line.
func TestForwardedRights(t *testing.T) {
	slowtest.Skip(t)
	f := newSizedFleet(t, 3, func(cfg *config.Config) {
		cfg.Auth.BcryptCost = 4
		cfg.Audit.Path, cfg.Audit.Level, cfg.Audit.Policy = filepath.Join(cfg.DataDir, "audit"), "all",
			config.AuditBlock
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
			require.NoError(t, m.requests.reader.ReadIndex(ctx))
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
		return f.members[full].network.Forward(ctx, leader, &call, func(int64) error { return nil })
	}
	_, err = send(request.ForwardedCall{Method: pb.KV_Range_FullMethodName, CertificateIsUser: true})
	require.ErrorIs(t, err, request.ErrNotForwarded)
	_, err = send(request.ForwardedCall{Method: pb.Maintenance_Defragment_FullMethodName})
	require.ErrorIs(t, err, request.ErrNotForwarded)
	res, err := send(request.ForwardedCall{Method: pb.KV_Range_FullMethodName})
	require.NoError(t, err)
	require.Equal(t, rpctypes.ErrorDesc(rpctypes.ErrGRPCUserEmpty), res.Error)
}

// TestForwardedListsWait: forwarded lists wait for memory on both members, and a write passes them.
func TestForwardedListsWait(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel() // it waits most of the time
	f := newSizedFleet(t, 3)
	full := (f.leader() + 1) % 3
	ctx, cancel := context.WithTimeout(t.Context(), fleetPatience)
	defer cancel()
	_, err := f.clients[full].Put(ctx, &pb.PutRequest{Key: []byte("list/a"), Value: make([]byte, 8<<10)})
	require.NoError(t, err)
	f.fill(full)

	held := make([][]*request.Reservation, len(f.members))
	for i, m := range f.members {
		for b := m.serving.responseBudget; b.Used() <= b.Limit(); {
			held[i] = append(held[i], b.Resize(nil, b.Limit()/1000))
		}
	}
	waiting := func(i int) int { return int(f.members[i%3].serving.responseBudget.Waiting()) }
	release := func(i int) {
		for _, r := range held[i%3] {
			r.Release()
		}
	}

	lists := forwarding.Slots(machine.OpenFileLimit())
	results := make(chan error, lists)
	for range lists {
		go func() {
			_, err := f.clients[full].Range(ctx, &pb.RangeRequest{Key: []byte("list/"), RangeEnd: []byte("list0")})
			results <- err
		}()
	}
	require.Eventually(t, func() bool { return waiting(full+1)+waiting(full+2) >= lists/2 },
		fleetPatience, 10*time.Millisecond)
	_, err = f.clients[full].Put(ctx, &pb.PutRequest{Key: []byte("other")})
	require.NoError(t, err)

	release(full + 1)
	release(full + 2)
	require.Eventually(t, func() bool { return waiting(full) == lists }, fleetPatience, 10*time.Millisecond)
	release(full)
	for range lists {
		require.NoError(t, <-results)
	}
}

// TestForwardedLocksAreBounded: waiting calls take only their own slots.
func TestForwardedLocksAreBounded(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel() // it waits most of the time
	f := newSizedFleet(t, 3)
	full := (f.leader() + 1) % 3
	f.fill(full)
	ctx, cancel := context.WithTimeout(t.Context(), fleetPatience)
	defer cancel()
	lock := func(id int64) error {
		_, err := pb.NewLeaseClient(f.conns[full]).LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: id, TTL: 600})
		if err == nil {
			_, err = v3lockpb.NewLockClient(f.conns[full]).Lock(ctx, &v3lockpb.LockRequest{
				Name:  []byte("lock"),
				Lease: id,
			})
		}
		return err
	}
	require.NoError(t, lock(1))

	const excess = 20
	slots := forwarding.Slots(machine.OpenFileLimit())
	results := make(chan error, slots+excess)
	for i := range slots + excess {
		go func() { results <- lock(int64(2 + i)) }()
	}
	for range excess {
		require.ErrorIs(t, <-results, rpctypes.ErrGRPCRequestTooManyRequests)
	}
	queue, err := f.clients[full].Range(ctx, &pb.RangeRequest{Key: []byte("lock/"), RangeEnd: []byte("lock0")})
	require.NoError(t, err)
	require.Len(t, queue.GetKvs(), 1+slots)

	_, err = pb.NewLeaseClient(f.conns[full]).LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: 1})
	require.NoError(t, err)
	require.NoError(t, <-results, "the next waiter has the lock")
}

// enableUsers adds root with the password "secret", and turns authentication on.
func enableUsers(t *testing.T, conn *grpc.ClientConn) {
	users := pb.NewAuthClient(conn)
	_, err := users.UserAdd(t.Context(), &pb.AuthUserAddRequest{Name: "root", Password: "secret"})
	require.NoError(t, err)
	_, err = users.UserGrantRole(t.Context(), &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"})
	require.NoError(t, err)
	_, err = users.AuthEnable(t.Context(), &pb.AuthEnableRequest{})
	require.NoError(t, err)
}

// TestStatusWithForwardedLogin: a member answers for itself to a user whose login it lacks.
func TestStatusWithForwardedLogin(t *testing.T) {
	slowtest.Skip(t)
	f := newSizedFleet(t, 3, func(cfg *config.Config) { cfg.Auth.BcryptCost = 4 })
	lead := f.leader()
	full := (lead + 1) % 3
	enableUsers(t, f.conns[full])
	f.fill(full)
	ctx, cancel := context.WithTimeout(t.Context(), fleetPatience)
	defer cancel()

	endpoint, before := clientAddress(f.members[full]), f.members[lead].storage.state.AppliedIndex()
	c, err := clientv3.New(clientv3.Config{
		Endpoints: []string{endpoint}, Username: "root", Password: "secret", Logger: zap.NewNop(),
	})
	require.NoError(t, err)
	defer func() { _ = c.Close() }()
	_, err = c.Status(ctx, endpoint)
	require.NoError(t, err)
	_, err = c.HashKV(ctx, endpoint, 0)
	require.NoError(t, err)
	_, err = c.Defragment(ctx, endpoint)
	require.NoError(t, err)
	require.Less(t, f.members[lead].storage.state.AppliedIndex(), before+10, "no storm of logins")

	statusWith := func(token string) error {
		as := metadata.AppendToOutgoingContext(ctx, rpctypes.TokenFieldNameGRPC, token)
		_, err := pb.NewMaintenanceClient(f.conns[full]).Status(as, &pb.StatusRequest{})
		return err
	}
	require.ErrorIs(t, statusWith("unknown.1000"), rpctypes.ErrGRPCInvalidAuthToken)

	login, err := c.Authenticate(ctx, "root", "secret")
	require.NoError(t, err)
	f.crash(lead)
	f.crash((lead + 2) % 3)
	require.ErrorContains(t, statusWith(login.Token), "cannot verify the login")
}

// TestForwardingWithClientTLS: forwarding gives up neither the secrecy of passwords nor the need
// for a certificate, and the log says which setting keeps it from working.
func TestForwardingWithClientTLS(t *testing.T) {
	slowtest.Skip(t)
	const warning = "cannot forward requests to another member"
	ca := servertest.NewAuthority(t, "authority")

	// start returns a fleet with users, its member with a full disk, and a function that connects
	// to that member with the certificate of a user.
	start := func(t *testing.T, certificates, peerTLS bool) (*sizedFleet, int, func(string) *grpc.ClientConn) {
		f := newSizedFleet(t, 3, func(cfg *config.Config) {
			dir := t.TempDir()
			cfg.Auth.BcryptCost = 4
			cfg.ListenClientURLs = append(cfg.ListenClientURLs, url.URL{Scheme: "https", Host: servertest.Address(t)})
			cfg.ClientTLS.CertFile, cfg.ClientTLS.KeyFile = ca.Issue(cfg.Name,
				[]string{"127.0.0.1"}).WriteFiles(dir, "member")
			if certificates {
				cfg.ClientTLS.ClientCertAuth, cfg.ClientTLS.TrustedCAFile = true,
					servertest.WriteFile(t, dir, "ca.crt", ca.PEM())
			}
			if peerTLS {
				usePeerTLS(t, cfg, ca, "127.0.0.1")
			}
		})
		full := (f.leader() + 1) % 3
		enableUsers(t, f.conns[full])
		f.left[full].Store(0)
		require.Eventually(t, f.members[full].disks.IsHalted, fleetPatience, time.Millisecond)

		return f, full, func(user string) *grpc.ClientConn {
			secure := credentials.NewTLS(ca.ClientConfig(ca.Issue(user, nil)))
			conn, err := grpc.NewClient(f.cfgs[full].ListenClientURLs[1].Host, grpc.WithTransportCredentials(secure))
			require.NoError(t, err)
			t.Cleanup(func() { require.NoError(t, conn.Close()) })
			return conn
		}
	}
	login := func(conn *grpc.ClientConn) error {
		_, err := pb.NewAuthClient(conn).Authenticate(t.Context(),
			&pb.AuthenticateRequest{Name: "root", Password: "secret"})
		return err
	}
	put := func(conn *grpc.ClientConn) error {
		_, err := pb.NewKVClient(conn).Put(t.Context(), &pb.PutRequest{Key: []byte("k")})
		return err
	}
	requireOneWarning := func(t *testing.T, f *sizedFleet, i int, advice string) {
		lines := f.lines[i].FilterMessage(warning).All()
		require.Len(t, lines, 1)
		require.Contains(t, lines[0].ContextMap()["error"], advice)
	}

	t.Run("verified peers", func(t *testing.T) {
		f, full, connect := start(t, true, true)
		f.fill(full)
		require.NoError(t, put(connect("root")))
		require.ErrorIs(t, put(connect("stranger")), rpctypes.ErrGRPCPermissionDenied)
		require.NoError(t, login(connect("stranger")))

		// A proxy still reads the revocations here, and root can lift one.
		root, role := pb.NewAuthClient(connect("root")), auth.Revocation{Name: "app", Time: time.Now()}.Role()
		with := func(field string) context.Context {
			return metadata.AppendToOutgoingContext(t.Context(), field, "true")
		}
		_, err := pb.NewAuthClient(connect("")).RoleList(with(protocol.RevocationsField), &pb.AuthRoleListRequest{})
		require.NoError(t, err)
		_, err = root.RoleAdd(t.Context(), &pb.AuthRoleAddRequest{Name: role})
		require.NoError(t, err)
		_, err = root.RoleDelete(t.Context(), &pb.AuthRoleDeleteRequest{Role: role})
		require.ErrorContains(t, err, "dolmen certs unrevoke")
		_, err = root.RoleDelete(with(protocol.UnrevokeField), &pb.AuthRoleDeleteRequest{Role: role})
		require.NoError(t, err)
	})

	t.Run("passwords and plain peers", func(t *testing.T) {
		f, full, connect := start(t, false, false)
		f.fill(full)
		require.NoError(t, login(f.conns[full]), "this client has no TLS either")
		require.ErrorContains(t, login(connect("root")), "disk of this member is full")
		requireOneWarning(t, f, full, "https peer URLs")
	})

	t.Run("certificates and plain peers", func(t *testing.T) {
		f, full, connect := start(t, true, false)
		require.Eventually(t, func() bool {
			following := f.members[full].serving.forwarder.Following()
			return following.Err() != nil && f.lines[full].FilterMessage(warning).Len() > 0
		}, fleetPatience, time.Millisecond, "watches still move")
		require.False(t, f.members[full].serving.forwarder.IsForwarding())
		require.ErrorContains(t, put(connect("root")), "disk of this member is full")
		requireOneWarning(t, f, full, "--peer-trusted-ca-file")
	})
}
