package recovery

import (
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// addMember adds a member to the cluster, which its last members may not have confirmed as healthy
// yet, and prepares it.
func addMember(t *testing.T, c *harness.Cluster) (i int, peerURL string) {
	t.Helper()
	i, peerURL = c.PrepareMember()
	cli := connect(t, c.Members[0].Endpoint())
	require.Eventually(t, func() bool {
		_, err := cli.MemberAdd(testContext(t), []string{peerURL})
		return err == nil
	}, testTimeout, 100*time.Millisecond)
	return i, peerURL
}

// TestAddedMemberNamesItselfAlone starts a member that was added with an --initial-cluster that has
// only itself. It must not found a second cluster, which an etcd does.
func TestAddedMemberNamesItselfAlone(t *testing.T) {
	onEach(t, func(t *testing.T, kind harness.Kind) {
		c := harness.StartCluster(t, kind, 3, harness.ClusterOptions{})
		writeKeys(t, connect(t, c.Endpoints()...), "k", 3)
		i, peerURL := addMember(t, c)
		added := c.Members[i]
		added.SetArgs("--initial-cluster-state=new", "--initial-cluster=m3="+peerURL)
		c.StartNoWait(i)
		if kind == harness.Etcd {
			require.NoError(t, added.Await())
			requireKeys(t, connect(t, added.Endpoint()), "k", 0)
			return
		}
		require.Error(t, added.Await())
		require.Contains(t, added.Log(), "this member belongs to a cluster already")
		require.Contains(t, added.Log(),
			`if \"member add\" has just added it, start it with the --initial-cluster that was printed`)

		// A new token asks for another cluster.
		added.SetArgs("--initial-cluster-state=new", "--initial-cluster=m3="+peerURL, "--initial-cluster-token=other")
		c.StartNoWait(i)
		require.NoError(t, added.Await())
	})
}

// TestAddedMemberStartsAsNew starts a member that was added as one of a new cluster, and then as it
// should. An etcd keeps the identity of the new cluster in its directory, which has to be removed
// first.
func TestAddedMemberStartsAsNew(t *testing.T) {
	onEach(t, func(t *testing.T, kind harness.Kind) {
		c := harness.StartCluster(t, kind, 3, harness.ClusterOptions{})
		writeKeys(t, connect(t, c.Endpoints()...), "k", 3)
		i, _ := addMember(t, c)
		added := c.Members[i]
		added.SetArgs("--initial-cluster-state=new")
		c.StartNoWait(i)
		if kind == harness.Etcd {
			require.Eventually(t, func() bool { return len(added.Log()) > 0 && dirExists(added.DataDir+"/member/wal") },
				testTimeout, 10*time.Millisecond)
			added.Kill()
			require.NoError(t, os.RemoveAll(added.DataDir))
		} else {
			require.Error(t, added.Await())
			require.Contains(t, added.Log(), "start it with --initial-cluster-state=existing")
		}
		added.SetArgs()
		c.StartNoWait(i)
		require.NoError(t, added.Await())
		requireKeys(t, connect(t, added.Endpoint()), "k", 3)
	})
}

func dirExists(path string) bool {
	info, err := os.Stat(path)
	return err == nil && info.IsDir()
}

// TestNewClusterInPlace founds a new cluster at the URLs of an old one. Its members are stopped one
// after the other, and started without data and with another token, while the others still run.
func TestNewClusterInPlace(t *testing.T) {
	onEach(t, func(t *testing.T, kind harness.Kind) {
		c := harness.StartCluster(t, kind, 3,
			harness.ClusterOptions{Options: harness.Options{Args: []string{"--initial-cluster-token=old"}}})
		writeKeys(t, connect(t, c.Endpoints()...), "k", 3)
		for i, m := range c.Members {
			m.Kill()
			require.NoError(t, os.RemoveAll(m.DataDir))
			m.SetArgs("--initial-cluster-token=new")
			c.StartNoWait(i)
			// It runs beside the old members for a while.
			time.Sleep(time.Second)
		}
		for i, m := range c.Members {
			c.AwaitReady(i)
			requireKeys(t, connect(t, m.Endpoint()), "k", 0)
		}
	})
}

// TestLostDataWithOldFlags starts a member that has lost its data while the others run. It is
// refused, as in etcd.
func TestLostDataWithOldFlags(t *testing.T) {
	onEach(t, func(t *testing.T, kind harness.Kind) {
		c := harness.StartCluster(t, kind, 3, harness.ClusterOptions{})
		lost := c.Members[2]
		lost.Kill()
		require.NoError(t, os.RemoveAll(lost.DataDir))
		for _, state := range []string{"new", "existing"} {
			lost.SetArgs("--initial-cluster-state=" + state)
			c.StartNoWait(2)
			if kind == harness.Etcd && state == "existing" {
				lost.Kill() // etcd does not ask then
				continue
			}
			require.Error(t, lost.Await())
			require.Contains(t, lost.Log(), "has already been bootstrapped")
		}
	})
}
