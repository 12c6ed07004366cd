package proxy_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/tools/proxy"
)

// TestForward: a member gets the client's request with its token and with fields that the proxy
// does not know, and the client gets the member's error.
func TestForward(t *testing.T) {
	m := startMember(t)
	m.setAnswer(func(ctx context.Context, _ proto.Message) (proto.Message, error) {
		md, _ := metadata.FromIncomingContext(ctx)
		require.Equal(t, []string{"a token"}, md.Get(rpctypes.TokenFieldNameGRPC))
		require.Equal(t, []string{"true"}, md.Get(rpctypes.MetadataRequireLeaderKey))
		return nil, rpctypes.ErrGRPCAuthOldRevision
	})
	kv := pb.NewKVClient(dial(t, startProxy(t, m, proxy.GRPCConfig{})))
	ctx := metadata.AppendToOutgoingContext(t.Context(), rpctypes.TokenFieldNameGRPC, "a token",
		rpctypes.MetadataRequireLeaderKey, "true")
	req := &pb.RangeRequest{Key: []byte("k")}
	req.ProtoReflect().SetUnknown([]byte{0xfa, 0x3f, 1, 'x'})
	_, err := kv.Range(ctx, req)
	require.Equal(t, rpctypes.ErrGRPCAuthOldRevision.Error(), err.Error())
	taken := m.taken()
	require.Len(t, taken, 1)
	require.True(t, proto.Equal(req, taken[0]), taken[0])
}

// TestRestart: a call that arrives while a member restarts waits for the member.
func TestRestart(t *testing.T) {
	ln, err := (&net.ListenConfig{}).Listen(t.Context(), "tcp", "127.0.0.1:0")
	require.NoError(t, err)
	m := serveMember(t, &restarting{Listener: ln})
	_, err = pb.NewKVClient(dial(t, startProxy(t, m, proxy.GRPCConfig{}))).Put(t.Context(),
		&pb.PutRequest{Key: []byte("k")})
	require.NoError(t, err)
	require.Len(t, m.taken(), 1)
}

// TestLimits: --max-send-bytes and --max-recv-bytes limit the messages between the proxy and the
// members.
func TestLimits(t *testing.T) {
	m := startMember(t)
	m.setAnswer(func(_ context.Context, req proto.Message) (proto.Message, error) {
		if get, ok := req.(*pb.RangeRequest); ok {
			return &pb.RangeResponse{Count: get.Limit, Kvs: nil, Header: &pb.ResponseHeader{}, More: true}, nil
		}
		return &pb.TxnResponse{Responses: make([]*pb.ResponseOp, 1000)}, nil
	})
	kv := pb.NewKVClient(dial(t, startProxy(t, m, proxy.GRPCConfig{RequestBytes: 1000, ResponseBytes: 1000})))
	_, err := kv.Put(t.Context(), &pb.PutRequest{Key: []byte("k"), Value: make([]byte, 1000)})
	require.Equal(t, codes.ResourceExhausted, status.Code(err), err)
	require.Empty(t, m.taken())
	_, err = kv.Range(t.Context(), &pb.RangeRequest{Key: make([]byte, 900)})
	require.NoError(t, err)
	_, err = kv.Txn(t.Context(), &pb.TxnRequest{})
	require.Equal(t, codes.ResourceExhausted, status.Code(err), err)
}

// TestWatch: a client's stream is forwarded in both directions, and both streams end together.
func TestWatch(t *testing.T) {
	m := startMember(t)
	ended := make(chan error, 1)
	m.watch = func(stream pb.Watch_WatchServer) error {
		for {
			req, err := stream.Recv()
			if err != nil {
				ended <- err
				return err
			}
			if req.GetProgressRequest() == nil {
				return rpctypes.ErrGRPCNoLeader
			}
			if err := stream.Send(&pb.WatchResponse{Header: &pb.ResponseHeader{Revision: 7}, WatchId: -1}); err != nil {
				return err
			}
		}
	}
	watches := pb.NewWatchClient(dial(t, startProxy(t, m, proxy.GRPCConfig{})))
	progress := &pb.WatchRequest{
		RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}},
	}
	ctx, cancel := context.WithCancel(t.Context())
	left, err := watches.Watch(ctx)
	require.NoError(t, err)
	closed, err := watches.Watch(t.Context())
	require.NoError(t, err)
	refused, err := watches.Watch(t.Context())
	require.NoError(t, err)
	for _, stream := range []pb.Watch_WatchClient{left, closed, refused} {
		require.NoError(t, stream.Send(progress))
		resp, err := stream.Recv()
		require.NoError(t, err)
		require.Equal(t, int64(7), resp.Header.Revision)
	}
	cancel()
	require.Equal(t, codes.Canceled, status.Code(<-ended))
	require.NoError(t, closed.CloseSend())
	require.Equal(t, io.EOF, <-ended)
	require.NoError(t, refused.Send(&pb.WatchRequest{}))
	_, err = refused.Recv()
	require.Equal(t, rpctypes.ErrGRPCNoLeader.Error(), err.Error())
}

