package server

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/coder/websocket"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/server/listeners"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

const (
	// stalledValues is how many values of stalledValueBytes there are. All of them together are
	// larger than the memory for responses, which is 8 MiB, and larger than what the sockets of
	// both sides take.
	stalledValues     = 24
	stalledValueBytes = 1 << 20
	// stalledLease has a key with a long name.
	stalledLease = 7
)

// TestStalledReaders: a client that stops reading a large response does not disturb others for
// long, whichever way it came in. A protocol or a method that is new needs an entry in the tables.
func TestStalledReaders(t *testing.T) {
	slowtest.Skip(t)
	groups := map[bool][]stallingWay{}
	for _, w := range stallingWays() {
		groups[w.separate] = append(groups[w.separate], w)
	}
	methods := slices.Clone(shortResponses)
	for _, c := range callsOfAllMethods() {
		methods = append(methods, c.method[1:])
	}
	var all sync.WaitGroup
	defer all.Wait()
	for _, ways := range groups {
		m := openForStalls(t, ways[0].separate)
		for _, name := range m.frontend.rpc.Methods() {
			require.Contains(t, methods, name[1:], "each method needs an entry")
		}
		if !slowtest.IsSweep() {
			continue // each way takes some seconds
		}
		all.Go(func() {
			for _, w := range ways {
				begun := time.Now()
				assert.NoError(t, w.try(t.Context(), m), w.name)
				t.Log(w.name, time.Since(begun))
			}
		})
	}
}

func dial(ctx context.Context, address string) (net.Conn, error) {
	return (&net.Dialer{}).DialContext(ctx, "tcp", address)
}

func openForStalls(t *testing.T, separate bool) *Member {
	cfg := quietConfig(t, config.EngineMemory)
	any := []url.URL{{Scheme: "http", Host: "127.0.0.1:0"}, {Scheme: "https", Host: "127.0.0.1:0"}} // on one port
	cfg.ListenClientURLs, cfg.ClientTLS.AutoTLS = any, true
	if separate {
		cfg.ListenClientHTTPURLs = any
	}
	cfg.MemoryBudget, cfg.UnsafeNoFsync = 64<<20, true
	m, err := Open(t.Context(), cfg, zap.NewNop())
	require.NoError(t, err)
	t.Cleanup(func() { stop(t, m) })
	ready(t, m)
	for i := range stalledValues {
		_, err := m.requests.proposer.Propose(t.Context(),
			put(fmt.Sprintf("k%02d", i), string(make([]byte, stalledValueBytes))))
		require.NoError(t, err)
	}
	_, err = m.requests.proposer.Propose(t.Context(),
		&pb.InternalRaftRequest{LeaseGrant: &pb.LeaseGrantRequest{ID: stalledLease, TTL: 600}})
	require.NoError(t, err)
	_, err = m.requests.proposer.Propose(t.Context(),
		&pb.InternalRaftRequest{Put: &pb.PutRequest{Key: make([]byte, 200<<10), Lease: stalledLease}})
	require.NoError(t, err)
	return m
}

// try has a client stop reading, and checks that another one gets responses of all sizes soon
// after.
func (w *stallingWay) try(ctx context.Context, m *Member) error {
	ctx, cancel := context.WithTimeout(ctx, testPatience)
	defer cancel()
	for _, size := range []int{5 << 10, 100 << 10, 300 << 10} {
		if _, err := m.requests.proposer.Propose(ctx,
			put(fmt.Sprint("size/", size), string(make([]byte, size)))); err != nil {
			return err
		}
	}
	stalled, err := w.stall(ctx, m)
	if err != nil {
		return err
	}
	defer stalled.close()
	conn, err := dialStalling(m, w.separate, 1<<20, dial)
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()
	for _, r := range []*pb.RangeRequest{
		{Key: []byte("size/5120")}, {Key: []byte("k00")},
		{Key: []byte("k"), RangeEnd: []byte("l"), Limit: 4}, everything(),
	} {
		if _, err := pb.NewKVClient(conn).Range(ctx, r, grpc.MaxCallRecvMsgSize(1<<30)); err != nil {
			return fmt.Errorf("another client's %v: %w", r, err)
		}
	}
	if stalled.companions != nil {
		if err := stalled.companions(); err != nil {
			return err
		}
	}
	return stalled.readOn()
}

