package etcdapi

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"fmt"
	"io"
	"net"
	"regexp"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/audit"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// stuckOutput is an output whose writes block until the test releases them.
type stuckOutput struct {
	until chan struct{}
	got   bytes.Buffer
}

func (o *stuckOutput) Write(p []byte) (int, error) {
	<-o.until
	return o.got.Write(p)
}

// TestStuckAudit blocks the audit log. With block, the request in flight is not acknowledged and
// the next one is not begun. With drop, both are answered.
func TestStuckAudit(t *testing.T) {
	m := newFixture(t).services.member
	for _, block := range []bool{true, false} {
		synctest.Test(t, func(t *testing.T) {
			rules, err := audit.ParseRules("write", nil)
			require.NoError(t, err)
			out := &stuckOutput{until: make(chan struct{})}
			s := &Services{member: m, audit: audit.New(audit.Config{
				Rules:   func() *audit.Rules { return rules },
				Block:   block,
				MaxWait: 5 * time.Second,
				Out:     out,
				Logger:  zap.NewNop(),
			})}
			begun := 0
			put := func() error {
				_, err := s.auditUnary(t.Context(), &pb.PutRequest{Key: []byte("a")},
					&grpc.UnaryServerInfo{FullMethod: "put"},
					func(context.Context, any) (any, error) { begun++; return &pb.PutResponse{}, nil })
				return err
			}
			first, second := put(), put()
			if block {
				require.Equal(t, []error{errAuditedLate, errUnaudited}, []error{first, second})
				require.Equal(t, 1, begun)
			} else {
				require.Equal(t, []error{nil, nil}, []error{first, second})
				require.Equal(t, 2, begun)
			}
			close(out.until)
			require.Panics(t, func() {
				_, _ = s.auditUnary(t.Context(), &pb.PutRequest{}, &grpc.UnaryServerInfo{},
					func(context.Context, any) (any, error) { panic("oh") })
			})
			require.NoError(t, s.audit.Close(t.Context()))
			require.Equal(t, begun+1, bytes.Count(out.got.Bytes(), []byte{'\n'}))
			require.Contains(t, out.got.String(), `"code":"Internal"`)
		})
	}
}

// TestDeadlineWhileAuditIsStuck: a client whose deadline passes gets DeadlineExceeded and not an
// error about the audit log.
func TestDeadlineWhileAuditIsStuck(t *testing.T) {
	m := newFixture(t).services.member
	synctest.Test(t, func(t *testing.T) {
		rules, err := audit.ParseRules("write", nil)
		require.NoError(t, err)
		out := &stuckOutput{until: make(chan struct{})}
		s := &Services{member: m, audit: audit.New(audit.Config{
			Rules:   func() *audit.Rules { return rules },
			Block:   true,
			MaxWait: time.Minute,
			Out:     out,
			Logger:  zap.NewNop(),
		})}
		for range 2 { // the first waits for its line, the second to begin
			ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
			_, err = s.auditUnary(ctx, &pb.PutRequest{Key: []byte("a")}, &grpc.UnaryServerInfo{FullMethod: "put"},
				func(context.Context, any) (any, error) { return &pb.PutResponse{}, nil })
			require.Equal(t, codes.DeadlineExceeded, status.Code(err), err)
			cancel()
		}
		close(out.until)
		require.NoError(t, s.audit.Close(t.Context()))
	})
}

// TestRulesOfKeysThatAreNotNamed: rules for keys also apply to locks and elections, which use keys
// below their names, and to a snapshot, which contains all keys.
func TestRulesOfKeysThatAreNotNamed(t *testing.T) {
	for level, requests := range map[string][]any{
		"write": {&v3lockpb.LockRequest{Name: []byte("jobs")}, &v3lockpb.LockRequest{Name: []byte("jobs/a")},
			&v3electionpb.CampaignRequest{Name: []byte("jobs")}},
		"all": {&v3electionpb.LeaderRequest{Name: []byte("jobs")}, &pb.SnapshotRequest{}},
	} {
		rules, err := audit.ParseRules("none", []string{"jobs/=" + level})
		require.NoError(t, err)
		s := &Services{
			audit: audit.New(audit.Config{
				Rules:  func() *audit.Rules { return rules },
				Out:    io.Discard,
				Logger: zap.NewNop(),
			}),
		}
		for _, req := range requests {
			require.True(t, s.mustAudit(auditOperations(nil, req)), "%T", req)
		}
		require.False(t, s.mustAudit(auditOperations(nil, &v3lockpb.LockRequest{Name: []byte("job")})))
		require.False(t, s.mustAudit(auditOperations(nil, &pb.StatusRequest{})))
		require.NoError(t, s.audit.Close(t.Context()))
	}
}

