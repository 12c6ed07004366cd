package etcdapi

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
	"go.uber.org/zap/zaptest/observer"
	"golang.org/x/crypto/bcrypt"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/encoding"
	grpcproto "google.golang.org/grpc/encoding/proto"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/config/live"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/engine/memory"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/rpc"
	"github.com/dolmen-io/dolmen/internal/rpc/transport"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/state/lease"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
	"github.com/dolmen-io/dolmen/internal/watch"
)

// member is a Member with a real state but without a log: each proposal is applied at once.
type member struct {
	state     *state.State
	hub       *watch.Hub
	status    request.MemberStatus
	mu        sync.Mutex
	readErr   error
	readAlso  func() // runs before every read, without the lock
	reads     []bool // linearizable or not, of every read
	proposed  int
	compacted []int64
	proposals error
	awaited   []uint64
	// catchUp runs at the beginning of AwaitAcknowledged.
	catchUp func()
	// beforeLogin runs before a login is applied.
	beforeLogin func()
	// beforeWrite runs before a put or a revocation of a lease is applied.
	beforeWrite func()
	credentials Credentials
	full        bool

	// busy makes linearizable reads and all writes wait. answers counts the views taken on
	// connections' readers, later the reads that waited, and writes the proposals made on readers.
	// late, if not nil, is the error that waiting reads and writes get.
	busy                   atomic.Bool
	answers, later, writes atomic.Int64
	late                   error
}

func (m *member) Header() request.Header { return request.Header{Cluster: 11, Member: 22, Term: 33} }

func (m *member) Read(ctx context.Context, linearizable bool) (*state.View, error) {
	if !request.MayBlock(ctx) {
		if linearizable && m.busy.Load() {
			return nil, request.ErrWouldBlock
		}
		m.answers.Add(1)
	}
	m.mu.Lock()
	also, err := m.readAlso, m.readErr
	m.reads = append(m.reads, linearizable)
	m.mu.Unlock()
	if err != nil {
		return nil, err
	}
	if also != nil {
		also()
	}
	return m.state.AcquireView(), nil
}

func (m *member) Propose(_ context.Context, req *pb.InternalRaftRequest) (request.Result, error) {
	m.mu.Lock()
	m.proposed++
	err, before := m.proposals, m.beforeLogin
	m.mu.Unlock()
	if err != nil {
		return request.Result{}, err
	}
	if before != nil && req.Authenticate != nil {
		before()
	}
	return m.apply(req)
}

func (m *member) TryRead(r request.WaitingRead) bool {
	m.later.Add(1)
	go func() {
		var in request.ResponseBatch
		r.Done(m.late, &in)
		in.Send()
	}()
	return true
}

func (m *member) TryPropose(p request.Proposal) error {
	if m.busy.Load() {
		return request.ErrWouldBlock
	}
	m.writes.Add(1)
	go func() {
		var in request.ResponseBatch
		defer in.Send()
		if m.late != nil {
			p.Receiver.Done(request.Result{}, m.late, &in)
			return
		}
		res, err := m.apply(p.Request)
		p.Receiver.Done(res, err, &in)
	}()
	return nil
}

func (m *member) WriteStages(index uint64, _ time.Time) request.Stages {
	return request.Stages{Apply: time.Duration(index)}
}

func (m *member) apply(req *pb.InternalRaftRequest) (request.Result, error) {
	if m.beforeWrite != nil && (req.Put != nil || req.LeaseRevoke != nil) {
		m.beforeWrite()
	}

	m.mu.Lock()
	defer m.mu.Unlock()
	index := m.state.Applied().Index + 1
	if req.Header == nil {
		req.Header = &pb.RequestHeader{}
	}
	req.Header.ID = index
	turn, err := m.state.Apply([]state.Entry{{Index: index, Term: 1, Request: req}})
	if err != nil {
		return request.Result{}, err
	}
	if m.credentials.Tokens != nil {
		m.credentials.Tokens.ApplyChanges(turn.AuthChanges, time.Now())
		m.credentials.Passwords.ApplyChanges(turn.AuthChanges)
	}
	m.hub.Publish(turn.Events, turn.View.KV.CurrentRevision())
	return turn.Outcomes[0].Result, nil
}

func (m *member) Admit(ctx context.Context, req *pb.InternalRaftRequest) error {
	switch {
	case !m.full || state.EstimateCost(req) == 0:
		return nil
	case !request.MayBlock(ctx):
		return request.ErrWouldBlock
	}
	return state.ErrNoSpace
}

func (m *member) AwaitCompaction(_ context.Context, revision int64) error {
	m.compacted = append(m.compacted, revision)
	return nil
}

