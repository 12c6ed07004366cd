//go:build outages

package integration

import (
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// TestRecoveryRestoreBesideAnOldMember restores a backup on two of three machines, with the token
// and the URLs of before, while the member on the third still runs. It must not undo the restore,
// be it of this program or of etcd.
func TestRecoveryRestoreBesideAnOldMember(t *testing.T) {
	t.Parallel()
	for _, kind := range []harness.Kind{harness.Dolmen, harness.Etcd} {
		t.Run(kind.String(), func(t *testing.T) {
			t.Parallel()
			c := harness.StartCluster(t, harness.Dolmen, 3,
				harness.ClusterOptions{Kinds: []harness.Kind{harness.Dolmen, harness.Dolmen, kind}})
			client := clientOf(t, c.Endpoints()...)
			writeKeys(t, client, "k", 5)
			backup := filepath.Join(t.TempDir(), "backup.db")
			mustRunDolmen(t, "ctl", "--endpoints="+c.Members[0].Endpoint(), "snapshot", "save", backup)
			_, err := client.Delete(testContext(t), "k3") // the mistake that the restore is to undo
			require.NoError(t, err)

			initial := "m0=" + c.Members[0].PeerURL() + ",m1=" + c.Members[1].PeerURL() + ",m2=" +
				c.Members[2].PeerURL()
			for i, name := range []string{"m0", "m1"} {
				m := c.Members[i]
				m.Stop()
				m.DataDir += ".restored"
				mustRunDolmen(t, "snapshot", "restore", backup, "--data-dir="+m.DataDir, "--name="+name,
					"--initial-advertise-peer-urls="+m.PeerURL(),
					"--initial-cluster="+initial, "--keep-revisions")
			}
			c.StartNoWait(0)
			c.StartNoWait(1)
			c.AwaitReady(0)
			c.AwaitReady(1)
			for _, m := range c.Members[:2] {
				requireKeys(t, clientOf(t, m.Endpoint()), "k", 5)
			}
			_, err = clientOf(t, c.Members[0].Endpoint()).Put(testContext(t), "after", "")
			require.NoError(t, err)
			requireKeys(t, clientOf(t, c.Members[1].Endpoint()), "k", 5)
		})
	}
}

// TestRecoveryOldLogAfterRestore restores a backup of an etcd member with etcdutl, and starts a
// member on it with the --wal-dir of before, as when the unit file was left as it was. etcd replays
// the old log over the restored data.
func TestRecoveryOldLogAfterRestore(t *testing.T) {
	t.Parallel()
	for name, restoredLog := range map[string]string{"log in the data directory": "", "log elsewhere": "new-wal"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			dir := t.TempDir()
			old, backup, data := filepath.Join(dir, "old-wal"), filepath.Join(dir, "backup.db"),
				filepath.Join(dir, "data")
			s := harness.Start(t, harness.Etcd, harness.Options{Args: []string{"--wal-dir=" + old}})
			client := clientOf(t, s.Endpoint())
			writeKeys(t, client, "k", 5)
			mustRunDolmen(t, "ctl", "--endpoints="+s.Endpoint(), "snapshot", "save", backup)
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

			refusal, _ := runRefused(t, dir, nil, "--data-dir="+data, "--wal-dir="+old)
			require.Contains(t, refusal, "belongs to other data")

			copied := filepath.Join(dir, "copy")
			require.NoError(t, os.CopyFS(copied, os.DirFS(data)))
			s = harness.Start(t, harness.Etcd, harness.Options{DataDir: copied, Args: []string{"--wal-dir=" + old}})
			res, err := clientOf(t, s.Endpoint()).Get(testContext(t), "k3")
			require.NoError(t, err)
			require.Zero(t, res.Count, "etcd has undone the restore")
			s.Stop()

			s = harness.Start(t, harness.Dolmen, harness.Options{DataDir: data, Args: flags})
			requireKeys(t, clientOf(t, s.Endpoint()), "k", 5)
		})
	}
}