// TestShutdown: streams end with an error after which clientv3 resumes the watch at another
// endpoint.
func TestShutdown(t *testing.T) {
	m := startMember(t)
	var stream pb.Watch_WatchClient
	m.watch = func(member pb.Watch_WatchServer) error {
		if err := member.Send(&pb.WatchResponse{}); err != nil {
			return err
		}
		<-member.Context().Done()
		return nil
	}
	t.Run("while the proxy runs", func(inner *testing.T) {
		var err error
		stream, err = pb.NewWatchClient(dial(t, startProxy(inner, m, proxy.GRPCConfig{}))).Watch(t.Context())
		require.NoError(t, err)
		_, err = stream.Recv()
		require.NoError(t, err)
	})
	_, err := stream.Recv()
	require.Equal(t, codes.Unavailable, status.Code(err), err)
}

// TestOrdered: with Config.Ordered a serializable read is repeated as a linearizable one if another
// member has served it from older data. Writes are never repeated.
func TestOrdered(t *testing.T) {
	m := startMember(t)
	header := func(linearizable bool) *pb.ResponseHeader {
		if linearizable {
			return &pb.ResponseHeader{Revision: 9}
		}
		return &pb.ResponseHeader{Revision: 3}
	}
	m.setAnswer(func(_ context.Context, req proto.Message) (proto.Message, error) {
		switch r := req.(type) {
		case *pb.RangeRequest:
			return &pb.RangeResponse{Header: header(!r.Serializable)}, nil
		case *pb.TxnRequest:
			return &pb.TxnResponse{Header: header(!r.Success[0].GetRequestRange().GetSerializable())}, nil
		}
		return &pb.PutResponse{Header: header(false)}, nil
	})
	kv := pb.NewKVClient(dial(t, startProxy(t, m, proxy.GRPCConfig{Ordered: true})))
	stale := &pb.RangeRequest{Key: []byte("k"), Serializable: true}
	txn := &pb.TxnRequest{Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{RequestRange: stale}}}}
	get := func(req *pb.RangeRequest, revision int64, requests int) {
		t.Helper()
		resp, err := kv.Range(t.Context(), req)
		require.NoError(t, err)
		require.Equal(t, revision, resp.Header.Revision)
		require.Len(t, m.taken(), requests)
	}
	get(stale, 9, 2) // the first read
	get(&pb.RangeRequest{Key: []byte("k")}, 9, 1)
	get(stale, 9, 2)
	read, err := kv.Txn(t.Context(), txn)
	require.NoError(t, err)
	require.Equal(t, int64(9), read.Header.Revision)
	require.Len(t, m.taken(), 2)
	_, err = kv.Put(t.Context(), &pb.PutRequest{Key: []byte("k")})
	require.NoError(t, err)
	require.Len(t, m.taken(), 1)
}

// TestLogCalls: requests and responses are logged without secrets.
func TestLogCalls(t *testing.T) {
	core, lines := observer.New(zap.InfoLevel)
	m := startMember(t)
	conn := dial(t, startProxy(t, m, proxy.GRPCConfig{LogCalls: true, Logger: zap.New(core)}))
	_, err := pb.NewAuthClient(conn).Authenticate(t.Context(),
		&pb.AuthenticateRequest{Name: "root", Password: "secret"})
	require.NoError(t, err)
	m.setAnswer(func(context.Context, proto.Message) (proto.Message, error) { return nil, rpctypes.ErrGRPCCompacted })
	_, err = pb.NewKVClient(conn).Range(t.Context(), &pb.RangeRequest{Key: []byte("k"), Revision: 5})
	require.Error(t, err)

	requests := lines.FilterMessage("received payload logged as grpc.request.content field").All()
	require.Len(t, requests, 2)
	fields := requests[0].ContextMap()
	require.Equal(t, "etcdserverpb.Auth", fields["grpc.service"])
	require.Equal(t, "Authenticate", fields["grpc.method"])
	require.Contains(t, fields["peer.address"], "127.0.0.1:")
	require.JSONEq(t, `{"name":"root","password":"(hidden)"}`, fields["grpc.request.content"].(string))
	require.JSONEq(t, `{"key":"aw==","revision":"5"}`, requests[1].ContextMap()["grpc.request.content"].(string))
	responses := lines.FilterMessage("returned response payload logged as grpc.response.content field").All()
	require.Len(t, responses, 2)
	require.JSONEq(t, `{"header":{},"token":"(hidden)"}`, responses[0].ContextMap()["grpc.response.content"].(string))
	require.Contains(t, responses[1].ContextMap()["grpc.response.error"], "compacted")
}

