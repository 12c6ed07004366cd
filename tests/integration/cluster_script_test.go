package integration

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/tests/harness"
)

// TestClusterScript starts and stops what "make cluster" does, twice on the same data.
func TestClusterScript(t *testing.T) {
	t.Parallel()
	program, err := harness.DolmenPath()
	require.NoError(t, err)
	dir := filepath.Join(t.TempDir(), "cluster")
	members := ""
	port := func() string { return strings.TrimPrefix(servertest.Address(t), "127.0.0.1:") }
	for _, name := range []string{"a", "b", "c"} {
		members += name + ":" + port() + ":" + port() + " "
	}
	for range 2 {
		cmd := exec.Command("../../tools/cluster.sh", program, dir, "--heartbeat-interval=50", "--election-timeout=500")
		cmd.Env = append(os.Environ(), harness.QuickExit, "MEMBERS="+members)
		script := harness.StartProcess(t, cmd)
		t.Cleanup(func() { _ = script.Stop(memberPatience) }) // a kill would leave its members
		said := script.Output.String
		require.Eventually(t, func() bool { return strings.Contains(said(), "Ctrl-C stops all members") },
			memberPatience, 50*time.Millisecond)
		require.Equal(t, 3, strings.Count(said(), ": serves clients at http://127.0.0.1:"))
		require.NoError(t, script.Signal(syscall.SIGINT))
		require.NoError(t, script.Wait())
		require.Contains(t, said(), "all members have stopped")
	}
}
