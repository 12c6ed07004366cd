package locks_test

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/embed"
	"github.com/dolmen-io/dolmen/internal/api/locks"
)

// patience is the timeout for everything that must happen.
const patience = time.Minute

// running is a member with clients of its services.
type running struct {
	t        *testing.T
	ctx      context.Context
	member   *embed.Member
	kv       pb.KVClient
	lease    pb.LeaseClient
	lock     v3lockpb.LockClient
	election v3electionpb.ElectionClient
	auth     pb.AuthClient
}

func start(t *testing.T, dir string) *running {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	t.Cleanup(cancel)
	cfg := embed.NewConfig()
	cfg.DataDir, cfg.StorageEngine = filepath.Join(dir, "data"), embed.EngineMemory
	m, err := embed.Start(ctx, cfg)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, m.Close(ctx)) })
	conn, err := grpc.NewClient("passthrough:///"+strings.TrimPrefix(m.Endpoints()[0], "http://"),
		grpc.WithTransportCredentials(insecure.NewCredentials()))
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, conn.Close()) })
	return &running{
		t:        t,
		ctx:      ctx,
		member:   m,
		kv:       pb.NewKVClient(conn),
		lease:    pb.NewLeaseClient(conn),
		lock:     v3lockpb.NewLockClient(conn),
		election: v3electionpb.NewElectionClient(conn),
		auth:     pb.NewAuthClient(conn),
	}
}

func (r *running) grant(id int64) {
	_, err := r.lease.LeaseGrant(r.ctx, &pb.LeaseGrantRequest{ID: id, TTL: 1000})
	require.NoError(r.t, err)
}

// await waits until n keys exist.
func (r *running) await(n int64) {
	r.t.Helper()
	require.Eventually(r.t, func() bool {
		res, err := r.kv.Range(r.ctx, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, CountOnly: true})
		return err == nil && res.GetCount() == n
	}, patience, time.Millisecond)
}

// awaitWaiters waits until n calls watch a key of another call.
func (r *running) awaitWaiters(n int) {
	r.t.Helper()
	want := fmt.Sprintf("\netcd_debugging_mvcc_watcher_total %d\n", n)
	require.Eventually(r.t, func() bool {
		res, err := http.Get(r.member.Endpoints()[0] + "/metrics")
		if err != nil {
			return false
		}
		defer res.Body.Close()
		page, err := io.ReadAll(res.Body)
		return err == nil && strings.Contains(string(page), want)
	}, patience, time.Millisecond)
}

// Waits until no call of the services is running, and no goroutine that a call has started.
func awaitNoCalls(t *testing.T) {
	t.Helper()
	var left string
	require.Eventually(t, func() bool {
		stacks := make([]byte, 1<<20)
		stacks = stacks[:runtime.Stack(stacks, true)]
		left = ""
		for stack := range strings.SplitSeq(string(stacks), "\n\n") {
			if strings.Contains(stack, "internal/api/locks.") || strings.Contains(stack, "clientv3/concurrency") ||
				strings.Contains(stack, "client/v3.(") {
				left += stack + "\n\n"
			}
		}
		return left == ""
	}, patience, time.Millisecond, "%s", &left)
}

func TestCallersThatGiveUp(t *testing.T) {
	r := start(t, t.TempDir())
	r.grant(10)
	_, err := r.lock.Lock(r.ctx, &v3lockpb.LockRequest{Name: []byte("a"), Lease: 10})
	require.NoError(t, err)
	_, err = r.election.Campaign(r.ctx, &v3electionpb.CampaignRequest{Name: []byte("e"), Lease: 10})
	require.NoError(t, err)
	awaitNoCalls(t)
	for _, tc := range []struct {
		name string
		wait func(context.Context, int64) error
		put  int64
	}{
		{"lock", func(ctx context.Context, lease int64) error {
			_, err := r.lock.Lock(ctx, &v3lockpb.LockRequest{Name: []byte("a"), Lease: lease})
			return err
		}, 1},
		{"campaign", func(ctx context.Context, lease int64) error {
			_, err := r.election.Campaign(ctx, &v3electionpb.CampaignRequest{Name: []byte("e"), Lease: lease})
			return err
		}, 1},
		{"observe", func(ctx context.Context, _ int64) error {
			stream, err := r.election.Observe(ctx, &v3electionpb.LeaderRequest{Name: []byte("nobody leads")})
			if err != nil {
				return err
			}
			_, err = stream.Recv()
			return err
		}, 0},
	} {
		for _, lease := range []int64{0, 11} { // one that is granted for the call, and the caller's own
			t.Run(tc.name, func(t *testing.T) {
				if lease != 0 && tc.put == 0 {
					lease = 0
				}
				if lease != 0 {
					r.grant(lease)
				}
				ctx, cancel := context.WithCancel(r.ctx)
				done := make(chan error, 1)
				go func() { done <- tc.wait(ctx, lease) }()
				r.await(2 + tc.put)
				cancel()
				require.Equal(t, codes.Canceled, status.Code(<-done))
				r.await(2)
				awaitNoCalls(t)
				leases, err := r.lease.LeaseLeases(r.ctx, &pb.LeaseLeasesRequest{})
				require.NoError(t, err)
				want := 1
				if lease != 0 {
					want = 2
				}
				require.Len(t, leases.GetLeases(), want, "the lease that was granted for the call is gone")
				if lease != 0 {
					_, err := r.lease.LeaseRevoke(r.ctx, &pb.LeaseRevokeRequest{ID: lease})
					require.NoError(t, err)
				}
			})
		}
	}
}

