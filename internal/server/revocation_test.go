package server

import (
	"bufio"
	"context"
	"crypto/x509"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/coder/websocket"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// revoking is a member with TLS, a revocation list and users. alice and bob have roles with their
// names, which may read and write below "a/" and "b/". All passwords are "secret".
type revoking struct {
	*secureMember
	t    *testing.T
	ctx  context.Context
	root *clientv3.Client
}

func startRevoking(t *testing.T, change func(*config.Config)) *revoking {
	ctx, cancel := context.WithTimeout(t.Context(), testPatience)
	t.Cleanup(cancel)
	r := &revoking{t: t, ctx: ctx, secureMember: startSecure(t, func(s *secureMember, cfg *config.Config) {
		cfg.ClientTLS.CRLFile = servertest.WriteFile(t, s.dir, "revoked.crl", s.ca.RevocationList())
		cfg.Auth.BcryptCost = 4
		change(cfg)
	})}
	r.root = r.connect(r.ca.Issue("root", nil))
	for _, name := range []string{"root", "alice", "bob"} {
		r.must(r.root.RoleAdd(ctx, name))
		r.addUser(name)
		for _, prefix := range []string{"a/", "b/"} {
			r.must(r.root.RoleGrantPermission(ctx, name, prefix, clientv3.GetPrefixRangeEnd(prefix),
				clientv3.PermissionType(clientv3.PermReadWrite)))
		}
	}
	r.must(r.root.AuthEnable(ctx))
	return r
}

func (r *revoking) must(_ any, err error) {
	r.t.Helper()
	require.NoError(r.t, err)
}

func (r *revoking) addUser(name string) {
	r.must(r.root.UserAdd(r.ctx, name, "secret"))
	r.must(r.root.UserGrantRole(r.ctx, name, name))
}

func (r *revoking) connect(certificate *servertest.Pair) *clientv3.Client {
	return r.client(r.t, r.ClientURLs()[0], r.ca.ClientConfig(certificate))
}

// dial returns a connection that neither logs in again nor resumes streams.
func (r *revoking) dial(certificate *servertest.Pair) *grpc.ClientConn {
	conn, err := grpc.NewClient(strings.TrimPrefix(r.ClientURLs()[0], "https://"),
		grpc.WithTransportCredentials(credentials.NewTLS(r.ca.ClientConfig(certificate))))
	require.NoError(r.t, err)
	r.t.Cleanup(func() { conn.Close() })
	return conn
}

func (r *revoking) logIn(user string) (token string) {
	res, err := r.root.Authenticate(r.ctx, user, "secret")
	require.NoError(r.t, err)
	return res.Token
}

// watch opens a stream with a watch of a key. The result waits for the next event.
func (r *revoking) watch(ctx context.Context, conn *grpc.ClientConn, key string) (next func() error) {
	stream, err := pb.NewWatchClient(conn).Watch(ctx)
	require.NoError(r.t, err)
	create := &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte(key)}}
	require.NoError(r.t, stream.Send(&pb.WatchRequest{RequestUnion: create}))
	created, err := stream.Recv()
	require.NoError(r.t, err)
	require.False(r.t, created.Canceled, created.CancelReason)
	return func() error { _, err := stream.Recv(); return err }
}

// openStreams opens each kind of gRPC stream, and returns functions that wait for their ends.
func (r *revoking) openStreams(ctx context.Context, conn *grpc.ClientConn, name string) map[string]func() error {
	held, err := v3lockpb.NewLockClient(r.root.ActiveConnection()).Lock(r.ctx,
		&v3lockpb.LockRequest{Name: []byte(name)})
	require.NoError(r.t, err)
	observed, err := v3electionpb.NewElectionClient(conn).Observe(ctx, &v3electionpb.LeaderRequest{Name: []byte(name)})
	require.NoError(r.t, err)
	leader, err := observed.Recv()
	require.NoError(r.t, err)
	require.Equal(r.t, held.Key, leader.Kv.Key)

	waited := make(chan error, 2)
	go func() {
		_, err := v3lockpb.NewLockClient(conn).Lock(ctx, &v3lockpb.LockRequest{Name: []byte(name)})
		waited <- err
	}()
	go func() {
		_, err := v3electionpb.NewElectionClient(conn).Campaign(ctx, &v3electionpb.CampaignRequest{Name: []byte(name)})
		waited <- err
	}()
	return map[string]func() error{
		"watch":   r.watch(ctx, conn, "a/k"),
		"observe": func() error { _, err := observed.Recv(); return err },
		"lock":    func() error { return <-waited }, "campaign": func() error { return <-waited },
	}
}