// TestNestedOperations: the result of the whole transaction tells for each operation in the line
// whether it was executed.
func TestNestedOperations(t *testing.T) {
	f := newFixture(t)
	f.put("old", "1")
	for _, outer := range []string{"old", "new"} { // which exists, or not
		for _, inner := range []string{"old", "new"} {
			req := parse(t, &pb.TxnRequest{}, fmt.Sprintf(`
				compare:{target:CREATE result:GREATER key:%q create_revision:0}
				success:{request_put:{key:"a"}}
				success:{request_txn:{
					compare:{target:CREATE result:GREATER key:%q create_revision:0}
					success:{request_put:{key:"b"}} failure:{request_put:{key:"c"}}}}
				failure:{request_put:{key:"d"}}
				failure:{request_txn:{
					compare:{target:CREATE result:GREATER key:%q create_revision:0}
					success:{request_put:{key:"e"}} failure:{request_put:{key:"f"}}}}`, outer, inner, inner))
			res, err := f.services.member.Propose(t.Context(), &pb.InternalRaftRequest{Txn: req})
			require.NoError(t, err)
			done := res.Response.(*state.TxnResponse)
			carriedOut := ""
			for _, op := range txnOperations(req, done) {
				if op.Kind == "put" && op.InFailureBranch != done.Succeeded {
					carriedOut += string(op.Key)
				}
			}
			want := map[string]string{"old old": "ab", "old new": "ac", "new old": "de", "new new": "df"}[outer+" "+
				inner]
			require.Equal(t, want, carriedOut, "%s %s", outer, inner)
		}
	}
}

// recordWrites gives the fixture an audit log with the level write and the policy block.
func (f *fixture) recordWrites(out io.Writer, maxWait time.Duration) {
	rules, err := audit.ParseRules("write", nil)
	require.NoError(f.t, err)
	f.services.audit = audit.New(audit.Config{
		Rules: func() *audit.Rules { return rules }, Block: true, MaxWait: maxWait, Out: out, Logger: zap.NewNop(),
	})
	f.t.Cleanup(func() { require.NoError(f.t, f.services.audit.Close(context.Background())) })
}

// stableLines returns audit lines without the fields that differ between two runs.
func stableLines(log *bytes.Buffer) []string {
	varying := regexp.MustCompile(`"time":"[^"]*",|,"seconds".*`)
	return strings.Split(strings.TrimSpace(varying.ReplaceAllString(log.String(), "")), "\n")
}

// TestAuditOfNonBlockingWrites: a write has the same line whether the connection's reader or the
// handler executes it.
func TestAuditOfNonBlockingWrites(t *testing.T) {
	t.Parallel()
	var got, want bytes.Buffer
	direct, handled := newFixture(t), newFixture(t)
	direct.recordWrites(&got, time.Minute)
	handled.recordWrites(&want, time.Minute)
	fast, member := direct.connected()
	slow, other := handled.connected()
	other.busy.Store(true)

	for _, tc := range nonBlockingWrites {
		before := member.writes.Load()
		_, wantErr := do(t.Context(), slow, tc.request)
		_, err := do(t.Context(), fast, tc.request)
		require.Equal(t, fmt.Sprint(wantErr), fmt.Sprint(err))
		require.Equal(t, tc.direct, member.writes.Load() > before, "%.60v", tc.request)
	}

	require.NoError(t, errors.Join(direct.services.audit.Close(t.Context()), handled.services.audit.Close(t.Context())))
	require.Greater(t, len(stableLines(&want)), len(nonBlockingWrites)/2)
	require.Equal(t, stableLines(&want), stableLines(&got))
}

// TestNoAnswerWithoutLine: while the log hangs, no write is acknowledged, no byte of a snapshot
// leaves, and no machine is told that it has joined.
func TestNoAnswerWithoutLine(t *testing.T) {
	t.Parallel()
	f, out := newFixture(t), &stuckOutput{until: make(chan struct{})}
	f.recordWrites(out, 50*time.Millisecond)
	defer close(out.until)
	f.copies.data, f.copies.closed = []byte("data"), make(chan struct{}, 1)
	conn, member := f.connected()

	_, err := do(t.Context(), conn, &pb.PutRequest{Key: []byte("a")})
	require.ErrorIs(t, err, errAuditedLate)
	require.EqualValues(t, 1, member.writes.Load())

	stream, err := pb.NewMaintenanceClient(conn).Snapshot(t.Context(), &pb.SnapshotRequest{})
	require.NoError(t, err)
	_, err = stream.Recv()
	require.ErrorIs(t, err, errUnaudited)

	err = f.services.AuditJoin(t.Context(), "http://a:2380", func() error { return nil })
	require.Equal(t, codes.Unavailable, status.Code(err))
}