func (m *member) AwaitAcknowledged(_ context.Context, index uint64) error {
	if m.catchUp != nil {
		m.catchUp()
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.awaited = append(m.awaited, index)
	if index > m.state.Applied().Index {
		return request.ErrTimeout
	}
	return nil
}

func (m *member) Users() *auth.View { return m.state.Users() }

func (m *member) Status() request.MemberStatus { return m.status }

// clock is the LeaseCount of a member, with a clock that stands still.
type clock struct {
	state *state.State
	fail  error
	left  time.Duration
	also  func() // runs before a lease's time is read
	ids   atomic.Int64
	// renewals, if not nil, gets the leases of each call of Renew, which returns what is sent back,
	// or request.ErrTimeout for nil.
	renewals chan renewals
}

// renewals is a call of clock.Renew.
type renewals struct {
	ids  []int64
	ttls chan []int64
}

func (c *clock) MinTTL() int64 { return 0 }

func (c *clock) NewID() int64 { return 1<<40 + c.ids.Add(1) }

func (c *clock) Renew(_ context.Context, ids []int64) (ttls []int64, err error) {
	if c.renewals != nil {
		r := renewals{ids, make(chan []int64)}
		c.renewals <- r
		if ttls := <-r.ttls; ttls != nil {
			return ttls, nil
		}
		return nil, request.ErrTimeout
	}
	for _, id := range ids {
		l, _ := c.state.Leases().Get(id)
		ttls = append(ttls, l.TTL)
	}
	return ttls, c.fail
}

func (c *clock) TimeToLive(_ context.Context, id int64, withKeys bool) (lease.TimeToLive, error) {
	if c.also != nil {
		c.also()
	}
	l, ok := c.state.Leases().Get(id)
	if c.fail != nil {
		return lease.TimeToLive{}, c.fail
	}
	if !ok {
		return lease.TimeToLive{}, lease.ErrNotFound
	}
	found := lease.TimeToLive{Remaining: c.left, Granted: l.TTL}
	if withKeys {
		found.Keys = c.state.Leases().AttachedKeys(id)
	}
	return found, nil
}

func (c *clock) IDs() (ids []int64) {
	for id := range int64(100) {
		if c.state.Leases().Exists(id) {
			ids = append(ids, id)
		}
	}
	slices.Reverse(ids) // no order that the service could have made itself
	return ids
}

func (c *clock) CheckKeys(users *auth.View, who auth.Identity, id int64, kind auth.Access) error {
	return c.state.CheckLeaseKeys(users, who, id, kind)
}

// rawCodec is gRPC's codec, extended to send responses that are already encoded.
type rawCodec struct{ encoding.CodecV2 }

func (c rawCodec) Marshal(v any) (mem.BufferSlice, error) {
	if r, ok := v.(rpc.Marshaler); ok {
		rpc.ReservationOf(v).Release()
		return mem.BufferSlice{mem.SliceBuffer(r.AppendTo(nil))}, nil
	}
	return c.CodecV2.Marshal(v)
}

// newCredentials returns simple tokens, and passwords with the lowest cost of bcrypt.
func newCredentials(t *testing.T) Credentials {
	opts, err := auth.ParseTokenOptions("simple")
	require.NoError(t, err)
	tokens, err := auth.NewTokens(auth.TokenConfig{Options: opts, Random: rand.Reader}, time.Now())
	require.NoError(t, err)
	passwords, err := auth.NewPasswords(auth.PasswordConfig{Cost: bcrypt.MinCost, Random: rand.Reader})
	require.NoError(t, err)
	return Credentials{Tokens: tokens, Passwords: passwords, CertificateNames: true}
}

// fixture provides the services of a member on a gRPC connection.
type fixture struct {
	t        *testing.T
	ctx      context.Context
	member   *member
	clock    *clock
	operator *fakeOperator
	copies   *copies
	services *Services
	conn     *grpc.ClientConn
	kv       pb.KVClient
	watch    pb.WatchClient
	lease    pb.LeaseClient
}

func newFixture(t *testing.T, opts ...grpc.ServerOption) *fixture {
	eng, err := memory.Open(t.TempDir(), memory.Options{})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, eng.Close()) })
	s, err := state.Open(eng, state.Config{MinTTL: 1, MaxLearners: 1})
	require.NoError(t, err)
	m := &member{state: s, hub: watch.New(s, watch.Options{})}
	ctx, cancel := context.WithCancel(context.Background())
	var hub sync.WaitGroup
	hub.Go(func() {
		if err := m.hub.Run(ctx); err != nil {
			t.Error(err)
		}
	})
	f := &fixture{t: t, ctx: ctx, member: m, clock: &clock{state: s}, copies: &copies{}}
	m.credentials = newCredentials(t)
	f.operator = &fakeOperator{member: m}
	f.services = New(m, f.clock, f.operator, f.copies, m.hub, Options{
		Live:           live.New(live.Settings{MaxRequestBytes: 1 << 20, MaxTxnOps: 128}),
		StrictReconfig: true,
		Site:           onlySite{},
	}, m.credentials, nil)
	server := grpc.NewServer(append(opts, grpc.ForceServerCodecV2(rawCodec{encoding.GetCodecV2(grpcproto.Name)}))...)
	f.services.Register(server)
	ln := bufconn.Listen(1 << 20)
	hub.Go(func() {
		// the test may be over by then
		if err := server.Serve(ln); err != nil && !errors.Is(err, grpc.ErrServerStopped) {
			t.Error(err)
		}
	})
	f.conn, err = grpc.NewClient("passthrough:///member", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return ln.DialContext(ctx) }))
	require.NoError(t, err)
	f.kv, f.watch, f.lease = pb.NewKVClient(f.conn), pb.NewWatchClient(f.conn), pb.NewLeaseClient(f.conn)
	t.Cleanup(func() {
		require.NoError(t, f.conn.Close())
		server.Stop()
		cancel()
		hub.Wait()
	})
	return f
}