// openWebStreams opens a watch over HTTP/1.1, HTTP/2 and a websocket. It returns functions that
// wait for their ends, and return what has arrived until then.
func (r *revoking) openWebStreams(certificate *servertest.Pair, token string) (ends []func() string) {
	address := r.ClientURLs()[0] + "/v3/watch"
	create := fmt.Sprintf(`{"create_request":{"key":%q}}`, base64.StdEncoding.EncodeToString([]byte("a/k")))
	newClient := func(http2 bool) *http.Client {
		transport := &http.Transport{TLSClientConfig: r.ca.ClientConfig(certificate), ForceAttemptHTTP2: http2}
		r.t.Cleanup(transport.CloseIdleConnections)
		return &http.Client{Transport: transport}
	}
	for _, http2 := range []bool{false, true} {
		req, err := http.NewRequestWithContext(r.ctx, http.MethodPost, address, strings.NewReader(create))
		require.NoError(r.t, err)
		req.Header.Set("Authorization", token)
		res, err := newClient(http2).Do(req)
		require.NoError(r.t, err)
		r.t.Cleanup(func() { res.Body.Close() })
		lines := bufio.NewReader(res.Body)
		created, _ := lines.ReadString('\n')
		require.Contains(r.t, created, `"created"`)
		require.NotContains(r.t, created, "canceled")
		ends = append(ends, func() string { rest, _ := io.ReadAll(lines); return string(rest) })
	}

	socket, _, err := websocket.Dial(r.ctx, address, &websocket.DialOptions{ //nolint:bodyclose // Dial does
		HTTPClient: newClient(false), HTTPHeader: http.Header{"Cookie": {"token=" + token}},
	})
	require.NoError(r.t, err)
	r.t.Cleanup(func() { socket.CloseNow() })
	require.NoError(r.t, socket.Write(r.ctx, websocket.MessageText, []byte(create)))
	_, created, err := socket.Read(r.ctx)
	require.NoError(r.t, err)
	require.NotContains(r.t, string(created), "canceled")
	return append(ends, func() string { _, last, _ := socket.Read(r.ctx); return string(last) })
}

// awaitWatches waits until the member has a number of watches, including those of locks and
// elections.
func (r *revoking) awaitWatches(n int) {
	r.t.Helper()
	require.Eventually(r.t, func() bool {
		return metric(r.t, r.Member, "etcd_debugging_mvcc_watcher_total") == float64(n)
	}, testPatience, 10*time.Millisecond)
}

func forBothTokens(t *testing.T, test func(t *testing.T, r *revoking)) {
	t.Parallel()
	for name, change := range map[string]func(*config.Config){
		"simple tokens": func(*config.Config) {},
		"signed tokens": func(cfg *config.Config) {
			cfg.Auth.Token = "jwt,sign-method=HS256,priv-key=" + servertest.WriteFile(t, t.TempDir(), "key",
				[]byte("key"))
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t, startRevoking(t, change))
		})
	}
}