// TestLogStreams: each message of a stream is logged.
func TestLogStreams(t *testing.T) {
	core, lines := observer.New(zap.InfoLevel)
	m := startMember(t)
	stream, err := pb.NewWatchClient(
		dial(t, startProxy(t, m, proxy.GRPCConfig{LogCalls: true, Logger: zap.New(core)}))).
		Watch(t.Context())
	require.NoError(t, err)
	require.NoError(t, stream.Send(&pb.WatchRequest{
		RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("k")}},
	}))
	_, err = stream.Recv()
	require.NoError(t, err)
	_, err = stream.Recv()
	require.Equal(t, io.EOF, err)
	request := lines.FilterMessage("received payload logged as grpc.request.content field").All()[0].ContextMap()
	require.JSONEq(t, `{"createRequest":{"key":"aw=="}}`, request["grpc.request.content"].(string))
	response := lines.FilterMessage("returned response payload logged as grpc.response.content field").
		All()[0].ContextMap()
	require.JSONEq(t, `{"header":{"clusterId":"1"},"created":true}`, response["grpc.response.content"].(string))
}

// TestMemberList: the list of members has the proxy's advertised URL, so that clients stay with the
// proxy. Without such a URL it has the members.
func TestMemberList(t *testing.T) {
	m := startMember(t)
	for advertised, want := range map[string]string{
		"http://proxy:23790": "http://proxy:23790",
		"":                   "http://" + m.address,
	} {
		clusters := pb.NewClusterClient(
			dial(t, startProxy(t, m, proxy.GRPCConfig{Registration: proxy.Registration{URL: advertised}})))
		resp, err := clusters.MemberList(t.Context(), &pb.MemberListRequest{})
		require.NoError(t, err)
		require.Len(t, resp.Members, 1)
		require.Equal(t, []string{want}, resp.Members[0].ClientURLs)
		require.NotEmpty(t, resp.Members[0].Name, "etcd's client leaves out members without a name")
	}
}

// TestHealth: the proxy is healthy if a member responds. An error that asks for a user counts as a
// response.
func TestHealth(t *testing.T) {
	m := startMember(t)
	address := startProxy(t, m, proxy.GRPCConfig{Pprof: true})
	get := func(status int, path string) string {
		t.Helper()
		req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "http://"+address+path, http.NoBody)
		require.NoError(t, err)
		resp, err := http.DefaultClient.Do(req)
		require.NoError(t, err)
		defer resp.Body.Close()
		body, err := io.ReadAll(resp.Body)
		require.NoError(t, err)
		require.Equal(t, status, resp.StatusCode, "%s: %s", path, body)
		return strings.TrimSpace(string(body))
	}
	get(http.StatusOK, "/proxy/health")
	for _, answer := range []error{nil, rpctypes.ErrGRPCPermissionDenied, rpctypes.ErrGRPCUserEmpty} {
		m.setAnswer(func(context.Context, proto.Message) (proto.Message, error) { return nil, answer })
		require.Equal(t, `{"health":"true","reason":""}`, get(http.StatusOK, "/health"))
	}
	get(http.StatusServiceUnavailable, "/proxy/health") // the member ends the stream of a watch
	m.setAnswer(func(context.Context, proto.Message) (proto.Message, error) { return nil, rpctypes.ErrGRPCNoLeader })
	require.Equal(t, `{"health":"false","reason":"GET ERROR:etcdserver: no leader"}`,
		get(http.StatusServiceUnavailable, "/health"))

	require.Contains(t, get(http.StatusOK, "/proxy/metrics"), "go_goroutines")
	get(http.StatusOK, "/debug/pprof/cmdline")
	get(http.StatusBadGateway, "/metrics") // this member has none
	get(http.StatusNotFound, "/v3/kv/range")
}

// TestHealthWithUsers: the proxy is healthy if a member refuses its reads and watches for lack of a
// user, however many checks run at once.
func TestHealthWithUsers(t *testing.T) {
	m := startMember(t)
	m.setAnswer(func(context.Context, proto.Message) (proto.Message, error) { return nil, rpctypes.ErrGRPCUserEmpty })
	m.watch = func(s pb.Watch_WatchServer) error {
		for {
			if _, err := s.Recv(); err != nil {
				return err
			}
			refusal := &pb.WatchResponse{
				Header:       &pb.ResponseHeader{ClusterId: 1},
				WatchId:      -1,
				Created:      true,
				Canceled:     true,
				CancelReason: rpctypes.ErrGRPCUserEmpty.Error(),
			}
			if err := s.Send(refusal); err != nil {
				return err
			}
		}
	}
	address := startProxy(t, m, proxy.GRPCConfig{})
	const checks = 20
	results := make(chan error, checks)
	check := func() error {
		resp, err := http.Get("http://" + address + "/proxy/health")
		if err != nil {
			return err
		}
		defer resp.Body.Close()
		if body, err := io.ReadAll(resp.Body); err != nil || resp.StatusCode != http.StatusOK {
			return fmt.Errorf("%s: %s, %w", resp.Status, body, err)
		}
		return nil
	}
	for range checks {
		go func() { results <- check() }()
	}
	for range checks {
		require.NoError(t, <-results)
	}
}