// TestSharedKey: two calls with the same lease wait with one key. If one of them gives up, the key
// stays for the other, no matter which call has created it. A call that begins while the key is
// being removed gets a new key.
func TestSharedKey(t *testing.T) {
	r := start(t, t.TempDir())
	for name, wait := range map[string]func(context.Context, int64) ([]byte, error){
		"lock": func(ctx context.Context, lease int64) ([]byte, error) {
			resp, err := r.lock.Lock(ctx, &v3lockpb.LockRequest{Name: []byte("a"), Lease: lease})
			return resp.GetKey(), err
		},
		"campaign": func(ctx context.Context, lease int64) ([]byte, error) {
			resp, err := r.election.Campaign(ctx, &v3electionpb.CampaignRequest{Name: []byte("a"), Lease: lease})
			return resp.GetLeader().GetKey(), err
		},
	} {
		t.Run(name, func(t *testing.T) {
			r.grant(10)
			r.grant(11)
			held, err := wait(r.ctx, 10)
			require.NoError(t, err)
			for _, first := range []bool{true, false} {
				var calls [2]chan error
				var cancels [2]context.CancelFunc
				for i := range calls {
					ctx, cancel := context.WithCancel(r.ctx)
					calls[i], cancels[i] = make(chan error, 1), cancel
					go func() { calls[i] <- errorOf(wait(ctx, 11)) }()
					r.awaitWaiters(i + 1)
				}
				gone, stays := 1, 0
				if first {
					gone, stays = 0, 1
				}
				cancels[gone]()
				require.Equal(t, codes.Canceled, status.Code(<-calls[gone]))
				r.await(2)
				_, err = r.kv.DeleteRange(r.ctx, &pb.DeleteRangeRequest{Key: held})
				require.NoError(t, err)
				require.NoError(t, <-calls[stays])
				r.await(1)
				cancels[stays]()
				_, err = r.kv.DeleteRange(r.ctx, &pb.DeleteRangeRequest{Key: []byte("a/b")})
				require.NoError(t, err)
				held, err = wait(r.ctx, 10)
				require.NoError(t, err)
			}
			for range 50 {
				ctx, cancel := context.WithCancel(r.ctx)
				given := make(chan error, 1)
				go func() { given <- errorOf(wait(ctx, 11)) }()
				r.await(2)
				cancel()
				again, cancel := context.WithCancel(r.ctx)
				next := make(chan error, 1)
				go func() { next <- errorOf(wait(again, 11)) }()
				require.Equal(t, codes.Canceled, status.Code(<-given))
				r.await(2)
				cancel()
				require.Equal(t, codes.Canceled, status.Code(<-next))
				r.await(1)
			}
			for _, lease := range []int64{10, 11} {
				_, err := r.lease.LeaseRevoke(r.ctx, &pb.LeaseRevokeRequest{ID: lease})
				require.NoError(t, err)
			}
		})
	}
}

// distant is the key-value service of a member, seen from another member of its cluster.
type distant struct {
	pb.UnimplementedKVServer
	kv   pb.KVClient
	fate func(commit func() (*pb.TxnResponse, error)) (*pb.TxnResponse, error)
}

func (d *distant) Txn(ctx context.Context, r *pb.TxnRequest) (*pb.TxnResponse, error) {
	return d.fate(func() (*pb.TxnResponse, error) { return d.kv.Txn(ctx, r) })
}