// TestRevokedCertificateLosesAccess: all streams of a revoked certificate end, and no others.
func TestRevokedCertificateLosesAccess(t *testing.T) {
	slowtest.Skip(t)
	forBothTokens(t, func(t *testing.T, r *revoking) {
		revoked, nameless := r.ca.Issue("alice", nil), r.ca.Issue("", nil)
		conn := r.dial(revoked)
		streams := r.openStreams(r.ctx, conn, "a/lock")
		keepAlives, err := pb.NewLeaseClient(conn).LeaseKeepAlive(r.ctx)
		require.NoError(t, err)
		streams["keep-alive"] = func() error { _, err := keepAlives.Recv(); return err }
		web := r.openWebStreams(nameless, r.logIn("alice"))
		kept := r.watch(r.ctx, r.dial(r.ca.Issue("alice", nil)), "a/k")
		r.awaitWatches(8)

		rewrite(t, r.cfg.ClientTLS.CRLFile, r.ca.RevocationList(revoked, nameless))
		for name, end := range streams {
			require.Equal(t, codes.Unavailable, status.Code(end()), name)
		}
		for _, end := range web {
			require.Empty(t, end())
		}
		r.awaitWatches(1)
		_, err = pb.NewKVClient(conn).Range(r.ctx, &pb.RangeRequest{Key: []byte("a/k")})
		require.Equal(t, codes.Unavailable, status.Code(err))
		r.must(r.root.Put(r.ctx, "a/k", "v"))
		require.NoError(t, kept())

		_, _, err = r.get(t, r.ca.ClientConfig(revoked), true, "https://"+r.frontend.Peer[0].Addr().String()+"/members")
		require.Error(t, err, "the peer port has the same authority")
		named := zap.String("certificate",
			fmt.Sprintf("CN=alice (serial %x of CN=authority)", revoked.Certificate.SerialNumber))
		for _, message := range []string{"closing a connection with a client", "rejected connection on peer endpoint"} {
			require.Eventually(t, func() bool {
				return r.logs.FilterMessageSnippet(message).FilterField(named).Len() > 0
			}, testPatience, time.Millisecond, message)
		}
	})
}

// TestDeletedUserLosesAccess: all streams of a deleted user end, by token or by certificate. Other
// changes end no stream.
func TestDeletedUserLosesAccess(t *testing.T) {
	slowtest.Skip(t)
	forBothTokens(t, func(t *testing.T, r *revoking) {
		nameless, token := r.ca.Issue("", nil), r.logIn("alice")
		conn, withToken := r.dial(nameless), metadata.AppendToOutgoingContext(r.ctx, rpctypes.TokenFieldNameGRPC, token)
		byToken := r.openStreams(withToken, conn, "a/first")
		byCertificate := r.openStreams(r.ctx, r.dial(r.ca.Issue("alice", nil)), "a/second")
		web := r.openWebStreams(nameless, token)

		forwarded := make(chan request.ForwardedResult, 1)
		go func() {
			lock, _ := proto.Marshal(&v3lockpb.LockRequest{Name: []byte("a/first")})
			res, _ := r.network.Forward(r.ctx, r.appliedMembers()[0], &request.ForwardedCall{
				Method: v3lockpb.Lock_Lock_FullMethodName, Message: lock, MayWait: true, Token: []byte(token),
			}, func(int64) error { return nil })
			forwarded <- res
		}()

		c, err := clientv3.New(clientv3.Config{
			Endpoints: r.ClientURLs(),
			TLS:       r.ca.ClientConfig(nameless),
			Username:  "alice",
			Password:  "secret",
			Logger:    zap.NewNop(),
		})
		require.NoError(t, err)
		defer c.Close()
		resuming := c.Watch(r.ctx, "a/k")

		leases := pb.NewLeaseClient(conn)
		lease, err := leases.LeaseGrant(withToken, &pb.LeaseGrantRequest{TTL: 600})
		require.NoError(t, err)
		keepAlives, err := leases.LeaseKeepAlive(withToken)
		require.NoError(t, err)
		renew := func() error {
			require.NoError(t, keepAlives.Send(&pb.LeaseKeepAliveRequest{ID: lease.ID}))
			_, err := keepAlives.Recv()
			return err
		}
		require.NoError(t, renew())
		kept := r.watch(metadata.AppendToOutgoingContext(r.ctx, rpctypes.TokenFieldNameGRPC, r.logIn("bob")), conn,
			"a/k")
		r.awaitWatches(14)

		r.must(r.root.RoleRevokePermission(r.ctx, "bob", "b/", "b0"))
		r.must(r.root.UserDelete(r.ctx, "alice"))
		_, err = leases.LeaseGrant(withToken, &pb.LeaseGrantRequest{TTL: 600})
		require.Error(t, err)
		require.Error(t, renew())
		r.must(r.root.UserAdd(r.ctx, "alice", "of another person"))
		_, err = leases.LeaseGrant(withToken, &pb.LeaseGrantRequest{TTL: 600})
		require.Error(t, err)

		const reason = "the user was deleted or has lost a permission"
		for _, streams := range []map[string]func() error{byToken, byCertificate} {
			for name, end := range streams {
				err := end()
				require.Equal(t, codes.Unavailable, status.Code(err), "%s: %v", name, err)
				require.ErrorContains(t, err, reason)
			}
		}
		for _, end := range web {
			require.Contains(t, end(), reason)
		}
		require.Contains(t, (<-forwarded).Error, reason)
		last := <-resuming
		require.ErrorContains(t, last.Err(), "authentication failed")
		r.awaitWatches(1)
		r.must(r.root.Put(r.ctx, "a/k", "v"))
		require.NoError(t, kept())
	})
}