// TestFollowsMembers: while authentication is on, the proxy logs in as its own user for the member
// list, and then uses the members in it that are no learners. Without a user it says so once.
func TestFollowsMembers(t *testing.T) {
	listed, learner, first := startMember(t), startMember(t), startMember(t)
	first.setAnswer(func(ctx context.Context, req proto.Message) (proto.Message, error) {
		if _, isList := req.(*pb.MemberListRequest); !isList {
			return nil, nil
		}
		if md, _ := metadata.FromIncomingContext(ctx); len(md.Get(rpctypes.TokenFieldNameGRPC)) == 0 {
			return nil, rpctypes.ErrGRPCUserEmpty
		}
		return &pb.MemberListResponse{Members: []*pb.Member{
			{Name: "b", ClientURLs: []string{"http://" + listed.address}},
			{Name: "c", ClientURLs: []string{"http://" + learner.address}, IsLearner: true},
		}}, nil
	})
	const interval = 5 * time.Millisecond
	kv := pb.NewKVClient(
		dial(t, startProxy(t, first, proxy.GRPCConfig{SyncInterval: interval, User: "proxy", Password: "p"})))
	require.Eventually(t, func() bool {
		_, err := kv.Put(t.Context(), &pb.PutRequest{Key: []byte("k")})
		if err != nil {
			return false
		}
		for _, req := range listed.taken() {
			if _, isPut := req.(*pb.PutRequest); isPut {
				return true
			}
		}
		return false
	}, time.Minute, interval)
	require.Empty(t, learner.taken())

	core, lines := observer.New(zap.WarnLevel)
	startProxy(t, first, proxy.GRPCConfig{SyncInterval: interval, Logger: zap.New(core)})
	first.taken()
	require.Eventually(t, func() bool { return len(first.taken()) > 0 && lines.Len() > 0 }, time.Minute, 10*interval)
	require.Equal(t, 1, lines.Len())
	require.Contains(t, lines.All()[0].Message, "name a user for the proxy with --user")
}

// TestStreamLimit: when watches and waiting lock requests use all streams that a member allows,
// further ones fail until one ends. Short calls still work.
func TestStreamLimit(t *testing.T) {
	m := startMember(t, grpc.MaxConcurrentStreams(2))
	m.watch = func(stream pb.Watch_WatchServer) error {
		if err := stream.Send(&pb.WatchResponse{Created: true}); err != nil {
			return err
		}
		<-stream.Context().Done()
		return nil
	}
	waiting := make(chan struct{})
	m.setAnswer(func(ctx context.Context, req proto.Message) (proto.Message, error) {
		if r, ok := req.(*v3lockpb.LockRequest); ok && string(r.Name) == "taken" {
			close(waiting)
			<-ctx.Done()
		}
		return nil, nil
	})
	conn := dial(t, startProxy(t, m, proxy.GRPCConfig{OpenTimeout: 100 * time.Millisecond}))
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()

	watch := func(ctx context.Context) error {
		stream, err := pb.NewWatchClient(conn).Watch(ctx)
		require.NoError(t, err)
		_, err = stream.Recv()
		return err
	}
	lock := func(name string) error {
		_, err := v3lockpb.NewLockClient(conn).Lock(ctx, &v3lockpb.LockRequest{Name: []byte(name)})
		return err
	}
	first, end := context.WithCancel(ctx)
	defer end()
	require.NoError(t, watch(first))
	locked := make(chan error, 1)
	go func() { locked <- lock("taken") }()
	<-waiting

	for range 3 {
		_, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: []byte("k")})
		require.NoError(t, err)
	}
	for _, err := range []error{watch(ctx), lock("free")} {
		require.Equal(t, codes.Unavailable, status.Code(err), err)
		require.ErrorContains(t, err, "--max-concurrent-streams")
	}
	end()
	require.Eventually(t, func() bool { return lock("free") == nil }, time.Minute, time.Millisecond)
	cancel()
	require.Equal(t, codes.Canceled, status.Code(<-locked))
}
