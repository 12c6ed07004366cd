//go:build outages

package failover

import (
	"context"
	"os"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/tests/harness"
)

// TestReplicaAndUpgrade: a read replica joins voters of both versions, and stays while they are
// upgraded and go back.
func TestReplicaAndUpgrade(t *testing.T) {
	t.Parallel()
	old := harness.BuildLatestRelease(t)
	current, err := harness.DolmenPath()
	require.NoError(t, err)
	c := startCluster(t, harness.Dolmen, harness.Options{Program: old, Args: []string{"--max-learners=2"}})
	install := func(program string, voters ...int) {
		for _, i := range voters {
			c.Members[i].Stop()
			c.Members[i].SetProgram(program)
			c.Restart(i)
			c.awaitLeader()
		}
	}

	install(current, 0)
	i := c.PrepareReplica()
	c.Members[i].SetProgram(current)
	c.Restart(i)
	id := c.requireReplica(i)

	install(current, 1, 2)
	install(old, 0, 1, 2, i)
	require.Equal(t, id, c.requireReplica(i))
	for _, client := range c.clients {
		got, err := client.Get(t.Context(), "writer")
		require.NoError(t, err)
		require.Len(t, got.Kvs, 1, "the write of replica %x", id)
	}
}

// TestReplaceAfterBesideReplicas: a live and a dead read replica neither hold up the replacement of
// a lost voter nor take its place.
func TestReplaceAfterBesideReplicas(t *testing.T) {
	t.Parallel()
	const replaceAfter, lost = time.Minute, 2
	args := []string{"--max-learners=3", "--replace-after=" + replaceAfter.String()}
	c := startCluster(t, harness.Dolmen, harness.Options{Args: args})
	live, _, replicaIDs := c.addLiveAndDeadReplica()
	before := memberIDs(c.listMembers(t))

	c.Members[lost].Discard()
	c.Members[lost].SetArgs(append(args, "--initial-cluster=", "--join="+c.Members[0].PeerURL())...)
	c.StartNoWait(lost)

	require.EventuallyWithT(t, func(t *assert.CollectT) {
		members := c.listMembers(t)
		learners := slices.DeleteFunc(slices.Clone(members), func(m *pb.Member) bool { return !m.GetIsLearner() })
		require.ElementsMatch(t, replicaIDs, memberIDs(learners))
		require.Len(t, members, len(before))
		require.NotElementsMatch(t, before, memberIDs(members))
	}, replaceAfter+2*patience, time.Second)

	c.awaitLeader()
	c.Members[1].Kill()
	c.awaitWrite(1) // it needs the vote of the new member
	c.requireReplica(live)
}

// TestForceBesideReplicas: a live and a dead read replica do not hold up --force-new-cluster. Both
// are removed, and join again with empty directories.
func TestForceBesideReplicas(t *testing.T) {
	t.Parallel()
	const limit = "--max-learners=3"
	c := startCluster(t, harness.Dolmen, harness.Options{Args: []string{limit}})
	live, dead, _ := c.addLiveAndDeadReplica()
	c.awaitLeader()

	for _, voter := range c.Members[:3] {
		voter.Kill()
	}
	c.Members[0].SetArgs(limit, "--force-new-cluster")
	c.Restart(0)
	members := c.listMembers(t)
	require.Len(t, members, 1)
	require.Equal(t, "m0", members[0].GetName())

	c.StartNoWait(dead)
	for _, i := range []int{live, dead} {
		require.Eventually(t, c.Members[i].Process().HasEnded, patience, heartbeat, "%s must stop", c.Members[i])
		c.Members[i].Kill()
		require.NoError(t, os.RemoveAll(c.Members[i].DataDir))
		c.Restart(i)
		c.requireReplica(i)
	}
}

// addLiveAndDeadReplica adds two read replicas, and kills the second.
func (c *cluster) addLiveAndDeadReplica() (live, dead int, ids []uint64) {
	live, dead = c.PrepareReplica(), c.PrepareReplica()
	for _, i := range []int{live, dead} {
		c.Restart(i)
		ids = append(ids, c.requireReplica(i))
	}
	c.Members[dead].Kill()
	return live, dead, ids
}

// requireReplica checks that a member is a read replica that takes a write, and returns its ID.
func (c *cluster) requireReplica(i int) (id uint64) {
	c.tb.Helper()
	ctx, cancel := context.WithTimeout(c.tb.Context(), patience)
	defer cancel()
	endpoint := c.Members[i].Endpoint()
	client := connect(c.tb, []string{endpoint})

	_, err := client.Put(ctx, "writer", endpoint)
	require.NoError(c.tb, err)
	status, err := client.Status(ctx, endpoint)
	require.NoError(c.tb, err)
	require.Equal(c.tb, membership.Replica, membership.RoleOf(status.Header.MemberId, status.IsLearner))
	return status.Header.MemberId
}

// listMembers asks the first voter for the members.
func (c *cluster) listMembers(t require.TestingT) []*pb.Member {
	ctx, cancel := context.WithTimeout(c.tb.Context(), patience)
	defer cancel()
	list, err := c.clients[0].MemberList(ctx)
	require.NoError(t, err)
	return list.Members
}

func memberIDs(members []*pb.Member) (ids []uint64) {
	for _, m := range members {
		ids = append(ids, m.GetID())
	}
	return ids
}