// TestDeletedAdministratorLosesSnapshot: a slow download does not outlast its user.
func TestDeletedAdministratorLosesSnapshot(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	r := startRevoking(t, func(*config.Config) {})
	for i := range 24 { // more than the windows of HTTP/2 hold
		r.must(r.root.Put(r.ctx, fmt.Sprint(i), strings.Repeat("x", 1<<20)))
	}
	r.must(r.root.UserGrantRole(r.ctx, "alice", "root"))
	stream, err := pb.NewMaintenanceClient(r.dial(r.ca.Issue("alice", nil))).Snapshot(r.ctx, &pb.SnapshotRequest{})
	require.NoError(t, err)
	r.must(stream.Recv())

	r.must(r.root.UserDelete(r.ctx, "alice"))
	for err == nil {
		_, err = stream.Recv()
	}
	require.Equal(t, codes.Unavailable, status.Code(err), err)
}

// TestRevokedPermissionEndsWatch: clientv3 loses only the watch whose permission is gone, and
// misses no event of the others. A stream that still has its permissions stays open.
func TestRevokedPermissionEndsWatch(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	r := startRevoking(t, func(cfg *config.Config) {
		cfg.Auth.Token = "jwt,sign-method=HS256,priv-key=" + servertest.WriteFile(t, t.TempDir(), "key", []byte("key"))
	})
	c, err := clientv3.New(clientv3.Config{
		Endpoints: r.ClientURLs(), TLS: r.ca.ClientConfig(r.ca.Issue("", nil)),
		Username: "alice", Password: "secret", Logger: zap.NewNop(),
	})
	require.NoError(t, err)
	defer c.Close()
	forbidden, allowed := c.Watch(r.ctx, "b/", clientv3.WithPrefix()), c.Watch(r.ctx, "a/", clientv3.WithPrefix())
	withToken := metadata.AppendToOutgoingContext(r.ctx, rpctypes.TokenFieldNameGRPC, r.logIn("alice"))
	kept := r.watch(withToken, r.dial(r.ca.Issue("", nil)), "a/k")

	r.must(r.root.RoleRevokePermission(r.ctx, "alice", "b/", "b0"))
	r.must(r.root.Put(r.ctx, "a/k", "before"))
	last := <-forbidden
	require.ErrorContains(t, last.Err(), "permission denied")
	r.must(r.root.Put(r.ctx, "a/k", "after"))
	var values []string
	for len(values) < 2 {
		res, isOpen := <-allowed
		require.True(t, isOpen)
		for _, e := range res.Events {
			values = append(values, string(e.Kv.Value))
		}
	}
	require.Equal(t, []string{"before", "after"}, values)
	require.NoError(t, kept())
	require.NoError(t, kept())

	// A certificate without a user keeps nothing that it has begun while authentication was off.
	stranger := r.dial(r.ca.Issue("stranger", nil))
	r.must(r.root.AuthDisable(r.ctx))
	anonymous := r.watch(r.ctx, stranger, "a/k")
	r.must(r.root.AuthEnable(r.ctx))
	require.Equal(t, codes.Unavailable, status.Code(anonymous()))
	r.must(r.root.Put(r.ctx, "a/k", "last"))
	require.NoError(t, kept())
}

