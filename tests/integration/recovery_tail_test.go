//go:build outages

package integration

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// The log of a member that led may end with entries that no other member has. When others go on
// without it, new entries replace them. They must not come back, whatever the member writes and
// however it stops.

// strandEntries leaves one member of a cluster of three, the first that it returns, with a log that
// ends with 200 writes of color=red that no other member has and that were never acknowledged. No
// member runs afterwards.
func strandEntries(t *testing.T, c *harness.Cluster) (stranded, second, third int) {
	t.Helper()
	stranded = awaitLeader(t, c, 0, 1, 2)
	second, third = (stranded+1)%3, (stranded+2)%3
	at := clientOf(t, c.Members[stranded].Endpoint())
	_, err := at.Put(testContext(t), "before", "")
	require.NoError(t, err)
	c.Members[second].Kill()
	c.Members[third].Kill()
	ctx, cancel := context.WithCancel(t.Context())
	var writing sync.WaitGroup
	for range 200 {
		writing.Go(func() {
			_, err := at.Put(ctx, "color", "red")
			require.Error(t, err)
		})
	}
	// It leads for as long as an election takes, in which it writes what it is given to its log.
	require.Eventually(t, func() bool {
		status, err := at.Status(testContext(t), c.Members[stranded].Endpoint())
		return err == nil && status.Leader == 0
	}, testDeadline, 10*time.Millisecond)
	c.Members[stranded].Kill()
	cancel()
	writing.Wait()
	return stranded, second, third
}

// replaceEntries has the other members go on, and the stranded one follow them.
func replaceEntries(t *testing.T, c *harness.Cluster, stranded, second, third int) {
	t.Helper()
	c.StartNoWait(second)
	c.StartNoWait(third)
	c.AwaitReady(second)
	c.AwaitReady(third)
	_, err := clientOf(t, c.Members[second].Endpoint()).Put(testContext(t), "without", "")
	require.NoError(t, err)
	c.Restart(stranded)
	got, err := clientOf(t, c.Members[stranded].Endpoint()).Get(testContext(t), "without")
	require.NoError(t, err)
	require.Len(t, got.Kvs, 1)
}

func requireColor(t *testing.T, c *clientv3.Client, want string) {
	t.Helper()
	got, err := c.Get(testContext(t), "color")
	require.NoError(t, err)
	require.Len(t, got.Kvs, 1)
	require.Equal(t, want, string(got.Kvs[0].Value))
}

// TestRecoveryTailOfAFollower: a follower that was stopped well brings what it has acknowledged
// to a member that was away.
func TestRecoveryTailOfAFollower(t *testing.T) {
	onEach(t, func(t *testing.T, kind harness.Kind) {
		c := harness.StartCluster(t, kind, 3, harness.ClusterOptions{})
		a, b, away := strandEntries(t, c)
		replaceEntries(t, c, a, b, away)
		moveLeader(t, c, b)
		c.Members[away].Stop()
		writeKeys(t, clientOf(t, c.Members[b].Endpoint()), "k", 5)
		c.Members[a].Stop()
		c.Members[b].Kill()
		c.StartNoWait(a)
		c.StartNoWait(away)
		c.AwaitReady(a)
		c.AwaitReady(away)
		for _, i := range []int{a, away} {
			requireKeys(t, clientOf(t, c.Members[i].Endpoint()), "k", 5)
		}
	})
}

// TestRecoveryTailOfAForcedMember makes the stranded member the whole cluster.
func TestRecoveryTailOfAForcedMember(t *testing.T) {
	onEach(t, func(t *testing.T, kind harness.Kind) {
		c := harness.StartCluster(t, kind, 3, harness.ClusterOptions{})
		a, _, _ := strandEntries(t, c)
		data := c.Members[a].DataDir
		forced := harness.Start(t, kind, harness.Options{DataDir: data, Args: []string{"--force-new-cluster"}})
		_, err := clientOf(t, forced.Endpoint()).Put(testContext(t), "color", "green")
		require.NoError(t, err)
		forced.Stop()
		again := harness.Start(t, kind, harness.Options{DataDir: data})
		requireColor(t, clientOf(t, again.Endpoint()), "green")
	})
}

// TestRecoveryTailOfTheLastMember takes the other members out of the cluster. A member that is
// alone commits all of its log.
func TestRecoveryTailOfTheLastMember(t *testing.T) {
	onEach(t, func(t *testing.T, kind harness.Kind) {
		c := harness.StartCluster(t, kind, 3, harness.ClusterOptions{})
		a, b, third := strandEntries(t, c)
		replaceEntries(t, c, a, b, third)
		moveLeader(t, c, a)
		last := clientOf(t, c.Members[a].Endpoint())
		for _, i := range []int{b, third} {
			removeMember(t, last, fmt.Sprintf("m%d", i))
			c.MarkRemoved(i)
		}
		_, err := last.Put(testContext(t), "color", "green")
		require.NoError(t, err)
		c.Members[a].Stop()
		c.Restart(a)
		requireColor(t, clientOf(t, c.Members[a].Endpoint()), "green")
	})
}

// removeMember takes a member out of the cluster, as soon as the cluster is well enough to allow
// it.
func removeMember(t *testing.T, c *clientv3.Client, name string) {
	t.Helper()
	members, err := c.MemberList(testContext(t))
	require.NoError(t, err)
	for _, m := range members.Members {
		if m.Name == name {
			require.Eventually(t, func() bool {
				_, err = c.MemberRemove(testContext(t), m.ID)
				return err == nil
			}, testDeadline, 100*time.Millisecond, "%v", err)
		}
	}
}

// moveLeader makes a member lead a cluster whose members all run.
func moveLeader(t *testing.T, c *harness.Cluster, to int) {
	t.Helper()
	endpoint := c.Members[to].Endpoint()
	require.Eventually(t, func() bool {
		status, err := clientOf(t, endpoint).Status(testContext(t), endpoint)
		if err != nil || status.Leader == status.Header.MemberId {
			return err == nil
		}
		leader := c.Members[awaitLeader(t, c, 0, 1, 2)]
		_, err = clientOf(t, leader.Endpoint()).MoveLeader(testContext(t), status.Header.MemberId)
		return err == nil
	}, testDeadline, 100*time.Millisecond)
}