// stallingWay is a way in, and a client that requests a large response there and stops reading it.
type stallingWay struct {
	name string
	// separate is true if the member serves HTTP at URLs of its own.
	separate bool
	stall    func(ctx context.Context, m *Member) (*stalledResponse, error)
}

// stalledResponse is a response that its client does not read.
type stalledResponse struct {
	// readOn reads the rest of the response and returns the error with which it ends.
	readOn func() error
	// companions checks the lease and the watch on the same connection. It is nil if the connection
	// has none, or ends with the response.
	companions func() error
	close      func()
}

func stallingWays() []stallingWay {
	return []stallingWay{
		{"gRPC", false, stallGRPC(false, callRange)},
		{"gRPC with TLS", false, stallGRPC(true, callRange)},
		{"gRPC, all methods", false, stallGRPC(false, callsOfAllMethods()...)},
		{"gRPC, the socket", false, stallSocket(false)},
		{"gRPC with TLS, the socket", false, stallSocket(true)},
		{"JSON over HTTP/1.1", false, stallJSON(false, false)},
		{"JSON over HTTP/1.1 with TLS", false, stallJSON(true, false)},
		{"JSON over HTTP/2", false, stallJSON(false, true)},
		{"JSON over HTTP/2 with TLS", false, stallJSON(true, true)},
		{"a websocket", false, stallWebsocket},

		{"gRPC at its own URL", true, stallGRPC(true, callRange)},
		{"JSON over HTTP/1.1 at its own URL", true, stallJSON(false, false)},
		{"JSON over HTTP/2 at its own URL", true, stallJSON(true, true)},
	}
}

// call is a request with a response that is too long for the window of its stream.
type call struct {
	method  string
	request proto.Message
	// lasts says that a client may stop reading the response for as long as it likes.
	lasts bool
}

var callRange = call{pb.KV_Range_FullMethodName, everything(), false}

// callsOfAllMethods returns a call for each method whose responses may be long. callRange is the
// last one, and leaves no room for another response of its size.
func callsOfAllMethods() []call {
	key := []byte("size/307200")
	watch := &pb.WatchRequest{
		RequestUnion: &pb.WatchRequest_CreateRequest{
			CreateRequest: &pb.WatchCreateRequest{Key: []byte("k"), RangeEnd: []byte("l"), StartRevision: 1},
		},
	}
	return []call{
		{pb.Watch_Watch_FullMethodName, watch, true},
		{pb.Maintenance_Snapshot_FullMethodName, &pb.SnapshotRequest{}, true},
		{pb.KV_RangeStream_FullMethodName, everything(), false},
		{pb.KV_Txn_FullMethodName, &pb.TxnRequest{
			Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: key}}}},
		}, false},
		{pb.KV_Put_FullMethodName, &pb.PutRequest{Key: key, PrevKv: true}, false},
		{pb.KV_DeleteRange_FullMethodName, &pb.DeleteRangeRequest{Key: []byte("size/102400"), PrevKv: true}, false},
		{pb.Lease_LeaseTimeToLive_FullMethodName, &pb.LeaseTimeToLiveRequest{ID: stalledLease, Keys: true}, false},
		callRange,
	}
}

// shortResponses are the methods whose responses are short: they depend on the number of members,
// users, roles and leases, or are of one key, which has a name.
var shortResponses = []string{
	"dolmen.Site/Position", "dolmen.Site/Attach", "dolmen.Site/Yield", "dolmen.Site/Supersede",
	"dolmen.Site/TakeOver", "dolmen.Site/Follow", "dolmen.Site/Fence", "dolmen.Site/Forget",
	"dolmen.Site/Resume", "dolmen.Site/Cancel",
	"etcdserverpb.KV/Compact", "etcdserverpb.Lease/LeaseGrant", "etcdserverpb.Lease/LeaseRevoke",
	"etcdserverpb.Lease/LeaseKeepAlive",
	"etcdserverpb.Lease/LeaseLeases", "etcdserverpb.Cluster/MemberAdd", "etcdserverpb.Cluster/MemberRemove",
	"etcdserverpb.Cluster/MemberUpdate",
	"etcdserverpb.Cluster/MemberList", "etcdserverpb.Cluster/MemberPromote", "etcdserverpb.Maintenance/Alarm",
	"etcdserverpb.Maintenance/Status",
	"etcdserverpb.Maintenance/Defragment", "etcdserverpb.Maintenance/Hash", "etcdserverpb.Maintenance/HashKV",
	"etcdserverpb.Maintenance/MoveLeader",
	"etcdserverpb.Maintenance/Downgrade", "etcdserverpb.Auth/AuthEnable", "etcdserverpb.Auth/AuthDisable",
	"etcdserverpb.Auth/AuthStatus",
	"etcdserverpb.Auth/Authenticate", "etcdserverpb.Auth/UserAdd", "etcdserverpb.Auth/UserGet",
	"etcdserverpb.Auth/UserList", "etcdserverpb.Auth/UserDelete",
	"etcdserverpb.Auth/UserChangePassword", "etcdserverpb.Auth/UserGrantRole", "etcdserverpb.Auth/UserRevokeRole",
	"etcdserverpb.Auth/RoleAdd",
	"etcdserverpb.Auth/RoleGet", "etcdserverpb.Auth/RoleList", "etcdserverpb.Auth/RoleDelete",
	"etcdserverpb.Auth/RoleGrantPermission",
	"etcdserverpb.Auth/RoleRevokePermission", "v3lockpb.Lock/Lock", "v3lockpb.Lock/Unlock",
	"v3electionpb.Election/Campaign",
	"v3electionpb.Election/Proclaim", "v3electionpb.Election/Leader", "v3electionpb.Election/Observe",
	"v3electionpb.Election/Resign",
	"grpc.health.v1.Health/Check", "grpc.health.v1.Health/List", "grpc.health.v1.Health/Watch",
}