// TestStrictCertificates: a certificate must name a user, and its connection ends when it expires.
func TestStrictCertificates(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	r := startRevoking(t, func(cfg *config.Config) { cfg.StrictSecurity = true })
	_, err := pb.NewLeaseClient(r.dial(r.ca.Issue("stranger", nil))).LeaseGrant(r.ctx, &pb.LeaseGrantRequest{TTL: 600})
	require.Equal(t, codes.PermissionDenied, status.Code(err))

	brief := r.ca.Issue("alice", nil, func(c *x509.Certificate) { c.NotAfter = time.Now().Add(6 * time.Second) })
	next := r.watch(r.ctx, r.dial(brief), "a/k")
	require.Equal(t, codes.Unavailable, status.Code(next()))
	require.True(t, time.Now().After(brief.Certificate.NotAfter))
	r.must(r.root.Put(r.ctx, "a/k", "v"))
}

// TestAccessEndsAtALaggingMember: a member that was cut off learns of a new password together with
// later writes, from the log or from a snapshot.
func TestAccessEndsAtALaggingMember(t *testing.T) {
	slowtest.Skip(t)
	for name, writes := range map[string]int{"log": 1, "snapshot": 200} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			const lagging = 0
			f := newFleetWith(t, config.EngineMemory, 3, func(c *config.Config) { c.Auth.BcryptCost = 4 })
			link := f.isolateBy(lagging)
			conn := f.connect(lagging).ActiveConnection()
			enableUsers(t, conn)
			login, err := pb.NewAuthClient(conn).Authenticate(t.Context(),
				&pb.AuthenticateRequest{Name: "root", Password: "secret"})
			require.NoError(t, err)
			ctx, cancel := context.WithTimeout(t.Context(), fleetPatience)
			defer cancel()
			ctx = metadata.AppendToOutgoingContext(ctx, rpctypes.TokenFieldNameGRPC, login.Token)
			next := (&revoking{t: t}).watch(ctx, conn, "k")

			require.Eventually(t, func() bool {
				f.members[lagging].cons.TransferLeader(f.members[1].id.Member)
				return f.members[1].requests.role.IsLeader()
			}, fleetPatience, 100*time.Millisecond)
			link.setCut(true)
			change := &pb.AuthUserChangePasswordRequest{Name: "root", HashedPassword: "eA=="}
			require.NoError(t, as(t, f.members[1], "root", &pb.InternalRaftRequest{AuthUserChangePassword: change}))
			for range writes {
				require.NoError(t, as(t, f.members[1], "root", put("k", "secret")))
			}
			link.setCut(false)

			require.Equal(t, codes.Unavailable, status.Code(next()))
			require.Eventually(t, func() bool {
				_, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: []byte("k"), Serializable: true})
				return errors.Is(err, rpctypes.ErrGRPCInvalidAuthToken)
			}, fleetPatience, 10*time.Millisecond, "the token ends without a further entry")
		})
	}
}

// isolateBy restarts all members, so that the result carries all connections of one of them.
func (f *fleet) isolateBy(isolated int) *cable {
	link, target := &cable{}, f.cfgs[isolated].ListenPeerURLs[0].Host
	for i, cfg := range f.cfgs {
		env := withResolver(net.DefaultResolver)
		env.network = func(ctx context.Context, d *net.Dialer, network, address string) (net.Conn, error) {
			if i == isolated || address == target {
				return link.dial(ctx, d, network, address)
			}
			return d.DialContext(ctx, network, address)
		}
		f.crash(i)
		m, err := openWith(f.t.Context(), cfg, zap.NewNop(), env)
		require.NoError(f.t, err)
		f.members[i] = m
		f.awaitReady(i)
	}
	return link
}

// TestSamePasswordKeepsWatch: installers set each password at each run.
func TestSamePasswordKeepsWatch(t *testing.T) {
	slowtest.Skip(t)
	forBothTokens(t, func(t *testing.T, r *revoking) {
		withToken := metadata.AppendToOutgoingContext(r.ctx, rpctypes.TokenFieldNameGRPC, r.logIn("alice"))
		next := r.watch(withToken, r.dial(r.ca.Issue("", nil)), "a/k")

		r.must(r.root.UserChangePassword(r.ctx, "alice", "secret"))
		r.must(r.root.Put(r.ctx, "a/k", "1"))
		require.NoError(t, next())

		r.must(r.root.UserChangePassword(r.ctx, "alice", "other"))
		r.must(r.root.Put(r.ctx, "a/k", "2"))
		require.Equal(t, codes.Unavailable, status.Code(next()))
	})
}