// put puts keys through the service and returns the last revision.
func (f *fixture) put(pairs ...string) int64 {
	var rev int64
	for i := 0; i < len(pairs); i += 2 {
		res, err := f.kv.Put(f.ctx, &pb.PutRequest{Key: []byte(pairs[i]), Value: []byte(pairs[i+1])})
		require.NoError(f.t, err)
		rev = res.GetHeader().GetRevision()
	}
	return rev
}

// openWatch watches the keys that begin with k.
func openWatch(t *testing.T, conn grpc.ClientConnInterface) pb.Watch_WatchClient {
	t.Helper()
	w, err := pb.NewWatchClient(conn).Watch(t.Context())
	require.NoError(t, err)
	require.NoError(t, w.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{
		CreateRequest: &pb.WatchCreateRequest{Key: []byte("k"), RangeEnd: []byte("l")},
	}}))
	_, err = w.Recv()
	require.NoError(t, err)
	return w
}

func (f *fixture) header(revision int64) *pb.ResponseHeader {
	return &pb.ResponseHeader{ClusterId: 11, MemberId: 22, RaftTerm: 33, Revision: revision}
}

// addMember adds a member, given as JSON, to the cluster.
func addMember(t *testing.T, f *fixture, text string) {
	index := f.member.state.Applied().Index + 1
	turn, err := f.member.state.Apply([]state.Entry{{Index: index, Term: 1, ConfChange: &raftpb.ConfChange{
		Type: raftpb.ConfChangeAddNode.Enum(), NodeId: new(uint64(5)), Context: []byte(text),
	}}})
	require.NoError(t, err)
	require.False(t, turn.ConfChanges[0].Rejected)
}

// TestStreamsEndWithTheServer: open streams do not delay the stop of a server.
func TestStreamsEndWithTheServer(t *testing.T) {
	f := newFixture(t)
	server, _, _ := f.newServer()
	conn, err := server.DialLoopback()
	require.NoError(t, err)
	defer func() { require.NoError(t, conn.Close()) }()
	leases, err := pb.NewLeaseClient(conn).LeaseKeepAlive(t.Context())
	require.NoError(t, err)
	require.NoError(t, leases.Send(&pb.LeaseKeepAliveRequest{ID: 1}))
	_, err = leases.Recv()
	require.NoError(t, err)
	events := openWatch(t, conn)

	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	require.NoError(t, server.Shutdown(ctx), "requests were cut")
	_, err = leases.Recv()
	require.Equal(t, rpctypes.ErrGRPCStopped.Error(), fmt.Sprint(err))
	_, err = events.Recv()
	require.Equal(t, rpctypes.ErrGRPCStopped.Error(), fmt.Sprint(err))
}

// trapped is a stream whose RecvMsg panics.
type trapped struct{ grpc.ServerStream }

func (trapped) RecvMsg(any) error { panic("by the test") }

// TestPanicsOfReceivers: a separate goroutine reads the requests of a stream. If it panics, the
// stream fails and the program continues.
func TestPanicsOfReceivers(t *testing.T) {
	f := newFixture(t)
	core, logs := observer.New(zapcore.ErrorLevel)
	server, err := rpc.New(rpc.Config{
		Live:            live.New(live.Settings{MaxRequestBytes: 1 << 20, SlowRequest: time.Hour}),
		ElectionTimeout: time.Hour,
		Logger:          zap.New(core), Registry: prometheus.NewRegistry(), Membership: standing{},
		Stream: []grpc.StreamServerInterceptor{
			func(srv any, ss grpc.ServerStream, _ *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
				return handler(srv, trapped{ss})
			},
		},
	})
	require.NoError(t, err)
	f.services.Register(server)
	conn, err := server.DialLoopback()
	require.NoError(t, err)
	defer func() {
		require.NoError(t, conn.Close())
		require.NoError(t, server.Shutdown(context.Background()))
	}()
	events, err := pb.NewWatchClient(conn).Watch(t.Context())
	require.NoError(t, err)
	_, err = events.Recv()
	require.Equal(t, codes.Internal, status.Code(err), err)
	leases, err := pb.NewLeaseClient(conn).LeaseKeepAlive(t.Context())
	require.NoError(t, err)
	_, err = leases.Recv()
	require.Equal(t, codes.Internal, status.Code(err), err)
	require.Zero(t, f.member.hub.Stats().Streams, "the stream was not closed")
	require.Equal(t, 2, logs.Len())
	for _, line := range logs.All() {
		require.Contains(t, line.ContextMap()["stack"], "trapped.RecvMsg")
	}
}

