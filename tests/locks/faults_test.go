package locks

import (
	"context"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// cluster is a cluster of three members in which faults are injected.
type cluster struct {
	*harness.Cluster
	t *testing.T
}

func startCluster(t *testing.T, kind harness.Kind) *cluster {
	// etcd's other checks take a stack trace for each lock, and so delay requests by seconds.
	options := harness.ClusterOptions{Options: harness.Options{Env: []string{"ETCD_VERIFY=storage_wal"}}}
	return &cluster{harness.StartCluster(t, kind, 3, options), t}
}

// dial returns a client of all members.
func (c *cluster) dial() *clientv3.Client {
	client, err := clientv3.New(clientv3.Config{Endpoints: c.Endpoints(), Logger: zap.NewNop()})
	require.NoError(c.t, err)
	c.t.Cleanup(func() { client.Close() })
	return client
}

// leader returns the index of the leader, and the IDs of all members. It waits until all members
// answer.
func (c *cluster) leader(client *clientv3.Client) (leads int, ids []uint64) {
	require.Eventually(c.t, func() bool {
		leads, ids = -1, make([]uint64, len(c.Members))
		for i, m := range c.Members {
			ctx, cancel := context.WithTimeout(c.t.Context(), time.Second)
			status, err := client.Status(ctx, m.Endpoint())
			cancel()
			if err != nil {
				return false
			}
			ids[i] = status.Header.MemberId
			if status.Leader == ids[i] {
				leads = i
			}
		}
		return leads >= 0
	}, testTimeout, 50*time.Millisecond)
	return leads, ids
}

// randomDuration returns a random duration below most.
func randomDuration(most time.Duration) time.Duration { return rand.N(most) }

// fault is a fault of the cluster. It begins while the cluster has a leader, and ends when all
// members run again.
type fault struct {
	name   string
	strike func(c *cluster, leader int, ids []uint64)
}

// mildFaults returns faults that leave a quorum, and give members time to finish the requests in
// flight.
func mildFaults() []fault {
	return []fault{
		{"another member leads", func(c *cluster, leader int, ids []uint64) {
			client, err := clientv3.New(clientv3.Config{
				Endpoints: []string{c.Members[leader].Endpoint()},
				Logger:    zap.NewNop(),
			})
			require.NoError(c.t, err)
			defer client.Close()
			ctx, cancel := context.WithTimeout(c.t.Context(), 5*time.Second)
			defer cancel()
			_, _ = client.MoveLeader(ctx, ids[(leader+1)%len(ids)]) // the member may no longer be the leader
		}},
		{"the leader hangs", func(c *cluster, leader int, _ []uint64) {
			c.Pause(leader)
			c.wait(randomDuration(2 * time.Second))
			c.Resume(leader)
		}},
		{"the leader stops", func(c *cluster, leader int, _ []uint64) {
			c.Members[leader].Stop()
			c.wait(randomDuration(time.Second))
			c.Restart(leader)
		}},
	}
}

// allFaults returns the mild faults, and faults that interrupt the requests in flight or break the
// quorum.
func allFaults() []fault {
	return append(mildFaults(),
		fault{"the leader is killed", func(c *cluster, leader int, _ []uint64) {
			c.Members[leader].Kill()
			c.wait(randomDuration(time.Second))
			c.Restart(leader)
		}},
		fault{"the leader hangs while the others are started again", func(c *cluster, leader int, _ []uint64) {
			one, other := (leader+1)%3, (leader+2)%3
			c.Pause(leader)
			c.Members[one].Kill()
			c.Members[other].Kill()
			c.wait(randomDuration(4 * time.Second))
			c.StartNoWait(one)
			c.StartNoWait(other)
			c.wait(randomDuration(2 * time.Second))
			c.Resume(leader)
			c.AwaitReady(one)
			c.AwaitReady(other)
		}},
		fault{"all members are down", func(c *cluster, _ int, _ []uint64) {
			for _, m := range c.Members {
				m.Kill()
			}
			c.wait(randomDuration(8 * time.Second))
			for i := range c.Members {
				c.StartNoWait(i)
			}
			for i := range c.Members {
				c.AwaitReady(i)
			}
		}})
}

// wait waits for a duration or until the test ends.
func (c *cluster) wait(long time.Duration) {
	select {
	case <-c.t.Context().Done():
	case <-time.After(long):
	}
}

// injectFaults injects faults in random order until there were enough calls and at least two
// faults. Between two faults it leaves time for calls to succeed.
func (c *cluster) injectFaults(faults []fault, enough func() bool) {
	client := c.dial()
	if c.Members[0].Kind == harness.Etcd {
		// after a restart, the first leader denies leases that were granted in the last moment
		// before
		c.wait(time.Second)
	}
	struck := 0
	for ; struck < 2 || !enough(); struck++ {
		if struck%len(faults) == 0 {
			rand.Shuffle(len(faults), func(i, j int) { faults[i], faults[j] = faults[j], faults[i] })
		}
		leader, ids := c.leader(client)
		f := faults[struck%len(faults)]
		c.t.Logf("%s: %s", time.Now().Format("15:04:05.000"), f.name)
		f.strike(c, leader, ids)
		c.wait(time.Second + randomDuration(time.Second))
	}
	c.t.Logf("%d faults struck", struck)
}
