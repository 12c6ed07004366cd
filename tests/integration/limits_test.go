package integration

import (
	"context"
	"net"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// dialFrom has a connection come from another address of the loopback network: another client.
func dialFrom(address string) grpc.DialOption {
	d := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(address)}}
	return grpc.WithContextDialer(func(ctx context.Context, to string) (net.Conn, error) {
		return d.DialContext(ctx, "tcp", to)
	})
}

// TestLimits: a client above a limit gets an error that names the limit, and other clients are not
// affected.
func TestLimits(t *testing.T) {
	member := harness.Start(t, harness.Dolmen,
		harness.Options{Args: []string{"--max-client-requests=100", "--max-connections=20",
			"--max-client-connections=3", "--max-watches=5", "--max-client-watches=4", "--max-leases=5",
			"--max-client-leases=4"}})
	refused := func(limit string) float64 {
		for _, m := range scrape(t, member)["dolmen_limited_total"].GetMetric() {
			if m.GetLabel()[0].GetValue() == limit {
				return m.GetCounter().GetValue()
			}
		}
		t.Fatalf("no metric of the limit %s", limit)
		return 0
	}
	greedy, modest := member.Dial(dialFrom("127.0.0.2")), member.Dial(dialFrom("127.0.0.3"))

	t.Run("connections", func(t *testing.T) {
		ask := func(conn *grpc.ClientConn) error {
			_, err := pb.NewMaintenanceClient(conn).Status(t.Context(), &pb.StatusRequest{})
			return err
		}
		more := []*grpc.ClientConn{greedy, member.Dial(dialFrom("127.0.0.2")), member.Dial(dialFrom("127.0.0.2"))}
		for _, conn := range more {
			require.NoError(t, ask(conn))
		}
		fourth := member.Dial(dialFrom("127.0.0.2"))
		err := ask(fourth)
		require.Equal(t, codes.ResourceExhausted, status.Code(err), "%v", err)
		require.ErrorContains(t, err,
			"dolmen: too many connections: more than 3 from one address; --max-client-connections")
		require.Positive(t, refused("client_connections"))
		require.NoError(t, ask(modest))
		require.NoError(t, more[1].Close())
		require.Eventually(t, func() bool { return ask(fourth) == nil }, time.Minute, 10*time.Millisecond,
			"there is room again")
		require.NoError(t, more[2].Close())
		require.NoError(t, fourth.Close())
	})

	t.Run("leases", func(t *testing.T) {
		grant := func(conn *grpc.ClientConn) (int64, error) {
			l, err := pb.NewLeaseClient(conn).LeaseGrant(t.Context(), &pb.LeaseGrantRequest{TTL: 1000})
			return l.GetID(), err
		}
		var last int64
		for range 4 {
			id, err := grant(greedy)
			require.NoError(t, err)
			last = id
		}
		_, err := grant(greedy)
		require.Equal(t,
			"rpc error: code = ResourceExhausted desc = dolmen: too many requests: more than 4 leases of one client; --max-client-leases", err.Error())
		_, err = grant(modest)
		require.NoError(t, err)
		_, err = grant(modest)
		require.ErrorContains(t, err, "more than 5 leases; --max-leases")
		_, err = pb.NewLeaseClient(modest).LeaseRevoke(t.Context(), &pb.LeaseRevokeRequest{ID: last})
		require.NoError(t, err)
		_, err = grant(greedy)
		require.NoError(t, err, "whoever ends a lease, its place is free")
		require.Equal(t, []float64{1, 1}, []float64{refused("client_leases"), refused("leases")})
	})

	t.Run("watches", func(t *testing.T) {
		stream, err := pb.NewWatchClient(greedy).Watch(t.Context())
		require.NoError(t, err)
		create := func(stream pb.Watch_WatchClient) string {
			require.NoError(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{
				CreateRequest: &pb.WatchCreateRequest{Key: []byte("k")}}}))
			resp, err := stream.Recv()
			require.NoError(t, err)
			require.Equal(t, resp.GetCancelReason() != "", resp.GetCanceled())
			return resp.GetCancelReason()
		}
		for range 4 {
			require.Empty(t, create(stream))
		}
		require.Equal(t, "dolmen: too many watches: more than 4 of one client; --max-client-watches", create(stream))
		other, err := pb.NewWatchClient(modest).Watch(t.Context())
		require.NoError(t, err)
		require.Empty(t, create(other))
		require.Equal(t, "dolmen: too many watches: more than 5; --max-watches", create(other))
		require.NoError(t, stream.CloseSend())
	})

	t.Run("messages of a stream", func(t *testing.T) {
		all, err := pb.NewLeaseClient(modest).LeaseLeases(t.Context(), &pb.LeaseLeasesRequest{})
		require.NoError(t, err)
		require.NotEmpty(t, all.GetLeases())
		stream, err := pb.NewLeaseClient(modest).LeaseKeepAlive(t.Context())
		require.NoError(t, err)
		const n = 300
		for range n {
			require.NoError(t, stream.Send(&pb.LeaseKeepAliveRequest{ID: all.GetLeases()[0].GetID()}))
		}
		for range n {
			resp, err := stream.Recv()
			require.NoError(t, err)
			require.EqualValues(t, 1000, resp.GetTTL())
		}
		require.NoError(t, stream.CloseSend())

		watch, err := pb.NewWatchClient(modest).Watch(t.Context())
		require.NoError(t, err)
		begun := time.Now()
		for range n { // they have no answer
			require.NoError(t, watch.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{
				CancelRequest: &pb.WatchCancelRequest{WatchId: 1000}}}))
		}
		require.NoError(t, watch.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{
			CreateRequest: &pb.WatchCreateRequest{Key: []byte("k")}}}))
		_, err = watch.Recv()
		require.NoError(t, err)
		require.Greater(t, time.Since(begun), 1900*time.Millisecond, "a second's worth at once, and then 100 a second")
		require.NoError(t, watch.CloseSend())
	})

	t.Run("requests", func(t *testing.T) {
		get := func(conn *grpc.ClientConn) error {
			_, err := pb.NewKVClient(conn).Range(t.Context(), &pb.RangeRequest{Key: []byte("k")})
			return err
		}
		var err error
		for n := 0; err == nil; n++ {
			require.Less(t, n, 100_000)
			err = get(greedy)
		}
		require.Equal(t, codes.ResourceExhausted, status.Code(err))
		require.ErrorContains(t, err,
			"dolmen: too many requests: more than 100 a second from one client; --max-client-requests")
		require.NoError(t, get(member.Dial(dialFrom("127.0.0.4"))))
		require.Positive(t, refused("client_requests"))
	})
}
