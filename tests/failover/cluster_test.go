package failover

import (
	"context"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"

	"github.com/dolmen-io/dolmen/tests/harness"
)

const (
	heartbeat, electionTimeout = 100 * time.Millisecond, time.Second

	// patience is the time for anything that has to succeed on a busy machine.
	patience = time.Minute
)

// cluster is three members, each with a client of its own.
type cluster struct {
	*harness.Cluster
	tb      testing.TB
	clients []*clientv3.Client
}

// startCluster starts a cluster of a kind. first has the kinds of the first members, if they
// differ.
func startCluster(tb testing.TB, kind harness.Kind, opts harness.Options, first ...harness.Kind) *cluster {
	opts.Env = append(opts.Env, "ETCD_VERIFY=") // its checks would slow down etcd's start
	c := &cluster{tb: tb, Cluster: harness.StartCluster(tb, kind, 3, harness.ClusterOptions{
		Options: opts, Kinds: first, Heartbeat: heartbeat, Election: electionTimeout,
	})}

	// These clients notice at once that a member is back.
	const pause = 5 * time.Millisecond
	reconnect := grpc.WithConnectParams(grpc.ConnectParams{
		Backoff: backoff.Config{BaseDelay: pause, Multiplier: 1, MaxDelay: pause}, MinConnectTimeout: patience,
	})
	for _, endpoint := range c.Endpoints() {
		c.clients = append(c.clients, connect(tb, []string{endpoint}, reconnect))
	}
	return c
}

func connect(tb testing.TB, endpoints []string, opts ...grpc.DialOption) *clientv3.Client {
	client, err := clientv3.New(clientv3.Config{Endpoints: endpoints, DialOptions: opts, Logger: zap.NewNop()})
	require.NoError(tb, err)
	tb.Cleanup(func() { client.Close() })
	return client
}

// awaitLeader waits until each member has applied a write of its own and all name the same leader.
// It returns the number of that leader.
func (c *cluster) awaitLeader() (leader int) {
	c.tb.Helper()
	require.Eventually(c.tb, func() bool {
		var ids, leaders []uint64
		for i, client := range c.clients {
			ctx, cancel := context.WithTimeout(c.tb.Context(), 2*electionTimeout)
			_, putErr := client.Put(ctx, "ready", "")
			status, err := client.Status(ctx, c.Members[i].Endpoint())
			cancel()
			if putErr != nil || err != nil {
				return false
			}
			ids, leaders = append(ids, status.Header.MemberId), append(leaders, status.Leader)
		}
		leader = slices.Index(ids, leaders[0])
		return leader >= 0 && slices.Min(leaders) == slices.Max(leaders)
	}, patience, 10*time.Millisecond)
	return leader
}

// awaitWrite waits until a member other than the given one has acknowledged a write.
func (c *cluster) awaitWrite(except int) {
	c.tb.Helper()
	require.Eventually(c.tb, func() bool {
		ctx, cancel := context.WithTimeout(c.tb.Context(), heartbeat)
		defer cancel()
		_, err := c.clients[(except+1)%len(c.clients)].Put(ctx, "ready", "")
		return err == nil
	}, patience, 10*time.Millisecond)
}

// fault is a way to lose the leader. end brings the member back.
type fault struct {
	name       string
	begin, end func(c *cluster, member int)
}

var (
	kill   = fault{"kill -9", func(c *cluster, i int) { c.Members[i].Kill() }, (*cluster).Restart}
	freeze = fault{"frozen leader", (*cluster).Pause, (*cluster).Resume}
)

func (c *cluster) moveLeader(to int) {
	c.tb.Helper()
	status, err := c.clients[to].Status(c.tb.Context(), c.Members[to].Endpoint())
	require.NoError(c.tb, err)
	_, err = c.clients[c.awaitLeader()].MoveLeader(c.tb.Context(), status.Header.MemberId)
	require.NoError(c.tb, err)
}
