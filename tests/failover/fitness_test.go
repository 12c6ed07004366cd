package failover

import (
	"io"
	"net/http"
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// awaitPage waits until a page of a member has a text.
func awaitPage(t *testing.T, m *harness.Server, path, text string) {
	t.Helper()
	require.Eventually(t, func() bool {
		res, err := http.Get(m.URL() + path)
		if err != nil {
			return false
		}
		defer res.Body.Close()
		body, err := io.ReadAll(res.Body)
		return err == nil && strings.Contains(string(body), text)
	}, patience, heartbeat, text)
}

func TestNoRemovalBesideLostFiles(t *testing.T) {
	t.Parallel()
	c := startCluster(t, harness.Dolmen, harness.Options{Args: []string{"--strict-reconfig-check=false"}})
	require.NoError(t, os.Rename(c.Members[1].DataDir, c.Members[1].DataDir+".moved"))
	require.NoError(t, c.Members[1].AwaitLog("the files of this member are gone"))
	c.awaitWrite(1)

	out, err := runDolmen(t, "cluster", "remove", "m2", "--endpoints="+c.Members[0].Endpoint())
	require.Error(t, err, out)
	require.Contains(t, out, "m1 has lost its files")
}

// TestVoterWithAlarmIsUnfit: it neither counts for the tolerance nor succeeds the leader, although
// its connection is the oldest.
func TestVoterWithAlarmIsUnfit(t *testing.T) {
	t.Parallel()
	c := startCluster(t, harness.Dolmen, harness.Options{Args: []string{"--election-timeout=10000"}})
	at := c.awaitLeader()
	leader, named, sound := c.Members[at], c.Members[(at+1)%3], (at+2)%3
	c.Members[sound].Stop()
	c.Restart(sound)
	awaitPage(t, leader, "/metrics", "\ndolmen_failure_tolerance 1")

	status, err := c.clients[at].Status(t.Context(), named.Endpoint())
	require.NoError(t, err)
	_, err = pb.NewMaintenanceClient(leader.Dial()).Alarm(t.Context(), &pb.AlarmRequest{
		Action: pb.AlarmRequest_ACTIVATE, Alarm: pb.AlarmType_CORRUPT, MemberID: status.Header.MemberId,
	})
	require.NoError(t, err)
	awaitPage(t, leader, "/metrics", "\ndolmen_failure_tolerance 0")

	leader.Stop()
	awaitPage(t, c.Members[sound], "/metrics", "\netcd_server_is_leader 1")
}
