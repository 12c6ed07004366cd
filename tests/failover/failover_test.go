package failover

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// busyInterval keeps several puts in flight at each member.
const busyInterval = 2 * time.Millisecond

// requireOnce checks the promises that hold with any programs in the cluster.
func (o outcome) requireOnce(t *testing.T, step string) {
	t.Helper()
	t.Logf("%s: pause %v; at surviving members %d puts failed, %d of them landed late; %d failed at the leader; "+
		"%d applied twice", step, o.pause.Round(time.Millisecond), len(o.failed), o.late, o.failedAtLeader, o.twice)
	require.Zero(t, o.twice, "%s: puts that were applied twice", step)
	require.Zero(t, o.lost, "%s: acknowledged puts that are missing", step)
}

func TestNoWriteFailsAtSurvivors(t *testing.T) {
	t.Parallel()
	c := startCluster(t, harness.Dolmen, harness.Options{})
	for _, f := range []fault{kill, freeze, kill} {
		o := c.loseLeader(f, busyInterval, nil)
		o.requireOnce(t, f.name)
		require.Empty(t, o.failed, f.name)
	}
}

// TestNoElectionTimeout has members whose election timeout does not end during the test.
func TestNoElectionTimeout(t *testing.T) {
	t.Parallel()
	c := startCluster(t, harness.Dolmen, harness.Options{
		Args: []string{"--heartbeat-interval=100", "--election-timeout=50000"}, Timeout: 40 * time.Second,
	})
	require.Empty(t, c.loseLeader(kill, busyInterval, nil).failed)

	for _, m := range c.Members {
		m.Kill()
	}
	c.StartNoWait(2)
	c.Restart(1)
	c.AwaitReady(2)
}

// TestRemovalDoesNotOutlastTheLeader: the removal of a follower is proposed while the leader counts
// as alive. Without that leader it would cost the quorum.
func TestRemovalDoesNotOutlastTheLeader(t *testing.T) {
	t.Parallel()
	c := startCluster(t, harness.Dolmen, harness.Options{
		Args: []string{"--strict-reconfig-check=false", "--election-timeout=3000"},
	})
	leader := c.awaitLeader()
	asked, removed := (leader+1)%len(c.clients), (leader+2)%len(c.clients)
	status, err := c.clients[removed].Status(t.Context(), c.Members[removed].Endpoint())
	require.NoError(t, err)

	c.Pause(leader)
	_, err = c.clients[asked].MemberRemove(t.Context(), status.Header.MemberId)
	require.ErrorIs(t, err, rpctypes.ErrTimeoutDueToLeaderFail)
	c.Members[leader].Kill()
	c.awaitWrite(leader)
}

// TestAbandonedWriteDoesNotLandLater: the client of a follower gives up a put while the leader is
// frozen, and puts a newer value. Neither the follower nor the thawed leader brings the old one
// back.
func TestAbandonedWriteDoesNotLandLater(t *testing.T) {
	t.Parallel()
	c := startCluster(t, harness.Dolmen, harness.Options{})
	for name, giveUp := range map[string]func(context.Context) (context.Context, context.CancelFunc){
		"deadline": func(ctx context.Context) (context.Context, context.CancelFunc) {
			return context.WithTimeout(ctx, 2*heartbeat)
		},
		"cancellation": func(ctx context.Context) (context.Context, context.CancelFunc) {
			ctx, cancel := context.WithCancel(ctx)
			time.AfterFunc(2*heartbeat, cancel)
			return ctx, cancel
		},
	} {
		leader := c.awaitLeader()
		client := c.clients[(leader+1)%len(c.clients)]
		c.Pause(leader)
		ctx, cancel := giveUp(t.Context())
		_, err := client.Put(ctx, name, "old")
		cancel()
		require.Error(t, err)
		_, err = client.Put(t.Context(), name, "new")
		require.NoError(t, err)

		c.Resume(leader)
		c.awaitLeader()
		stored, err := client.Get(t.Context(), name)
		require.NoError(t, err)
		require.Equal(t, "new", string(stored.Kvs[0].Value), name)
	}
}

// TestLastVoterRemembersRemoval: a single member moves to a new machine in this way.
func TestLastVoterRemembersRemoval(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, harness.Dolmen, 2, harness.ClusterOptions{
		Options:   harness.Options{Args: []string{"--strict-reconfig-check=false"}},
		Heartbeat: heartbeat, Election: electionTimeout,
	})
	client := connect(t, c.Endpoints()[:1])
	status, err := client.Status(t.Context(), c.Members[1].Endpoint())
	require.NoError(t, err)
	_, err = client.MemberRemove(t.Context(), status.Header.MemberId)
	require.NoError(t, err)

	c.Members[0].Kill()
	c.Members[1].Kill()
	c.Restart(0)
}

// TestUpgradeAndBack is the rolling upgrade of continuous integration. Each member changes its
// program as a leader that is killed under load.
func TestUpgradeAndBack(t *testing.T) {
	t.Parallel()
	old := harness.BuildLatestRelease(t)
	c := startCluster(t, harness.Dolmen, harness.Options{Program: old})
	for _, program := range []string{"", old} {
		for i, m := range c.Members {
			c.moveLeader(i)
			m.SetProgram(program)
			c.loseLeader(restart, busyInterval, nil).requireOnce(t, m.String())
		}
	}
}

// restart kills the leader, and starts it again at once.
var restart = fault{begin: func(c *cluster, leader int) {
	c.Members[leader].Kill()
	c.StartNoWait(leader)
}, end: (*cluster).AwaitReady}