// open makes the request and waits until the response has begun.
func (c call) open(ctx context.Context, conn *grpc.ClientConn) (grpc.ClientStream, error) {
	s, err := conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, c.method,
		grpc.MaxCallRecvMsgSize(1<<30))
	if err != nil {
		return nil, err
	}
	if err := s.SendMsg(c.request); err != nil {
		return nil, err
	}
	if c.method != pb.Watch_Watch_FullMethodName {
		if err := s.CloseSend(); err != nil {
			return nil, err
		}
	}
	_, err = s.Header()
	return s, err
}

// readOn reads the rest of a response. It must have been reset, unless it lasts.
func (c call) readOn(s grpc.ClientStream) error {
	var err error
	for received := 0; err == nil && (c.method != pb.Watch_Watch_FullMethodName || received < 2); received++ {
		err = s.RecvMsg(&emptypb.Empty{})
	}
	// net/http has only one code for all resets, so that it is not always the same one of gRPC.
	if reset := strings.Contains(fmt.Sprint(err), "RST_STREAM"); reset == c.lasts ||
		c.lasts && err != nil && !errors.Is(err, io.EOF) {
		return fmt.Errorf("%s ends with: %w", c.method, err)
	}
	return nil
}

func everything() *pb.RangeRequest { return &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}} }

// dialStalling connects to a member. The windows of the connection are of that size.
func dialStalling(
	m *Member, secure bool, window int32, dial func(context.Context, string) (net.Conn, error),
) (*grpc.ClientConn, error) {
	creds := insecure.NewCredentials()
	if secure {
		creds = credentials.NewTLS(m.LoopbackTLS())
	}
	return grpc.NewClient("passthrough:///"+clientAddress(m), grpc.WithTransportCredentials(creds),
		grpc.WithContextDialer(dial),
		grpc.WithInitialWindowSize(window), grpc.WithInitialConnWindowSize(window))
}

// stallGRPC does not take the responses from their streams. The connection is read, and carries a
// lease and a watch.
func stallGRPC(secure bool, calls ...call) func(context.Context, *Member) (*stalledResponse, error) {
	return func(ctx context.Context, m *Member) (*stalledResponse, error) {
		conn, err := dialStalling(m, secure, 1<<16, dialSmall)
		if err != nil {
			return nil, err
		}
		companions, err := openCompanions(ctx, conn)
		if err != nil {
			return nil, err
		}
		budget := m.serving.responseBudget
		wantEnded := budget.EndedDeliveries()
		stalled := make([]grpc.ClientStream, len(calls))
		for i, c := range calls {
			if stalled[i], err = c.open(ctx, conn); err != nil {
				return nil, fmt.Errorf("%s: %w", c.method, err)
			}
			if !c.lasts {
				wantEnded++
			}
		}
		return &stalledResponse{companions: companions, close: func() { _ = conn.Close() }, readOn: func() error {
			// A small response can outlive the large one by a period of checks, if the first check
			// came before it had filled its window. Reading it now would complete it.
			for poll := time.Tick(10 * time.Millisecond); budget.EndedDeliveries() < wantEnded; <-poll {
				if ctx.Err() != nil {
					return fmt.Errorf("%d responses were not ended", wantEnded-budget.EndedDeliveries())
				}
			}

			for i, c := range calls {
				err = errors.Join(err, c.readOn(stalled[i]))
			}
			return err
		}}, nil
	}
}

