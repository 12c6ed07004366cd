package online

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// TestRemoveRefusesAmbiguousName: an address that fits two members removes neither, and their IDs
// work.
func TestRemoveRefusesAmbiguousName(t *testing.T) {
	m, client := startMember(t, "--max-learners=2", "--strict-reconfig-check=false")
	var ids []string
	for _, url := range []string{"http://127.0.0.2:0", "https://127.0.0.2:0"} { // no server can listen there
		added, err := client.MemberAddAsLearner(t.Context(), []string{url})
		require.NoError(t, err)
		ids = append(ids, fmt.Sprintf("%x", added.Member.ID))
	}

	_, errs := run(t, m.Endpoints()[0], command.StatusFailed, "cluster", "remove", "127.0.0.2")
	require.Contains(t, errs, `nothing was removed, because several members match "127.0.0.2"`)
	for _, id := range ids {
		require.Contains(t, errs, "\n  "+id+"  ")
		out, _ := run(t, m.Endpoints()[0], command.StatusOK, "cluster", "remove", id)
		require.Equal(t, "Removed "+id+"\n", out)
	}
}

// TestRemoveAsksOwnCluster: a member is not removed just because another cluster does not know it.
func TestRemoveAsksOwnCluster(t *testing.T) {
	other, _ := startMember(t, "--initial-cluster-token=other")
	m, client := startMember(t, "--advertise-client-urls="+other.Endpoints()[0], "--strict-reconfig-check=false")
	_, err := client.MemberAddAsLearner(t.Context(), []string{"http://127.0.0.2:0"})
	require.NoError(t, err)

	_, errs := run(t, m.Endpoints()[0], command.StatusFailed, "cluster", "remove", "127.0.0.2")
	require.Contains(t, errs, "a member of another cluster answers")
}

func TestRemoveMentionsRemainingAlarm(t *testing.T) {
	m, client := startMember(t, "--strict-reconfig-check=false")
	added, err := client.MemberAddAsLearner(t.Context(), []string{"http://127.0.0.2:0"})
	require.NoError(t, err)
	_, err = pb.NewMaintenanceClient(client.ActiveConnection()).Alarm(t.Context(),
		&pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: added.Member.ID, Alarm: pb.AlarmType_CORRUPT})
	require.NoError(t, err)

	_, errs := run(t, m.Endpoints()[0], command.StatusOK, "cluster", "remove", "127.0.0.2")
	require.Contains(t, errs, "An alarm still refuses writes")
	out, _ := run(t, m.Endpoints()[0], command.StatusFailed, "status")
	require.Contains(t, out, " alarm disarm\n")
}

func TestRemoveIfNeeded(t *testing.T) {
	m, client := startMember(t, "--strict-reconfig-check=false")
	_, err := client.MemberAddAsLearner(t.Context(), []string{"http://127.0.0.2:0"})
	require.NoError(t, err)
	args := []string{"cluster", "remove", "--if-needed", "127.0.0.2"}

	for _, want := range []string{"Removed 127.0.0.2\n", "There is no such member\n"} {
		out, _ := run(t, m.Endpoints()[0], command.StatusOK, args...)
		require.Equal(t, want, out)
	}
	_, errs := run(t, servertest.Address(t), command.StatusFailed, args...)
	require.Regexp(t, "127.0.0.2 may be a member.*no member answers at", errs)
	_, errs = run(t, m.Endpoints()[0], command.StatusFailed, append(args, "--cacert=absent")...)
	require.Regexp(t, "127.0.0.2 may be a member.*use --cacert", errs)
}

func TestMayStopOnlyMember(t *testing.T) {
	m, _ := startMember(t)
	out, _ := run(t, m.Endpoints()[0], statusOutage, "cluster", "may-stop", "--wait=1h")
	require.Contains(t, out, "Outage: writes stop until member ")
	run(t, m.Endpoints()[0], command.StatusUsage, "cluster", "may-stop", "")
	require.EventuallyWithT(t, func(c *assert.CollectT) { // one slow write is a warning for some seconds
		status, out, _ := call(t, m.Endpoints()[0], "status")
		require.Equal(c, command.StatusOK, status, out)
		require.Contains(c, out, "\nFailure tolerance: 0. Safe to stop: none.\n")
	}, time.Minute, 200*time.Millisecond)

	out, _ = run(t, servertest.Address(t), command.StatusFailed, "cluster", "may-stop")
	require.Contains(t, out, "(connection refused)")
}

func TestEndpointWithSlash(t *testing.T) {
	m, client := startMember(t)
	_, err := client.Put(t.Context(), "k", "v")
	require.NoError(t, err)
	_, address, _ := strings.Cut(m.Endpoints()[0], "://")
	run(t, address+"/", command.StatusOK, "history", "k")
}
