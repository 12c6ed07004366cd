package recovery

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// TestRestoreBesideAnOldMember restores a backup on two of three machines, with the token and the
// URLs of before, while the member on the third still runs. It must not undo the restore, be it of
// this program or of etcd.
func TestRestoreBesideAnOldMember(t *testing.T) {
	t.Parallel()
	for _, kind := range []harness.Kind{harness.Dolmen, harness.Etcd} {
		t.Run(kind.String(), func(t *testing.T) {
			t.Parallel()
			c := harness.StartCluster(t, harness.Dolmen, 3,
				harness.ClusterOptions{Kinds: []harness.Kind{harness.Dolmen, harness.Dolmen, kind}})
			client := connect(t, c.Endpoints()...)
			writeKeys(t, client, "k", 5)
			backup := filepath.Join(t.TempDir(), "backup.db")
			run(t, "ctl", "--endpoints="+c.Members[0].Endpoint(), "snapshot", "save", backup)
			_, err := client.Delete(testContext(t), "k3") // the mistake that the restore is to undo
			require.NoError(t, err)

			initial := "m0=" + c.Members[0].PeerURL() + ",m1=" + c.Members[1].PeerURL() + ",m2=" +
				c.Members[2].PeerURL()
			for i, name := range []string{"m0", "m1"} {
				m := c.Members[i]
				m.Stop()
				m.DataDir += ".restored"
				run(t, "snapshot", "restore", backup, "--data-dir="+m.DataDir, "--name="+name,
					"--initial-advertise-peer-urls="+m.PeerURL(),
					"--initial-cluster="+initial)
			}
			c.StartNoWait(0)
			c.StartNoWait(1)
			c.AwaitReady(0)
			c.AwaitReady(1)
			for _, m := range c.Members[:2] {
				requireKeys(t, connect(t, m.Endpoint()), "k", 5)
			}
			_, err = connect(t, c.Members[0].Endpoint()).Put(testContext(t), "after", "")
			require.NoError(t, err)
			requireKeys(t, connect(t, c.Members[1].Endpoint()), "k", 5)
		})
	}
}

// run runs a command of ours.
func run(t *testing.T, args ...string) {
	t.Helper()
	program, err := harness.DolmenPath()
	require.NoError(t, err)
	cmd := exec.CommandContext(testContext(t), program, args...)
	cmd.Env = append(os.Environ(), harness.QuickExit)
	out, err := cmd.CombinedOutput()
	require.NoError(t, err, "%s\n%s", strings.Join(args, " "), out)
}
