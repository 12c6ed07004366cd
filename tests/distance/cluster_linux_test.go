package distance

import (
	"context"
	"fmt"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"

	"github.com/dolmen-io/dolmen/tests/harness"
	"github.com/dolmen-io/dolmen/tests/harness/site"
)

// Hosts 0 to 2 have a member each.
const (
	leader, follower, third = 0, 1, 2
	members                 = 3
	distantHost             = 3 // has only clients
)

const patience = time.Minute

// cluster has three members and a further host, with a link between each two hosts.
type cluster struct {
	tb           testing.TB
	program, dir string
	hosts        []site.Network
	links        map[[2]int]*site.Link // by their hosts, the lower one first
	members      []*harness.Member
	local        []*clientv3.Client // of each member, on its host
}

func address(host int) string { return fmt.Sprint("192.0.2.", host+1) }

func clientURL(host int) string { return "http://" + address(host) + ":2379" }

func peerURL(host int) string { return "http://" + address(host) + ":2380" }

// startCluster returns a cluster in which the first member leads.
func startCluster(tb testing.TB, program string, roundTrip time.Duration) *cluster {
	c := &cluster{tb: tb, program: program, dir: tb.TempDir(), links: map[[2]int]*site.Link{}}
	for host := range distantHost + 1 {
		network, remove, err := site.NewNetwork()
		require.NoError(tb, err)
		tb.Cleanup(remove)
		c.hosts = append(c.hosts, network)
		network.Run(tb, "ip address add %s dev lo", address(host))
		for other := range host {
			c.connect(other, host, roundTrip)
		}
	}

	for i := range members {
		c.members = append(c.members, harness.NewMember(tb, fmt.Sprint("m", i)))
		c.launch(i)
	}
	for i, m := range c.members {
		require.NoError(tb, m.Await())
		c.local = append(c.local, c.newClient(i, i))
	}
	c.moveLeader(leader)
	return c
}

func (c *cluster) connect(a, b int, roundTrip time.Duration) {
	device := fmt.Sprintf("wan%d%d", a, b)
	c.links[[2]int{a, b}] = site.NewLink(c.tb, device, c.hosts[a], c.hosts[b], roundTrip)
	for from, to := range map[int]int{a: b, b: a} {
		// CUBIC is the default of most distributions, but not of every kernel.
		c.hosts[from].Run(c.tb, `ip link set dev %[1]s txqueuelen 10000 up
			ip route add %[2]s dev %[1]s src %[3]s congctl cubic`, device, address(to), address(from))
	}
}

// launch starts a member, and does not wait for it.
func (c *cluster) launch(i int) {
	var all []string
	for host := range members {
		all = append(all, fmt.Sprintf("m%d=%s", host, peerURL(host)))
	}
	name := c.members[i].Name
	words := append([]string{
		c.program, "--name=" + name, "--data-dir=" + c.dir + "/" + name, "--initial-cluster=" + strings.Join(all, ","),
	}, harness.URLFlags(clientURL(i), peerURL(i))...)

	// The test's context ends before the cleanup, which expects the member to run.
	cmd := c.hosts[i].Command(context.WithoutCancel(c.tb.Context()), words...)
	c.members[i].Launch(cmd)
}

// newClient returns a client on a host that talks to one member.
func (c *cluster) newClient(host, member int) *clientv3.Client {
	client, err := clientv3.New(clientv3.Config{
		Endpoints: []string{clientURL(member)}, Logger: zap.NewNop(),
		DialOptions: []grpc.DialOption{grpc.WithContextDialer(func(ctx context.Context, to string) (net.Conn, error) {
			return c.hosts[host].Dial(ctx, "tcp", to)
		})},
	})
	require.NoError(c.tb, err)
	c.tb.Cleanup(func() { _ = client.Close() })
	return client
}

// awaitLeader returns the member that leads, and the IDs of all.
func (c *cluster) awaitLeader() (found int, ids [members]uint64) {
	require.EventuallyWithT(c.tb, func(t *assert.CollectT) {
		found = -1
		for i, client := range c.local {
			status, err := client.Status(c.tb.Context(), clientURL(i))
			require.NoError(t, err)
			if ids[i] = status.Header.MemberId; status.Leader == ids[i] {
				found = i
			}
		}
		require.NotEqual(t, -1, found)
	}, patience, 100*time.Millisecond)
	return found, ids
}

func (c *cluster) moveLeader(to int) {
	if from, ids := c.awaitLeader(); from != to {
		_, err := c.local[from].MoveLeader(c.tb.Context(), ids[to])
		require.NoError(c.tb, err)
	}
}

// restart stops a member, and returns when it serves again.
func (c *cluster) restart(i int) {
	c.members[i].Stop()
	c.launch(i)
	require.NoError(c.tb, c.members[i].Await())
	c.local[i] = c.newClient(i, i) // the old one would back off
}