// registrar records the Lock service that is registered with it.
type registrar struct{ v3lockpb.LockServer }

func (r *registrar) RegisterService(_ *grpc.ServiceDesc, service any) {
	if s, ok := service.(v3lockpb.LockServer); ok {
		r.LockServer = s
	}
}

// TestRetryAtAnotherMember: a caller gives up at one member and acquires the lock at another. The
// first member, which removes the key late, does not take the lock away.
func TestRetryAtAnotherMember(t *testing.T) {
	r := start(t, t.TempDir())
	r.grant(11)
	request := &v3lockpb.LockRequest{Name: []byte("a"), Lease: 11}
	ctx, cancel := context.WithCancel(r.ctx)
	removes, resume, done := make(chan struct{}), make(chan struct{}), make(chan error, 1)
	n := 0
	kv := &distant{kv: r.kv, fate: func(commit func() (*pb.TxnResponse, error)) (*pb.TxnResponse, error) {
		if n++; n == 2 {
			close(removes)
			<-resume
		}
		defer cancel()
		return commit()
	}}
	services := locks.New(zap.NewNop(), func(ctx context.Context, r *pb.TxnRequest) error {
		return errorOf(kv.Txn(ctx, r))
	})
	services.RegisterService(&pb.KV_ServiceDesc, kv)
	var late registrar
	services.Register(&late)
	go func() { done <- errorOf(late.Lock(ctx, request)) }()
	<-removes
	_, err := r.lock.Lock(r.ctx, request)
	require.NoError(t, err)
	close(resume)
	require.ErrorIs(t, <-done, context.Canceled)
	keys, err := r.kv.Range(r.ctx, &pb.RangeRequest{Key: []byte("a/b")})
	require.NoError(t, err)
	require.Len(t, keys.GetKvs(), 1)
	require.EqualValues(t, 2, keys.GetKvs()[0].GetVersion())
	require.NoError(t, errorOf(r.lock.Lock(r.ctx, request)))
	again, err := r.kv.Range(r.ctx, &pb.RangeRequest{Key: []byte("a/b")})
	require.NoError(t, err)
	require.Equal(t, keys.GetKvs(), again.GetKvs(), "the member knows that the key was given")
}

// TestStopEndsWaiting: Stop does not wait until locks are free, and removes the keys of the waiting
// calls.
func TestStopEndsWaiting(t *testing.T) {
	dir := t.TempDir()
	r := start(t, dir)
	r.grant(10)
	r.grant(11)
	_, err := r.lock.Lock(r.ctx, &v3lockpb.LockRequest{Name: []byte("a"), Lease: 10})
	require.NoError(t, err)
	_, err = r.election.Campaign(r.ctx, &v3electionpb.CampaignRequest{Name: []byte("e"), Lease: 10})
	require.NoError(t, err)
	done := make(chan error, 3)
	go func() {
		_, err := r.lock.Lock(r.ctx, &v3lockpb.LockRequest{Name: []byte("a"), Lease: 11})
		done <- err
	}()
	go func() {
		_, err := r.election.Campaign(r.ctx, &v3electionpb.CampaignRequest{Name: []byte("e"), Lease: 11})
		done <- err
	}()
	go func() {
		stream, err := r.election.Observe(r.ctx, &v3electionpb.LeaderRequest{Name: []byte("e")})
		for err == nil {
			_, err = stream.Recv()
		}
		done <- err
	}()
	r.await(4)
	require.NoError(t, r.member.Close(r.ctx))
	for range 3 {
		require.ErrorContains(t, <-done, "code = Unavailable desc = etcdserver: server stopped")
	}
	awaitNoCalls(t)
	r = start(t, dir)
	r.await(2)
}