// openCompanions opens streams that keep a lease alive and watch a key. The function that it
// returns checks that they work.
func openCompanions(ctx context.Context, conn *grpc.ClientConn) (func() error, error) {
	lease, err := pb.NewLeaseClient(conn).LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: 600})
	if err != nil {
		return nil, err
	}
	renewals, err := pb.NewLeaseClient(conn).LeaseKeepAlive(ctx)
	if err != nil {
		return nil, err
	}
	events, err := pb.NewWatchClient(conn).Watch(ctx)
	if err != nil {
		return nil, err
	}
	key := fmt.Appendf(nil, "watched/%x", lease.GetID())
	err = events.Send(&pb.WatchRequest{
		RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: key}},
	})
	if err == nil {
		_, err = events.Recv()
	}
	return func() error {
		if err := renewals.Send(&pb.LeaseKeepAliveRequest{ID: lease.GetID()}); err != nil {
			return err
		}
		if renewed, err := renewals.Recv(); err != nil || renewed.GetTTL() <= 0 {
			return fmt.Errorf("the lease is not renewed: %w", errors.Join(err, errors.New(renewed.String())))
		}
		if _, err := pb.NewKVClient(conn).Put(ctx, &pb.PutRequest{Key: key}); err != nil {
			return err
		}
		if got, err := events.Recv(); err != nil || len(got.GetEvents()) != 1 {
			return fmt.Errorf("the watch gets no event: %w", errors.Join(err, errors.New(got.String())))
		}
		return nil
	}, err
}

// pausedConn is a connection of which the client stops reading.
type pausedConn struct {
	net.Conn
	paused, resumed chan struct{}
}

func (c *pausedConn) Read(p []byte) (int, error) {
	select {
	case <-c.paused:
		<-c.resumed
	default:
	}
	return c.Conn.Read(p)
}

// dialSmall connects with a small buffer for what the client has not read.
func dialSmall(ctx context.Context, address string) (net.Conn, error) {
	conn, err := (&net.Dialer{}).DialContext(ctx, "tcp", address)
	if err == nil {
		err = conn.(*net.TCPConn).SetReadBuffer(128 << 10)
	}
	return conn, err
}

// stallSocket stops reading the connection. Its windows are open.
func stallSocket(secure bool) func(context.Context, *Member) (*stalledResponse, error) {
	return func(ctx context.Context, m *Member) (*stalledResponse, error) {
		paused, resumed := make(chan struct{}), make(chan struct{})
		conn, err := dialStalling(m, secure, 1<<30, func(ctx context.Context, address string) (net.Conn, error) {
			conn, err := dialSmall(ctx, address)
			return &pausedConn{conn, paused, resumed}, err
		})
		if err != nil {
			return nil, err
		}
		s, err := callRange.open(ctx, conn)
		close(paused)
		resume := sync.OnceFunc(func() { close(resumed) })
		return &stalledResponse{close: func() { resume(); _ = conn.Close() }, readOn: func() error {
			resume()
			for err == nil {
				err = s.RecvMsg(&emptypb.Empty{})
			}
			if status.Code(err) != codes.Unavailable {
				return fmt.Errorf("the connection was not closed: %w", err)
			}
			return nil
		}}, err
	}
}

// stallWebsocket does not read the events of a watch, which lasts.
func stallWebsocket(ctx context.Context, m *Member) (*stalledResponse, error) {
	conn, _, err := websocket.Dial(ctx, "ws://"+clientAddress(m)+"/v3/watch", nil) //nolint:bodyclose // it has none
	if err != nil {
		return nil, err
	}
	conn.SetReadLimit(-1)
	err = conn.Write(ctx, websocket.MessageText,
		[]byte(`{"create_request": {"key": "AA==", "range_end": "AA==", "start_revision": 1}}`))
	return &stalledResponse{close: func() { _ = conn.CloseNow() }, readOn: func() error {
		for range 3 {
			if _, _, err := conn.Read(ctx); err != nil {
				return err
			}
		}
		return nil
	}}, err
}

