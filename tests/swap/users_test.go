package swap

import (
	"os/exec"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/metadata"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// startWithWriter starts three members with authentication, and a user who may write "k" but not
// read it.
func startWithWriter(t *testing.T, etcd func() (string, error)) *harness.Cluster {
	c := startEtcd(t, 3, with(t, etcd, "--bcrypt-cost=4"))
	for _, args := range [][]string{
		{"user", "add", "root:secret"}, {"user", "grant-role", "root", "root"},
		{"role", "add", "writers"}, {"role", "grant-permission", "writers", "write", "k"},
		{"user", "add", "writer:secret"}, {"user", "grant-role", "writer", "writers"},
		{"auth", "enable"}, {"--user=root:secret", "endpoint", "hashkv"},
	} {
		run(t, harness.EtcdctlPath, append([]string{"--endpoints", c.Members[0].URL()}, args...)...)
	}
	c.Members[0].Stop() // commits the database
	c.Restart(0)
	return c
}

// putWithPrevious sends the transaction of the user "writer" that old releases do not check.
func putWithPrevious(t *testing.T, m *harness.Server) error {
	conn := m.Dial()
	login, err := pb.NewAuthClient(conn).Authenticate(t.Context(),
		&pb.AuthenticateRequest{Name: "writer", Password: "secret"})
	require.NoError(t, err)
	put := &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte("k"), PrevKv: true}}
	_, err = pb.NewKVClient(conn).Txn(metadata.AppendToOutgoingContext(t.Context(), "token", login.Token),
		&pb.TxnRequest{Success: []*pb.RequestOp{{Request: put}}})
	return err
}

// readStatus returns the output of "dolmen status", whatever its exit status.
func readStatus(t require.TestingT, m *harness.Server, args ...string) string {
	program, err := harness.DolmenPath()
	require.NoError(t, err)
	out, _ := exec.Command(program, append([]string{"status", "--endpoints", m.URL()}, args...)...).CombinedOutput()
	return string(out)
}

func awaitStatus(t *testing.T, m *harness.Server, text string, args ...string) {
	t.Helper()
	require.EventuallyWithT(t, func(t *assert.CollectT) {
		require.Contains(t, readStatus(t, m, args...), text)
	}, patience/3, 100*time.Millisecond)
}

func TestUsersBesideEtcd365(t *testing.T) {
	c := startWithWriter(t, harness.Etcd365Path)
	m := c.Members[0]
	t.Run("plan", func(t *testing.T) {
		verdict, out := runPlan(t, nil, "--", "--data-dir", m.DataDir)
		require.Equal(t, "failed version", verdict, out)
		require.Contains(t, out, "install etcd 3.6.11")
	})

	m.Stop()
	startAs(c, harness.Dolmen, 0)
	c.AwaitReady(0)
	t.Run("warnings", func(t *testing.T) {
		awaitStatus(t, m, "3.6.11")
		awaitLog(t, m, "install etcd 3.6.11")
		require.NotContains(t, readStatus(t, m, "--user=root:secret"), "different revisions")
	})

	require.NoError(t, putWithPrevious(t, c.Members[1]))
	t.Run("revisions", func(t *testing.T) {
		require.Contains(t, readStatus(t, m, "--user=root:secret"), "different revisions")
	})

	for i := 1; i < 3; i++ {
		c.Members[i].Stop()
		c.Members[i].SetEtcdProgram(with(t, harness.Etcd36Path).EtcdProgram)
		c.Restart(i)
	}
	require.EventuallyWithT(t, func(t *assert.CollectT) {
		out := readStatus(t, m, "--user=root:secret")
		require.Contains(t, out, "BUILD")
		require.NotContains(t, out, "fewer permissions")
	}, patience, 100*time.Millisecond)
}

func TestUsersBesidePatchedEtcd(t *testing.T) {
	c := startWithWriter(t, harness.Etcd36Path)
	requirePlan(t, c, "ok", nil, "--", "--data-dir", c.Members[0].DataDir)
	require.ErrorContains(t, putWithPrevious(t, c.Members[1]), "permission denied")
}
