package etcdapi

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/dolmen-io/dolmen/internal/config/live"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/rpc"
)

type standing struct{}

func (standing) HasLeader() bool { return true }

func (standing) ServesAll() bool { return true }

// connected returns a connection to the fixture's services through the transport.
func (f *fixture) connected() (grpc.ClientConnInterface, *member) {
	f.t.Helper()
	conn, member, _ := f.dial()
	return conn, member
}

// nonBlockingClient returns a client of the fixture's services through the transport.
func (f *fixture) nonBlockingClient() (pb.KVClient, *member, *prometheus.Registry) {
	f.t.Helper()
	conn, member, registry := f.dial()
	return pb.NewKVClient(conn), member, registry
}

func (f *fixture) dial() (grpc.ClientConnInterface, *member, *prometheus.Registry) {
	f.t.Helper()
	server, member, registry := f.newServer()
	conn, err := server.DialLoopback()
	require.NoError(f.t, err)
	f.t.Cleanup(func() {
		require.NoError(f.t, conn.Close())
		require.NoError(f.t, server.Shutdown(context.Background()))
	})
	return conn, member, registry
}

// newServer returns a server of the fixture's services.
func (f *fixture) newServer() (*rpc.Server, *member, *prometheus.Registry) {
	f.t.Helper()
	registry := prometheus.NewRegistry()
	unary, stream := f.services.Interceptors()
	server, err := rpc.New(rpc.Config{
		Live:            live.New(live.Settings{MaxRequestBytes: 1 << 20, SlowRequest: time.Hour}),
		ElectionTimeout: time.Hour,
		Logger:          zap.NewNop(), Registry: registry, Membership: standing{}, Unary: unary, Stream: stream,
	})
	require.NoError(f.t, err)
	f.services.Register(server)
	f.services.RegisterNonBlocking(server)
	return server, f.member, registry
}

// ranges are requests, and whether the connection's reader answers them.
var ranges = []struct {
	request *pb.RangeRequest
	direct  bool
}{
	{&pb.RangeRequest{Key: []byte("b")}, true},
	{&pb.RangeRequest{Key: []byte("b"), Serializable: true}, true},
	{&pb.RangeRequest{Key: []byte("none")}, true},
	{&pb.RangeRequest{Key: []byte("b"), CountOnly: true}, true},
	{&pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("z"), CountOnly: true}, true},
	{&pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("z"), Limit: 2}, true},
	{&pb.RangeRequest{Key: []byte("z"), RangeEnd: []byte("a"), Limit: 2}, true},
	{&pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte{0}, Limit: maxNonBlockingKeys}, true},
	{&pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte{0}, Limit: maxNonBlockingKeys + 1}, false},
	{&pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("z")}, false},
	{&pb.RangeRequest{Key: []byte("b"), Revision: 2}, false},
	{&pb.RangeRequest{Key: []byte("b"), KeysOnly: true}, true},
	{&pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("z"), Limit: 2, SortOrder: pb.RangeRequest_DESCEND}, false},
	{&pb.RangeRequest{Key: []byte("b"), MinModRevision: 2}, false},
	{&pb.RangeRequest{}, false},
	{&pb.RangeRequest{Key: []byte("b"), Limit: -1}, true},
	{&pb.RangeRequest{Key: []byte("b"), Revision: 100}, false},
}

// TestNonBlockingRange: the connection's reader and the handler return the same response.
func TestNonBlockingRange(t *testing.T) {
	f := newFixture(t)
	f.put("a", "1", "b", "2", "c", "3", "b", "4")
	kv, member, registry := f.nonBlockingClient()
	for _, tc := range ranges {
		t.Run(fmt.Sprint(tc.request), func(t *testing.T) {
			want, wantErr := f.kv.Range(f.ctx, tc.request)
			before := member.answers.Load()
			got, err := kv.Range(f.ctx, tc.request)
			require.Equal(t, fmt.Sprint(wantErr), fmt.Sprint(err))
			requireEqual(t, want, got)
			require.Equal(t, tc.direct, member.answers.Load() > before)
		})
	}
	// A read that has to wait is answered later, and by the handler if its response is too large by
	// then.
	member.busy.Store(true)
	for _, tc := range ranges {
		want, wantErr := f.kv.Range(f.ctx, tc.request)
		got, err := kv.Range(f.ctx, tc.request)
		require.Equal(t, fmt.Sprint(wantErr), fmt.Sprint(err))
		requireEqual(t, want, got)
	}
	require.EqualValues(t, 9, member.later.Load())
	families, err := registry.Gather()
	require.NoError(t, err)
	handled := 0.0
	for _, family := range families {
		if family.GetName() == "grpc_server_handled_total" {
			for _, m := range family.GetMetric() {
				handled += m.GetCounter().GetValue()
			}
		}
	}
	require.InDelta(t, 2*len(ranges), handled, 0, "those on the reader are counted, too")
	member.late = request.ErrTimeout
	_, err = kv.Range(f.ctx, &pb.RangeRequest{Key: []byte("b")})
	require.Equal(t, rpctypes.ErrGRPCTimeout.Error(), fmt.Sprint(err))
}

// TestNonBlockingRangeAuth repeats the comparison with auth on.
func TestNonBlockingRangeAuth(t *testing.T) {
	f := newSecured(t)
	_, err := f.kv.Put(f.root, &pb.PutRequest{Key: []byte("b"), Value: []byte("1")})
	require.NoError(t, err)
	_, err = f.kv.Put(f.root, &pb.PutRequest{Key: []byte("x"), Value: []byte("2")})
	require.NoError(t, err)
	kv, member, _ := f.nonBlockingClient()
	forged := metadata.AppendToOutgoingContext(f.ctx, rpctypes.TokenFieldNameGRPC, "nonsense.1")
	for who, ctx := range map[string]context.Context{
		"root":     f.root,
		"a reader": f.u,
		"nobody":   f.ctx,
		"a forger": forged,
	} {
		for _, tc := range ranges {
			t.Run(who+" "+fmt.Sprint(tc.request), func(t *testing.T) {
				want, wantErr := f.kv.Range(ctx, tc.request)
				for _, busy := range []bool{false, true} {
					member.busy.Store(busy)
					got, err := kv.Range(ctx, tc.request)
					require.Equal(t, fmt.Sprint(wantErr), fmt.Sprint(err))
					requireEqual(t, want, got)
				}
			})
		}
	}
	require.Zero(t, member.later.Load(), "who waits is not known")
}

// TestNonBlockingReadWaits: a read for which the connection's reader finds no memory waits in the
// handler.
func TestNonBlockingReadWaits(t *testing.T) {
	f := newFixture(t)
	b := f.putLargeValues(1, 8<<10, 1<<20)
	defer b.Resize(nil, 1<<20).Release()
	defer b.Resize(nil, 1<<20).Release() // the first one leaves room for others
	kv, _, _ := f.nonBlockingClient()
	requireWaits(f.ctx, t, b, "get", func(ctx context.Context) error {
		return errorOf(kv.Range(ctx, &pb.RangeRequest{Key: []byte("k0000")}))
	})
	before := len(f.member.reads)
	_, err := kv.Range(f.ctx, &pb.RangeRequest{Key: []byte("k0000"), Revision: 100})
	require.Equal(t, rpctypes.ErrGRPCFutureRev.Error(), fmt.Sprint(err))
	require.Len(t, f.member.reads, before+1)
}