// stallJSON does not read the body of a response.
func stallJSON(secure, http2 bool) func(context.Context, *Member) (*stalledResponse, error) {
	return func(ctx context.Context, m *Member) (*stalledResponse, error) {
		address, scheme := clientAddress(m), "http"
		if len(m.frontend.ClientHTTP) > 0 {
			address = m.frontend.ClientHTTP[0].Addr().String()
		}
		transport := &http.Transport{
			Protocols:       &http.Protocols{},
			TLSClientConfig: m.LoopbackTLS(),
			DialContext: func(ctx context.Context, _, address string) (net.Conn, error) {
				return dialSmall(ctx, address)
			},
		}
		transport.Protocols.SetHTTP1(!http2)
		transport.Protocols.SetUnencryptedHTTP2(http2 && !secure)
		transport.Protocols.SetHTTP2(http2 && secure)
		if secure {
			scheme = "https"
			transport.TLSClientConfig = transport.TLSClientConfig.Clone()
			transport.TLSClientConfig.NextProtos = nil
		}
		r, err := http.NewRequestWithContext(ctx, http.MethodPost, scheme+"://"+address+"/v3/kv/range",
			bytes.NewReader([]byte(`{"key": "AA==", "range_end": "AA=="}`)))
		if err != nil {
			return nil, err
		}
		res, err := transport.RoundTrip(r) //nolint:bodyclose // close does
		if err != nil {
			return nil, err
		}
		if res.StatusCode != http.StatusOK || (res.ProtoMajor == 2) != http2 {
			return nil, fmt.Errorf("%s %s", res.Proto, res.Status)
		}
		return &stalledResponse{
			close: func() { _ = res.Body.Close(); transport.CloseIdleConnections() },
			readOn: func() error {
				if _, err := io.Copy(io.Discard, res.Body); err == nil {
					return errors.New("the client gets the whole response")
				}
				return nil
			},
		}, nil
	}
}

// TestSilentConnections: a client is answered while another address has opened many connections
// that say nothing. It need not wait until they time out, which takes at least five seconds.
func TestSilentConnections(t *testing.T) {
	slowtest.Skip(t)
	n := 500
	if slowtest.IsSweep() {
		n = 10_000
	}
	askBesideSilent(t, n, 4*time.Second)
}

// BenchmarkSilentConnections fails if 10,000 silent connections delay a client by 50 ms.
func BenchmarkSilentConnections(b *testing.B) {
	for b.Loop() {
		askBesideSilent(b, 10_000, 50*time.Millisecond)
	}
}

// askBesideSilent opens n silent connections to each port, with TLS and without. The median time of
// another client's requests must stay below patience.
func askBesideSilent(t testing.TB, n int, patience time.Duration) {
	s := startSecure(t, nil)
	alice := s.ca.ClientConfig(s.ca.Issue("alice", []string{"127.0.0.1"}))
	cfg := quietConfig(t, config.EngineMemory)
	cfg.ListenPeerURLs = []url.URL{{Scheme: "http", Host: "127.0.0.1:0"}}
	cfg.ListenClientURLs, cfg.AdvertisePeerURLs = cfg.ListenPeerURLs, cfg.ListenPeerURLs
	cfg.InitialCluster = cfg.InitialClusterFromName()
	m := serve(t, cfg)
	defer stop(t, m)
	address := byte(1)
	for name, port := range map[string]struct {
		*listeners.Listener
		scheme string
		tls    *tls.Config
	}{
		"client":     {m.frontend.Client[0], "http://", nil},
		"peer":       {m.frontend.Peer[0], "http://", nil},
		"client TLS": {s.frontend.Client[0], "https://", alice},
		"peer TLS":   {s.frontend.Peer[0], "https://", alice},
	} {
		func() { // closes the connections before the next port
			address++ // ports of one address become rare
			from := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, address)}}
			for range n {
				c, err := from.DialContext(t.Context(), "tcp", port.Addr().String())
				require.NoError(t, err)
				defer func() { _ = c.Close() }()
			}
			var took []time.Duration
			for range 5 {
				client := &http.Client{Transport: &http.Transport{TLSClientConfig: port.tls, DisableKeepAlives: true}}
				begun := time.Now()
				resp, err := client.Get(port.scheme + port.Addr().String() + "/version")
				require.NoError(t, err)
				took = append(took, time.Since(begun))
				require.NoError(t, resp.Body.Close())
				require.Equal(t, http.StatusOK, resp.StatusCode)
			}
			t.Log(name, took)
			slices.Sort(took)
			require.Less(t, took[len(took)/2], patience, name)
		}()
	}
}
