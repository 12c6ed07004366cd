package failover

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// runDolmen runs a command, and returns all its output.
func runDolmen(t *testing.T, args ...string) (string, error) {
	program, err := harness.DolmenPath()
	require.NoError(t, err)
	out, err := exec.CommandContext(t.Context(), program, args...).CombinedOutput()
	return string(out), err
}

// saveValue returns a snapshot file at revision 2 with one value.
func saveValue(t *testing.T, value string) string {
	s, file := harness.Start(t, harness.Dolmen, harness.Options{}), filepath.Join(t.TempDir(), "saved.db")
	defer s.Kill()
	_, err := connect(t, []string{s.Endpoint()}).Put(t.Context(), "k", value)
	require.NoError(t, err)
	out, err := runDolmen(t, "ctl", "--endpoints="+s.Endpoint(), "snapshot", "save", file)
	require.NoError(t, err, out)
	return file
}

// startDiverged starts a cluster whose last member has one changed value, and has not noticed it.
func startDiverged(t *testing.T, args ...string) *cluster {
	c := startCluster(t, harness.Dolmen, harness.Options{})
	var initial []string
	for i, m := range c.Members {
		m.Kill()
		require.NoError(t, os.RemoveAll(m.DataDir))
		initial = append(initial, fmt.Sprintf("m%d=%s", i, m.PeerURL()))
	}

	sound := saveValue(t, "sound")
	for i, file := range []string{sound, sound, saveValue(t, "wrong")} {
		m := c.Members[i]
		out, err := runDolmen(t, "snapshot", "restore", file, "--data-dir="+m.DataDir, fmt.Sprint("--name=m", i),
			"--initial-cluster="+strings.Join(initial, ","), "--initial-advertise-peer-urls="+m.PeerURL(),
			"--keep-revisions")
		require.NoError(t, err, out)
		m.SetArgs(append([]string{"--feature-gates=InitialCorruptCheck=false"}, args...)...)
		c.StartNoWait(i)
		m.SetArgs(args...)
	}
	c.awaitLeader()
	return c
}

func TestWrongMemberLeaves(t *testing.T) {
	t.Parallel()
	c := startDiverged(t, "--compact-hash-check-time=2s")
	wrong := c.Members[2]

	// A sound member restarts beside it.
	c.Members[0].Stop()
	c.Restart(0)
	c.awaitLeader()

	// After a compaction it leaves, and the others go on.
	_, err := c.clients[0].Compact(t.Context(), 2)
	require.NoError(t, err)
	require.NoError(t, wrong.AwaitLog("found data inconsistency with peers"))
	require.Error(t, wrong.Wait())
	c.awaitWrite(2)
	out, _ := runDolmen(t, "status", "--endpoints="+c.Members[0].Endpoint())
	require.Contains(t, out, "has stopped, because its data differs")
	require.Contains(t, out, "dolmen cluster replace m2")

	// Its directory is refused until the operator overrules that.
	record := filepath.Join(wrong.DataDir, "member", "OUTVOTED")
	c.StartNoWait(2)
	require.Error(t, wrong.Await())
	require.Contains(t, wrong.Log(), record)

	restore := []string{"snapshot", "restore", wrong.DataDir, "--skip-hash-check", "--data-dir=" + t.TempDir()}
	out, err = runDolmen(t, restore...)
	require.Error(t, err)
	require.Contains(t, out, record)
	require.NoError(t, os.Remove(record))
	out, err = runDolmen(t, restore...)
	require.NoError(t, err, out)
}
