package proxy_test

import (
	"cmp"
	"context"
	"net"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/tools/proxy"
)

// fakeMember records the requests that it gets and returns the test's responses, or empty ones if
// the test sets none.
type fakeMember struct {
	pb.UnimplementedKVServer
	pb.UnimplementedWatchServer
	pb.UnimplementedLeaseServer
	pb.UnimplementedClusterServer
	pb.UnimplementedAuthServer
	v3lockpb.UnimplementedLockServer

	address string
	watch   func(pb.Watch_WatchServer) error // must be set before the first stream

	mu       sync.Mutex
	answer   func(context.Context, proto.Message) (proto.Message, error)
	requests []proto.Message
}

func startMember(t *testing.T, opts ...grpc.ServerOption) *fakeMember {
	t.Helper()
	ln, err := (&net.ListenConfig{}).Listen(t.Context(), "tcp", "127.0.0.1:0")
	require.NoError(t, err)
	return serveMember(t, ln, opts...)
}

// restarting is the listener of a member that refuses the first connection, as if the member were
// still starting.
type restarting struct {
	net.Listener
	first sync.Once
}

func (r *restarting) Accept() (net.Conn, error) {
	r.first.Do(func() {
		if conn, err := r.Listener.Accept(); err == nil {
			_ = conn.Close() // the first connection is refused
		}
	})
	return r.Listener.Accept()
}

func serveMember(t *testing.T, ln net.Listener, opts ...grpc.ServerOption) *fakeMember {
	t.Helper()
	m := &fakeMember{address: ln.Addr().String()}
	server := grpc.NewServer(opts...)
	pb.RegisterKVServer(server, m)
	pb.RegisterWatchServer(server, m)
	pb.RegisterLeaseServer(server, m)
	pb.RegisterClusterServer(server, m)
	pb.RegisterAuthServer(server, m)
	v3lockpb.RegisterLockServer(server, m)
	ended := make(chan error, 1)
	go func() { ended <- server.Serve(ln) }()
	t.Cleanup(func() {
		server.Stop()
		require.NoError(t, <-ended)
	})
	return m
}

func (m *fakeMember) setAnswer(answer func(context.Context, proto.Message) (proto.Message, error)) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.answer = answer
}

// taken returns the requests received since the last call.
func (m *fakeMember) taken() []proto.Message {
	m.mu.Lock()
	defer m.mu.Unlock()
	all := m.requests
	m.requests = nil
	return all
}

// answered records a request and returns its response.
func answered[S proto.Message](ctx context.Context, m *fakeMember, req proto.Message, otherwise S) (S, error) {
	m.mu.Lock()
	m.requests = append(m.requests, proto.Clone(req))
	answer := m.answer
	m.mu.Unlock()
	if answer == nil {
		return otherwise, nil
	}
	resp, err := answer(ctx, req)
	if resp == nil {
		return otherwise, err
	}
	return resp.(S), err
}

func (m *fakeMember) Range(ctx context.Context, r *pb.RangeRequest) (*pb.RangeResponse, error) {
	return answered(ctx, m, r, &pb.RangeResponse{Header: &pb.ResponseHeader{}})
}

func (m *fakeMember) Put(ctx context.Context, r *pb.PutRequest) (*pb.PutResponse, error) {
	return answered(ctx, m, r, &pb.PutResponse{Header: &pb.ResponseHeader{}})
}

func (m *fakeMember) DeleteRange(ctx context.Context, r *pb.DeleteRangeRequest) (*pb.DeleteRangeResponse, error) {
	return answered(ctx, m, r, &pb.DeleteRangeResponse{Header: &pb.ResponseHeader{}})
}

func (m *fakeMember) Txn(ctx context.Context, r *pb.TxnRequest) (*pb.TxnResponse, error) {
	return answered(ctx, m, r, &pb.TxnResponse{Header: &pb.ResponseHeader{}})
}

func (m *fakeMember) LeaseTimeToLive(
	ctx context.Context, r *pb.LeaseTimeToLiveRequest,
) (*pb.LeaseTimeToLiveResponse, error) {
	return answered(ctx, m, r, &pb.LeaseTimeToLiveResponse{Header: &pb.ResponseHeader{}})
}

func (m *fakeMember) MemberList(ctx context.Context, r *pb.MemberListRequest) (*pb.MemberListResponse, error) {
	return answered(ctx, m, r,
		&pb.MemberListResponse{Members: []*pb.Member{{Name: "a member", ClientURLs: []string{"http://" + m.address}}}})
}

func (m *fakeMember) Authenticate(ctx context.Context, r *pb.AuthenticateRequest) (*pb.AuthenticateResponse, error) {
	return answered(ctx, m, r, &pb.AuthenticateResponse{Header: &pb.ResponseHeader{}, Token: "secret token"})
}

func (m *fakeMember) Lock(ctx context.Context, r *v3lockpb.LockRequest) (*v3lockpb.LockResponse, error) {
	return answered(ctx, m, r, &v3lockpb.LockResponse{Key: r.Name})
}

// Watch records the first request and then calls the test's function.
func (m *fakeMember) Watch(stream pb.Watch_WatchServer) error {
	if m.watch != nil {
		return m.watch(stream)
	}
	req, err := stream.Recv()
	if err != nil {
		return err
	}
	_, err = answered(stream.Context(), m, req, &pb.WatchResponse{})
	if err != nil {
		return err
	}
	return stream.Send(&pb.WatchResponse{Header: &pb.ResponseHeader{ClusterId: 1}, Created: true})
}

// startProxy starts a proxy before a member and returns its address.
func startProxy(t *testing.T, m *fakeMember, cfg proxy.GRPCConfig) (address string) {
	t.Helper()
	cfg.Members.Endpoints = append(cfg.Members.Endpoints, m.address)
	cfg.Logger, cfg.RequestBytes, cfg.ResponseBytes = cmp.Or(cfg.Logger, zap.NewNop()), cmp.Or(cfg.RequestBytes, 1<<20),
		cmp.Or(cfg.ResponseBytes, 1<<20)
	proxy, err := proxy.NewGRPC(cfg)
	require.NoError(t, err)
	ln, err := (&net.ListenConfig{}).Listen(t.Context(), "tcp", "127.0.0.1:0")
	require.NoError(t, err)
	ended := make(chan error, 1)
	go func() { ended <- proxy.Serve(ln, nil) }()
	t.Cleanup(func() {
		ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
		defer cancel()
		require.NoError(t, proxy.Shutdown(ctx))
		require.NoError(t, <-ended)
	})
	return ln.Addr().String()
}

// dial returns a connection that does not retry calls.
func dial(t *testing.T, address string) *grpc.ClientConn {
	t.Helper()
	conn, err := grpc.NewClient("passthrough:///"+address, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDisableRetry())
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, conn.Close()) })
	return conn
}

func newClient(t *testing.T, address string) *clientv3.Client {
	t.Helper()
	c, err := clientv3.New(clientv3.Config{Endpoints: []string{address}, Logger: zap.NewNop()})
	require.NoError(t, err)
	t.Cleanup(func() { _ = c.Close() }) // it says that it was closed
	return c
}
