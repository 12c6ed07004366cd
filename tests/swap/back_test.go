package swap

import (
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// TestBackAfterKill kills Dolmen while the rise of the cluster's version is only in the raft log.
func TestBackAfterKill(t *testing.T) {
	for name, etcd := range map[string]func() (string, error){"3.5": harness.Etcd35Path, "3.6": harness.Etcd36Path} {
		t.Run(name, func(t *testing.T) {
			c := startEtcd(t, 1, with(t, etcd))
			m := c.Members[0]
			m.Stop()
			serveAs(t, c, harness.Dolmen, 0)
			awaitLog(t, m, `"new-storage-version":"3.7`)
			m.Kill()

			out := run(t, harness.DolmenPath, "migrate", "back", "--data-dir", m.DataDir)
			require.Contains(t, out, "The raft log holds up to")
			require.Contains(t, out, "It needs etcd 3.7.")
			m.SetEtcdProgram("")
			serveAs(t, c, harness.Etcd, 0)
		})
	}
}

// TestBackNearTheQuota uses values that fill the pages of etcd's file badly.
func TestBackNearTheQuota(t *testing.T) {
	const quota, valueBytes = 16 << 20, 2100
	opts := harness.Options{NoFsync: true, Args: []string{fmt.Sprint("--quota-backend-bytes=", quota)}}
	c := harness.StartCluster(t, harness.Dolmen, 1, harness.ClusterOptions{Options: opts})
	m := c.Members[0]
	kv := pb.NewKVClient(m.Dial())
	for i := range quota * 85 / 100 / valueBytes {
		_, err := kv.Put(t.Context(), &pb.PutRequest{Key: fmt.Append(nil, i), Value: make([]byte, valueBytes)})
		require.NoError(t, err)
	}
	m.Stop()

	var converted struct {
		Size  int64
		Quota int64 `json:"needs_quota_backend_bytes"`
	}
	out := run(t, harness.DolmenPath, "migrate", "back", "--data-dir", m.DataDir, "-w", "json")
	require.NoError(t, json.Unmarshal([]byte(out), &converted), out)
	require.Greater(t, converted.Size, int64(quota))
	require.Greater(t, converted.Quota, converted.Size)

	m.SetArgs(fmt.Sprint("--quota-backend-bytes=", converted.Quota))
	startAs(c, harness.Etcd, 0)
	c.AwaitReady(0)
	_, err := pb.NewKVClient(m.Dial()).Put(t.Context(), &pb.PutRequest{Key: []byte("after")})
	require.NoError(t, err)
}

// TestV2AfterTheWayBackTo35 restores a snapshot of Dolmen, whose storage version etcd 3.5 keeps.
func TestV2AfterTheWayBackTo35(t *testing.T) {
	c := startEtcd(t, 1, with(t, harness.Etcd35Path))
	m := c.Members[0]
	m.Stop()
	serveAs(t, c, harness.Dolmen, 0)
	awaitLog(t, m, `"new-storage-version":"3.7`)
	file := filepath.Join(t.TempDir(), "snapshot.db")
	run(t, harness.DolmenPath, "ctl", "--endpoints", m.URL(), "snapshot", "save", file)
	m.Stop()

	require.NoError(t, os.RemoveAll(m.DataDir))
	run(t, harness.Etcdutl35Path, "snapshot", "restore", file, "--data-dir", m.DataDir,
		"--initial-cluster=default="+m.PeerURL(), "--initial-advertise-peer-urls="+m.PeerURL())
	m.SetArgs("--enable-v2")
	serveAs(t, c, harness.Etcd, 0)
	awaitLog(t, m, `cluster-version":"3.5`)
	require.Less(t, askHTTP(t, m, http.MethodPut, "/v2/keys/kept?value=1"), 300)
	m.Stop()

	verdict, out := runPlan(t, nil, "--", "--data-dir", m.DataDir)
	require.Equal(t, "failed v2-data", verdict, out)
	m.SetArgs()
	startAs(c, harness.Dolmen, 0)
	requireEnds(t, m, "/kept")
}
