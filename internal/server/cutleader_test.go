package server

import (
	"context"
	"net"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// cable has the connections between two members.
type cable struct {
	mu    sync.Mutex
	isCut bool
	conns []net.Conn
}

func (c *cable) dial(ctx context.Context, d *net.Dialer, network, address string) (net.Conn, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.isCut {
		return nil, syscall.EPERM
	}
	conn, err := d.DialContext(ctx, network, address)
	if err == nil {
		c.conns = append(c.conns, conn)
	}
	return conn, err
}

func (c *cable) setCut(isCut bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, conn := range c.conns {
		_ = conn.Close() // it may be closed already
	}
	c.isCut, c.conns = isCut, nil
}

// TestFollowerCutFromTheLeader: it serves reads and renewals through the third member, although no
// write shows that it lags. It stops forwarding when it hears the leader again.
func TestFollowerCutFromTheLeader(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	const leader, cut, third = 0, 1, 2
	f := newSizedFleet(t, 3, func(c *config.Config) { c.ElectionTimeout = time.Second })

	var between cable
	for i, other := range map[int]int{leader: cut, cut: leader} {
		env, target := withResolver(net.DefaultResolver), f.cfgs[other].ListenPeerURLs[0].Host
		env.network = func(ctx context.Context, d *net.Dialer, network, address string) (net.Conn, error) {
			if address == target {
				return between.dial(ctx, d, network, address)
			}
			return d.DialContext(ctx, network, address)
		}
		f.crash(i)
		m, err := openWith(t.Context(), f.cfgs[i], zap.NewNop(), env)
		require.NoError(t, err)
		f.members[i] = m
		f.awaitReady(i)
	}
	require.Eventually(t, func() bool {
		f.members[third].cons.TransferLeader(f.members[leader].id.Member)
		return f.members[leader].requests.role.IsLeader()
	}, fleetPatience, 100*time.Millisecond)
	f.put(leader, "k", "v")
	f.require("k", "v")
	grant(t, f.members[leader], 7, 600)

	between.setCut(true)
	forwarder := f.members[cut].serving.forwarder
	require.Eventually(t, forwarder.IsForwarding, fleetPatience, 10*time.Millisecond)
	got, err := f.clients[cut].Range(t.Context(), &pb.RangeRequest{Key: []byte("k")}, grpc.WaitForReady(true))
	require.NoError(t, err)
	require.Len(t, got.GetKvs(), 1)

	// clientv3 requires a leader for its renewals. It closes the channel if the first one takes
	// longer than DialTimeout.
	role := f.members[cut].requests.role
	require.Eventually(t, func() bool { return !role.KnowsLeader() }, fleetPatience, 10*time.Millisecond)
	client, err := clientv3.New(clientv3.Config{
		Endpoints: f.members[cut].ClientURLs(), DialTimeout: fleetPatience / 3, Logger: zap.NewNop(),
	})
	require.NoError(t, err)
	defer func() { _ = client.Close() }()
	renewals, err := client.KeepAlive(t.Context(), 7)
	require.NoError(t, err)
	renewed := <-renewals
	require.NotNil(t, renewed, "the client has given up its lease")
	require.EqualValues(t, 600, renewed.TTL)

	require.NotContains(t, forwarder.RoundTrips(), f.members[leader].id.Member)
	require.Contains(t, forwarder.RoundTrips(), f.members[third].id.Member)

	between.setCut(false)
	require.Eventually(t, func() bool { return !forwarder.IsForwarding() }, fleetPatience, 10*time.Millisecond)
}
