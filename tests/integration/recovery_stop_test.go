//go:build outages

package integration

import (
	"context"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/dolmen-io/dolmen/tests/harness"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// TestRecoveryLeasesOverAStopOfTheLeader stops the leader while a client that has frozen in the
// middle of a request keeps it from ending. Leases whose clients renew them through the other
// members must not end, although the cluster is busy. The test does not also run on etcd, which can
// lose such leases on a busy machine.
func TestRecoveryLeasesOverAStopOfTheLeader(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, harness.SubjectKind(), 3, harness.ClusterOptions{})
	leader := awaitLeader(t, c, 0, 1, 2)
	var others []string
	for i, m := range c.Members {
		if i != leader {
			others = append(others, m.Endpoint())
		}
	}
	clients := []*clientv3.Client{clientOf(t, others[0]), clientOf(t, others[1])}
	var leases []clientv3.LeaseID
	var renewals []<-chan *clientv3.LeaseKeepAliveResponse
	for i := range 50 {
		holder := clients[i%2]
		lease, err := holder.Grant(testContext(t), 5)
		require.NoError(t, err)
		renewed, err := holder.KeepAlive(t.Context(), lease.ID)
		require.NoError(t, err)
		require.NotNil(t, <-renewed)
		leases, renewals = append(leases, lease.ID), append(renewals, renewed)
	}

	endLoad := writeLoad(t, clients...)
	stallRequest(t, c.Members[leader])
	c.Members[leader].Stop()
	endLoad()
	for i, id := range leases {
		left, err := clients[i%2].TimeToLive(testContext(t), id)
		require.NoError(t, err)
		require.Positive(t, left.TTL, "lease %d of %d has ended", i, len(leases))
	}
	for _, renewed := range renewals {
		for len(renewed) > 0 {
			require.NotNil(t, <-renewed)
		}
	}
}

// TestRecoveryLeasesOverAStopOfTheOnlyMember: clients cannot renew leases while the only member
// stops, so no lease expires then, however long a frozen client delays the stop. etcd goes on
// revoking leases.
func TestRecoveryLeasesOverAStopOfTheOnlyMember(t *testing.T) {
	t.Parallel()
	m := harness.Start(t, harness.Dolmen, harness.Options{})
	c := clientOf(t, m.Endpoint())
	lease, err := c.Grant(testContext(t), 3)
	require.NoError(t, err)
	_, err = c.Put(testContext(t), "leased", "v", clientv3.WithLease(lease.ID))
	require.NoError(t, err)
	stallRequest(t, m)
	m.Stop()
	m.Restart()
	renewed, err := clientOf(t, m.Endpoint()).KeepAliveOnce(testContext(t), lease.ID)
	require.NoError(t, err)
	require.EqualValues(t, 3, renewed.TTL)
}

// writeLoad writes through clients without a pause until the returned function is called.
func writeLoad(t *testing.T, clients ...*clientv3.Client) (end func()) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	var writing sync.WaitGroup
	for i := range 16 {
		writing.Go(func() {
			for ctx.Err() == nil {
				_, _ = clients[i%len(clients)].Put(ctx, "load", "") // it may fail while leadership moves
			}
		})
	}
	return func() {
		cancel()
		writing.Wait()
	}
}

// stallRequest begins a request to a member that it never completes.
func stallRequest(t *testing.T, m *harness.Server) {
	t.Helper()
	conn := m.Dial()
	_, err := conn.NewStream(t.Context(), &grpc.StreamDesc{ClientStreams: true}, pb.KV_Range_FullMethodName)
	require.NoError(t, err)
	// A later request on the same connection is answered after the member has seen the beginning.
	_, err = pb.NewKVClient(conn).Range(testContext(t), &pb.RangeRequest{Key: []byte("k")})
	require.NoError(t, err)
}