// TestAllocations limits the allocations of frequent requests between the received message and the
// encoded response.
func TestAllocations(t *testing.T) {
	f := newFixture(t)
	f.fill(1000, 100)
	v := f.member.state.AcquireView()
	defer v.Release()
	buf := make([]byte, 0, 1<<20)

	get, err := proto.Marshal(&pb.RangeRequest{Key: []byte("k0007")})
	require.NoError(t, err)
	onReader := new(transport.Call)
	require.LessOrEqual(t, testing.AllocsPerRun(100, func() {
		var r pb.RangeRequest
		if !state.DecodeRange(get, &r) || !isSmallRange(&r) {
			t.Error("it is left to the handler")
		}
		answer, err := f.services.readRange(onReader, &r, v, nil)
		if err != nil || len(answer.AppendTo(buf)) < 100 {
			t.Errorf("%v is the answer, %v", answer, err)
		}
	}), 1.0, "a get")

	page := func(keys int64) float64 {
		return testing.AllocsPerRun(100, func() {
			answer := &rangeResponse{reserver: f.services.makeReserver()}
			if err := answer.readRange(v, mvcc.RangeOptions{Key: []byte("k"), End: []byte("l"), Limit: keys}); err !=
				nil || len(answer.result.KVs) != int(keys) {
				t.Errorf("%d keys are the answer, %v", len(answer.result.KVs), err)
			}
			answer.AppendTo(buf)
		})
	}
	require.InDelta(t, page(10), page(900), 2, "no key of a range takes one")

	put, err := proto.Marshal(&pb.PutRequest{Key: []byte("k"), Value: make([]byte, 100)})
	require.NoError(t, err)
	require.Zero(t, testing.AllocsPerRun(100, func() {
		var r pb.PutRequest
		if !state.DecodePut(put, &r) {
			t.Error("it is left to the handler")
		}
	}), "to decode a put")

	event := watch.Event{Main: 2, Key: []byte("k"), KV: make([]byte, 100)}
	m := &watchMessage{response: &watch.Response{Revision: 2}, events: []watch.Event{event}}
	require.Zero(t, testing.AllocsPerRun(100, func() { m.AppendTo(buf) }), "to encode an event")
}

// TestStatuses: each error of the member has the status of its own line in the table, also if it is
// wrapped, and other errors keep their texts.
func TestStatuses(t *testing.T) {
	for _, s := range statuses {
		require.Equal(t, s.status, toStatus(s.err), s.err)
		require.Equal(t, s.status, toStatus(fmt.Errorf("while doing: %w", s.err)), s.err)
	}
	for _, tc := range []struct {
		err  error
		code codes.Code
		text string
	}{
		// Clients of etcd know these codes and texts, which are in no table of etcd's API.
		{state.ErrUnknownAction, codes.InvalidArgument, "etcdserver: unknown alarm action"},
		{lease.ErrNotPrimary, codes.Unknown, "not a primary lessor"},
		{membership.ErrNotEnoughStarted, codes.Unknown,
			"etcdserver: re-configuration failed due to not enough started members"},
		{consensus.ErrBusy, codes.Unknown, "etcdserver: too many requests"},
		{request.ErrTransferTimeout, codes.Unknown, "etcdserver: request timed out, leader transfer took too long"},
		{context.Canceled, codes.Canceled, "context canceled"},
		{context.DeadlineExceeded, codes.DeadlineExceeded, "context deadline exceeded"},
		{rpctypes.ErrGRPCEmptyKey, codes.InvalidArgument, "etcdserver: key is not provided"},
		{errors.New("anything else"), codes.Unknown, "anything else"},
	} {
		require.Equal(t, status.Error(tc.code, tc.text).Error(), toStatus(tc.err).Error())
	}
	require.NoError(t, toStatus(nil))
}

// onlySite is the Site of a cluster that never has a second one.
type onlySite struct{ Site }

func (onlySite) Watches() context.Context { return context.Background() }
