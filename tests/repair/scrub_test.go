package repair

import (
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// startWithColdData starts three members with tables that no client and no compaction reads.
func startWithColdData(t *testing.T) (*harness.Cluster, *ledger) {
	t.Helper()
	o := harness.ClusterOptions{Heartbeat: 100 * time.Millisecond, Election: 2 * time.Second}
	o.Engine, o.Timeout, o.Args = "pebble", patience, []string{"--feature-gates=InitialCorruptCheck=false"}
	c := harness.StartCluster(t, harness.Dolmen, 3, o)

	l := &ledger{}
	client := connect(t, harness.ClientFiles{}, c.Members...)
	l.fill(t, client, 500)
	for _, m := range c.Members {
		_, err := client.Defragment(t.Context(), m.URL())
		require.NoError(t, err)
		require.NoError(t, m.AwaitLog("finished defragmenting directory"))
	}
	return c, l
}

// awaitStatus waits until `dolmen status` prints a text, and check accepts its error.
func awaitStatus(t *testing.T, m *harness.Server, check require.ErrorAssertionFunc, text string) {
	t.Helper()
	require.EventuallyWithT(t, func(c *assert.CollectT) {
		out, err := runCommand(t, "status", "--endpoints="+m.URL())
		require.Contains(c, strings.Join(strings.Fields(out), " "), text)
		check(c, err, out)
	}, patience, 500*time.Millisecond)
}

// TestScrub: a member finds cold damage, and opens again in the same process. By then, its program
// has been replaced, and its configuration file has had a change and then a typo.
func TestScrub(t *testing.T) {
	t.Parallel()
	c, l := startWithColdData(t)
	victim, dir := c.Members[0], t.TempDir()
	victim.Stop()
	victim.MayEnd = true

	program, file := filepath.Join(dir, "dolmen"), filepath.Join(dir, "dolmen.yaml")
	built, err := harness.DolmenPath()
	require.NoError(t, err)
	require.NoError(t, os.Symlink(built, program))
	configure := func(more string) {
		text := fmt.Sprintf("name: %s\ndata-dir: %s\nlisten-client-urls: %[3]s\nadvertise-client-urls: %[3]s\n"+
			"listen-peer-urls: %[4]s\ninitial-advertise-peer-urls: %[4]s\nelection-timeout: 2000\n"+
			"feature-gates: InitialCorruptCheck=false\n%s\n", victim.Name, victim.DataDir, victim.URL(), victim.PeerURL(), more)
		require.NoError(t, os.WriteFile(file, []byte(text), 0o600))
	}
	configure("")
	victim.Launch(exec.Command(program, "--config-file="+file))
	require.NoError(t, victim.Await())

	configure("max-txn-ops: 3")
	require.NoError(t, victim.AwaitLog("reloaded the configuration file"))
	configure("max-txn-ops: many")
	require.NoError(t, os.Remove(program))
	require.NoError(t, flipBit(findFiles(t, victim.DataDir).largestTable, rand.New(rand.NewPCG(1, 1))))

	// The clients of the other members notice nothing.
	stopLoad := l.load(t, connect(t, harness.ClientFiles{}, c.Members[1:]...), 10)
	require.NoError(t, victim.AwaitLog(repairedLine))
	awaitStatus(t, victim, require.Error, "Check the disk and the memory") // it also reports the typo
	stopLoad()
	require.Zero(t, l.failures.Load())

	client := connect(t, harness.ClientFiles{}, victim)
	require.EventuallyWithT(t, func(c *assert.CollectT) {
		require.NoError(c, checkData(t.Context(), client, l.list()))
	}, patience, 100*time.Millisecond)
	get := clientv3.OpGet("k")
	_, err = client.Txn(t.Context()).Then(get, get, get, get).Commit()
	require.ErrorIs(t, err, rpctypes.ErrTooManyOps, "it has kept the reloaded setting")
	require.Equal(t, 1, strings.Count(victim.Log(), "Running: "), "it is the same process")
	require.NoError(t, victim.AwaitLog("cannot reload the configuration file"))
}

// TestBesideTheLastRelease: no member gives files during an upgrade, so status advises a
// replacement. The last release opens the directory once it is repaired.
func TestBesideTheLastRelease(t *testing.T) {
	if testing.Short() {
		t.Skip("builds the last release")
	}
	t.Parallel()
	released := harness.BuildLatestRelease(t)
	c, l := startWithColdData(t)
	restartWith := func(i int, program string) {
		c.Members[i].Stop()
		c.Members[i].SetProgram(program)
		c.Restart(i)
	}
	victim := c.Members[0]
	restartWith(1, released)
	restartWith(2, released)
	restartWith(0, "")

	require.NoError(t, flipBit(findFiles(t, victim.DataDir).largestTable, rand.New(rand.NewPCG(1, 1))))
	awaitStatus(t, victim, require.Error, "dolmen cluster replace m0")
	awaitStatus(t, victim, require.Error, "Failure tolerance: 0")

	restartWith(1, "")
	require.NoError(t, victim.AwaitLog(repairedLine))
	awaitStatus(t, victim, require.NoError, "Check the disk and the memory")

	restartWith(0, released)
	require.NoError(t, checkData(t.Context(), connect(t, harness.ClientFiles{}, victim), l.list()))
}
