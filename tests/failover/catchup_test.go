//go:build outages

package failover

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// TestUpgradeAfterAbsence upgrades the members one by one, and downgrades them again. Each misses
// more entries than the leader has in memory.
func TestUpgradeAfterAbsence(t *testing.T) {
	t.Parallel()
	old := harness.BuildLatestRelease(t)
	current, err := harness.DolmenPath()
	require.NoError(t, err)
	c := startCluster(t, harness.Dolmen, harness.Options{Program: old})

	for _, program := range []string{current, old} {
		for i, m := range c.Members {
			leader := (i + 2) % 3 // it has changed its program just before
			m.SetProgram(program)
			gotSnapshot := c.missWrites(i, leader, beyondMemory)
			require.False(t, gotSnapshot, "member %d with %s", i, program)
		}
	}
}

// TestEtcdAfterAbsence: an etcd member takes the entries from a leader's files too.
func TestEtcdAfterAbsence(t *testing.T) {
	t.Parallel()
	c := startCluster(t, harness.Dolmen, harness.Options{}, harness.Etcd)
	require.False(t, c.missWrites(0, 1, beyondMemory))
}

// beyondMemory is more writes than a leader keeps in memory by default.
const beyondMemory = 17_000

// missWrites restarts a member after a number of writes, and checks that all have the same data afterwards.
func (c *cluster) missWrites(member, leader, writes int) (gotSnapshot bool) {
	c.tb.Helper()
	ctx, client := c.tb.Context(), c.clients[leader]
	c.moveLeader(leader)
	countSnapshots := func() int { return strings.Count(c.Members[leader].Log(), "sending a snapshot") }
	before := countSnapshots()

	// The entries are smaller than a snapshot only if the store has other data too.
	_, err := client.Put(ctx, "large", strings.Repeat("x", 1<<20))
	require.NoError(c.tb, err)
	_, err = c.clients[member].Get(ctx, "large", clientv3.WithCountOnly())
	require.NoError(c.tb, err)
	c.Members[member].Stop()

	var writers errgroup.Group
	for w := range 100 {
		writers.Go(func() (err error) {
			for i := 0; i < writes/100 && err == nil; i++ {
				_, err = client.Put(ctx, fmt.Sprint(w, "/", i), strings.Repeat("v", 100))
			}
			return err
		})
	}
	require.NoError(c.tb, writers.Wait())
	c.StartNoWait(member)
	c.AwaitReady(member)

	want, err := client.HashKV(ctx, c.Members[leader].Endpoint(), 0)
	require.NoError(c.tb, err)
	for i, m := range c.Members {
		_, err := c.clients[i].Get(ctx, "large", clientv3.WithCountOnly())
		require.NoError(c.tb, err)
		got, err := c.clients[i].HashKV(ctx, m.Endpoint(), 0)
		require.NoError(c.tb, err)
		require.Equal(c.tb, want.Hash, got.Hash, "member %d", i)
	}
	return countSnapshots() > before
}
