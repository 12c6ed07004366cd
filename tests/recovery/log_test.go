package recovery

import (
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// TestOldLogAfterRestore restores a backup of an etcd member with etcdutl, and starts a member on
// it with the --wal-dir of before, as when the unit file was left as it was. etcd replays the old
// log over the restored data.
func TestOldLogAfterRestore(t *testing.T) {
	t.Parallel()
	for name, restoredLog := range map[string]string{"log in the data directory": "", "log elsewhere": "new-wal"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			dir := t.TempDir()
			old, backup, data := filepath.Join(dir, "old-wal"), filepath.Join(dir, "backup.db"),
				filepath.Join(dir, "data")
			s := harness.Start(t, harness.Etcd, harness.Options{Args: []string{"--wal-dir=" + old}})
			client := connect(t, s.Endpoint())
			writeKeys(t, client, "k", 5)
			run(t, "ctl", "--endpoints="+s.Endpoint(), "snapshot", "save", backup)
			_, err := client.Delete(testContext(t), "k3") // the mistake that the restore is to undo
			require.NoError(t, err)
			s.Stop()

			etcdutl, err := harness.EtcdutlPath()
			require.NoError(t, err)
			args := []string{
				"snapshot", "restore", backup, "--data-dir=" + data, "--name=default",
				"--initial-cluster=default=" + harness.AdvertisedPeer,
				"--initial-advertise-peer-urls=" + harness.AdvertisedPeer,
			}
			var flags []string
			if restoredLog != "" {
				flags = []string{"--wal-dir=" + filepath.Join(dir, restoredLog)}
			}
			out, err := exec.CommandContext(testContext(t), etcdutl, append(args, flags...)...).CombinedOutput()
			require.NoError(t, err, "%s", out)

			program, err := harness.DolmenPath()
			require.NoError(t, err)
			cmd := exec.CommandContext(testContext(t), program, "--data-dir="+data, "--wal-dir="+old,
				"--listen-client-urls=http://127.0.0.1:0", "--listen-peer-urls=http://127.0.0.1:0",
				"--advertise-client-urls=http://127.0.0.1:0")
			cmd.Env = append(os.Environ(), harness.QuickExit)
			out, err = cmd.CombinedOutput()
			require.Error(t, err)
			require.Contains(t, string(out), "belongs to other data")

			copied := filepath.Join(dir, "copy")
			require.NoError(t, os.CopyFS(copied, os.DirFS(data)))
			s = harness.Start(t, harness.Etcd, harness.Options{DataDir: copied, Args: []string{"--wal-dir=" + old}})
			res, err := connect(t, s.Endpoint()).Get(testContext(t), "k3")
			require.NoError(t, err)
			require.Zero(t, res.Count, "etcd has undone the restore")
			s.Stop()

			s = harness.Start(t, harness.Dolmen, harness.Options{DataDir: data, Args: flags})
			requireKeys(t, connect(t, s.Endpoint()), "k", 5)
		})
	}
}