// TestStreamsWithoutLogin: gRPC's health service answers without a login. The quota covers both
// lines of its streams.
func TestStreamsWithoutLogin(t *testing.T) {
	t.Parallel()
	s, out := newSecured(t), &bytes.Buffer{}
	rules, err := audit.ParseRules("all", nil)
	require.NoError(t, err)
	s.services.audit = audit.New(audit.Config{
		Rules: func() *audit.Rules { return rules }, File: audit.File{MaxSize: 1}, Out: out, Logger: zap.NewNop(),
	})

	server := grpc.NewServer(grpc.StreamInterceptor(s.services.auditStream), grpc.WaitForHandlers(true))
	healthpb.RegisterHealthServer(server, health.NewServer())
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	go func() { _ = server.Serve(listener) }()
	defer server.Stop()
	conn, err := grpc.NewClient(listener.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	require.NoError(t, err)
	defer conn.Close()

	for range 600 {
		ctx, cancel := context.WithCancel(t.Context())
		stream, err := healthpb.NewHealthClient(conn).Watch(ctx, &healthpb.HealthCheckRequest{})
		require.NoError(t, err)
		require.NoError(t, errorOf(stream.Recv()))
		cancel()
	}
	server.Stop()

	require.NoError(t, s.services.audit.Close(t.Context()))
	require.Contains(t, out.String(), `"begins":true`)
	require.Less(t, out.Len(), 110<<10, "more than a tenth of a file")
}

func TestAuditOfPeersAndStreams(t *testing.T) {
	t.Parallel()
	f, out := newFixture(t), &bytes.Buffer{}
	f.recordWrites(out, time.Minute)
	f.copies.data, f.copies.closed = []byte("data"), make(chan struct{}, 1)

	// The certificate of a machine names no user.
	certificate := &x509.Certificate{Subject: pkix.Name{CommonName: "root"}}
	ctx := peer.NewContext(t.Context(), &peer.Peer{
		Addr:     &net.TCPAddr{IP: net.IPv4(10, 0, 0, 7), Port: 5},
		AuthInfo: credentials.TLSInfo{State: tls.ConnectionState{VerifiedChains: [][]*x509.Certificate{{certificate}}}},
	})
	require.NoError(t, f.services.AuditJoin(ctx, "http://a:2380", func() error { return nil }))
	err := f.services.AuditPromotion(ctx, auth.ForwardedCaller{User: "admin"}, 0xab, func() error {
		return membership.ErrNotFound
	})
	require.ErrorIs(t, err, membership.ErrNotFound)

	conn, _ := f.connected()
	stream, err := pb.NewMaintenanceClient(conn).Snapshot(t.Context(), &pb.SnapshotRequest{})
	for err == nil {
		_, err = stream.Recv()
	}
	require.ErrorIs(t, err, io.EOF)

	require.NoError(t, f.services.audit.Close(t.Context()))
	require.Equal(t, []string{
		`{"method":"/dolmen/join","certificate":"root","address":"10.0.0.7:5","operations":[{"urls":["http://a:2380"]}],"code":"OK"`,
		`{"method":"/members/promote","user":"admin","certificate":"root","address":"10.0.0.7:5","operations":[{"member":"ab"}],` +
			`"code":"NotFound","error":"etcdserver: member not found"`,
		`{"method":"/etcdserverpb.Maintenance/Snapshot","operations":[{}],"begins":true`,
		`{"method":"/etcdserverpb.Maintenance/Snapshot","operations":[{}],"code":"OK"`,
	}, stableLines(out))
}

// requestOnlyStream is a stream that has received an empty request, and cannot send.
type requestOnlyStream struct {
	grpc.ServerStream
	ctx context.Context
}

func (s requestOnlyStream) Context() context.Context { return s.ctx }
func (requestOnlyStream) RecvMsg(any) error          { return nil }

type reservedMessage struct{ reservation *request.Reservation }

func (m reservedMessage) Reservation() *request.Reservation { return m.reservation }

// A message that the stuck audit log holds back gives up its memory for responses.
func TestUnauditedMessageIsReleased(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	out := &stuckOutput{until: make(chan struct{})}
	defer close(out.until)
	f.recordWrites(out, time.Millisecond)
	budget := request.NewBudget(1 << 30)
	reservation, err := budget.Grow(nil, 1<<20)
	require.NoError(t, err)
	require.NotZero(t, budget.Used())

	info := &grpc.StreamServerInfo{FullMethod: pb.Maintenance_Snapshot_FullMethodName}
	err = f.services.auditStream(nil, requestOnlyStream{ctx: t.Context()}, info,
		func(_ any, s grpc.ServerStream) error {
			require.NoError(t, s.RecvMsg(&pb.SnapshotRequest{}))
			return s.SendMsg(reservedMessage{reservation})
		})
	require.Equal(t, codes.Unavailable, status.Code(err))
	require.Zero(t, budget.Used())
}