func TestRequestsThatCannotBe(t *testing.T) {
	r := start(t, t.TempDir())
	_, err := r.lock.Unlock(r.ctx, &v3lockpb.UnlockRequest{})
	require.ErrorContains(t, err, "code = Unknown desc = etcdserver: key is not provided")
	_, err = r.lock.Lock(r.ctx, &v3lockpb.LockRequest{Lease: 99})
	require.ErrorContains(t, err, "code = Unknown desc = etcdserver: requested lease not found")
	_, err = r.election.Leader(r.ctx, &v3electionpb.LeaderRequest{})
	require.ErrorContains(t, err, "code = Unknown desc = election: no leader")
	_, err = r.election.Proclaim(r.ctx, &v3electionpb.ProclaimRequest{})
	require.ErrorContains(t, err, `code = Unknown desc = "leader" field must be provided`)
	_, err = r.election.Resign(r.ctx, &v3electionpb.ResignRequest{})
	require.ErrorContains(t, err, `code = Unknown desc = "leader" field must be provided`)

	r.grant(10)
	won, err := r.election.Campaign(r.ctx,
		&v3electionpb.CampaignRequest{Name: []byte("e"), Lease: 10, Value: []byte("v")})
	require.NoError(t, err)
	_, err = r.election.Proclaim(r.ctx, &v3electionpb.ProclaimRequest{Leader: won.GetLeader(), Value: []byte("w")})
	require.NoError(t, err)
	leader, err := r.election.Leader(r.ctx, &v3electionpb.LeaderRequest{Name: []byte("e")})
	require.NoError(t, err)
	require.Equal(t, "w", string(leader.GetKv().GetValue()))
	_, err = r.election.Resign(r.ctx, &v3electionpb.ResignRequest{Leader: won.GetLeader()})
	require.NoError(t, err)
	_, err = r.lock.Unlock(r.ctx, &v3lockpb.UnlockRequest{Key: []byte("any")})
	require.NoError(t, err)
	awaitNoCalls(t)
}

// TestUsersOfLocks: a lock needs the permissions of its caller. If the caller gives up, its key is
// removed even if the caller has lost its permissions meanwhile.
func TestUsersOfLocks(t *testing.T) {
	r := start(t, t.TempDir())
	for _, step := range []func() error{
		func() error {
			return errorOf(r.auth.UserAdd(r.ctx, &pb.AuthUserAddRequest{Name: "root", Password: "p"}))
		},
		func() error { return errorOf(r.auth.UserAdd(r.ctx, &pb.AuthUserAddRequest{Name: "u", Password: "p"})) },
		func() error { return errorOf(r.auth.RoleAdd(r.ctx, &pb.AuthRoleAddRequest{Name: "r"})) },
		func() error {
			return errorOf(r.auth.RoleGrantPermission(r.ctx,
				&pb.AuthRoleGrantPermissionRequest{Name: "r", Perm: &authpb.Permission{
					PermType: authpb.READWRITE, Key: []byte("a/"), RangeEnd: []byte("a0"),
				}}))
		},
		func() error { return errorOf(r.auth.RoleAdd(r.ctx, &pb.AuthRoleAddRequest{Name: "root"})) },
		func() error {
			return errorOf(r.auth.UserGrantRole(r.ctx, &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"}))
		},
		func() error {
			return errorOf(r.auth.UserGrantRole(r.ctx, &pb.AuthUserGrantRoleRequest{User: "u", Role: "r"}))
		},
		func() error { return errorOf(r.auth.AuthEnable(r.ctx, &pb.AuthEnableRequest{})) },
	} {
		require.NoError(t, step())
	}
	login := func(name string) context.Context {
		res, err := r.auth.Authenticate(r.ctx, &pb.AuthenticateRequest{Name: name, Password: "p"})
		require.NoError(t, err)
		return metadata.AppendToOutgoingContext(r.ctx, "token", res.GetToken())
	}
	nobodyKnown, u := r.ctx, login("u")
	r.ctx = login("root") // root may read all keys
	_, err := r.lock.Lock(nobodyKnown, &v3lockpb.LockRequest{Name: []byte("a")})
	require.ErrorContains(t, err, "code = Unknown desc = etcdserver: user name is empty")
	_, err = r.lock.Lock(u, &v3lockpb.LockRequest{Name: []byte("b")})
	require.ErrorContains(t, err, "code = Unknown desc = etcdserver: permission denied")
	held, err := r.lock.Lock(u, &v3lockpb.LockRequest{Name: []byte("a")})
	require.NoError(t, err)
	r.grant(11)
	ctx, cancel := context.WithCancel(u)
	done := make(chan error, 1)
	go func() { done <- errorOf(r.lock.Lock(ctx, &v3lockpb.LockRequest{Name: []byte("a"), Lease: 11})) }()
	r.await(2)
	r.awaitWaiters(1)
	require.NoError(t, errorOf(r.auth.UserRevokeRole(r.ctx, &pb.AuthUserRevokeRoleRequest{Name: "u", Role: "r"})))
	cancel()
	require.Equal(t, codes.Canceled, status.Code(<-done))
	r.await(1)
	require.NoError(t, errorOf(r.lock.Unlock(r.ctx, &v3lockpb.UnlockRequest{Key: held.GetKey()})))
	r.await(0)
}

func errorOf[T any](_ T, err error) error { return err }
