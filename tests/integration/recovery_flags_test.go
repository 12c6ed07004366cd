//go:build outages

package integration

import (
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// TestRecoveryAddedMemberWithWrongFlags starts a member that was added with two common mistakes,
// and then as it should. etcd keeps the identity of a wrong cluster in its directory, which has to
// be removed.
func TestRecoveryAddedMemberWithWrongFlags(t *testing.T) {
	onEach(t, func(t *testing.T, kind harness.Kind) {
		c := harness.StartCluster(t, kind, 3, harness.ClusterOptions{})
		writeKeys(t, clientOf(t, c.Endpoints()...), "k", 3)
		i, peerURL := c.PrepareMember()
		first := clientOf(t, c.Members[0].Endpoint())
		require.Eventually(t, func() bool { // the members may not count as healthy yet
			_, err := first.MemberAdd(testContext(t), []string{peerURL})
			return err == nil
		}, testDeadline, 100*time.Millisecond)

		added := c.Members[i]
		start := func(args ...string) {
			added.SetArgs(args...)
			c.StartNoWait(i)
		}

		// Its --initial-cluster has only itself. etcd founds a second cluster.
		const asNew = "--initial-cluster-state=new"
		alone := "--initial-cluster=m3=" + peerURL
		start(asNew, alone)
		if kind == harness.Etcd {
			require.NoError(t, added.Await())
			requireKeys(t, clientOf(t, added.Endpoint()), "k", 0)
		} else {
			require.Error(t, added.Await())
			require.Contains(t, added.Log(), "this member belongs to a cluster already")
			require.Contains(t, added.Log(),
				`if \"member add\" has just added it, start it with the --initial-cluster that was printed`)

			// A new token asks for another cluster.
			start(asNew, alone, "--initial-cluster-token=other")
			require.NoError(t, added.Await())
		}
		wipe(t, added)

		// Its --initial-cluster is right, but it starts as a member of a new cluster.
		start(asNew)
		if kind == harness.Etcd {
			require.Eventually(t, func() bool { return added.Log() != "" && dirExists(added.DataDir+"/member/wal") },
				testDeadline, 10*time.Millisecond)
			wipe(t, added)
		} else {
			require.Error(t, added.Await())
			require.Contains(t, added.Log(), "start it with --initial-cluster-state=existing")
		}

		start()
		require.NoError(t, added.Await())
		requireKeys(t, clientOf(t, added.Endpoint()), "k", 3)
	})
}

// wipe kills a member and removes its data.
func wipe(t *testing.T, m *harness.Server) {
	t.Helper()
	m.Kill()
	require.NoError(t, os.RemoveAll(m.DataDir))
}

func dirExists(path string) bool {
	info, err := os.Stat(path)
	return err == nil && info.IsDir()
}

// TestRecoveryWithEmptyDisk starts members without their data while the others run. With the old
// token, a member is refused. With another one, the members found a new cluster at the URLs of the
// old one.
func TestRecoveryWithEmptyDisk(t *testing.T) {
	onEach(t, func(t *testing.T, kind harness.Kind) {
		const oldToken = "--initial-cluster-token=old"
		c := harness.StartCluster(t, kind, 3,
			harness.ClusterOptions{Options: harness.Options{Args: []string{oldToken}}})
		writeKeys(t, clientOf(t, c.Endpoints()...), "k", 3)

		lost := c.Members[0]
		wipe(t, lost)
		states := []string{"new", "existing"}
		if kind == harness.Etcd {
			states = states[:1] // with the other, etcd does not ask
		}
		for _, state := range states {
			lost.SetArgs(oldToken, "--initial-cluster-state="+state)
			c.StartNoWait(0)
			require.Error(t, lost.Await())
			require.Contains(t, lost.Log(), "has already been bootstrapped")
		}

		for i, m := range c.Members {
			wipe(t, m)
			m.SetArgs("--initial-cluster-token=new")
			c.StartNoWait(i)
			// It runs beside the old members for a while.
			time.Sleep(time.Second)
		}
		for i, m := range c.Members {
			c.AwaitReady(i)
			requireKeys(t, clientOf(t, m.Endpoint()), "k", 0)
		}
	})
}
