package integration

import (
	"fmt"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// The directory of a killed member is restored with the writes that only its raft log has.
func TestRestoreDeadMember(t *testing.T) {
	t.Parallel()
	program, err := harness.DolmenPath()
	require.NoError(t, err)
	restore := func(args ...string) (dir, printed string, err error) {
		dir = filepath.Join(t.TempDir(), "data")
		out, err := exec.CommandContext(t.Context(), program, append(args, "--data-dir="+dir)...).CombinedOutput()
		return dir, string(out), err
	}

	dead := harness.Start(t, harness.Dolmen, harness.Options{NoFsync: true})
	c := clientOf(t, dead.Endpoint())
	const keys = 20
	for i := range keys {
		_, err := c.Put(testContext(t), fmt.Sprint("k", i), "v")
		require.NoError(t, err)
	}
	_, printed, err := restore("snapshot", "restore", dead.DataDir, "--skip-hash-check")
	require.Error(t, err, "the member runs: %s", printed)
	dead.Kill()

	_, printed, err = restore("snapshot", "restore", dead.DataDir)
	require.Error(t, err)
	require.Contains(t, printed, "add --skip-hash-check")

	for _, args := range [][]string{
		{"snapshot", "restore", dead.DataDir + "/"},
		{"snapshot", "restore", filepath.Join(dead.DataDir, "member"), "--at=latest"},
		{"etcdutl", "snapshot", "restore", filepath.Join(dead.DataDir, "member", "snap", "db")},
	} {
		dir, printed, err := restore(append(args, "--skip-hash-check")...)
		require.NoError(t, err, printed)
		restored := harness.Start(t, harness.Dolmen, harness.Options{NoFsync: true, DataDir: dir})
		got, err := clientOf(t, restored.Endpoint()).Get(testContext(t), "k", clientv3.WithPrefix())
		require.NoError(t, err)
		require.Len(t, got.Kvs, keys)
		restored.Kill()
	}
}
