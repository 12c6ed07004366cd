package integration

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/testkit/commandtest"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/tests/harness"
)

// beginReplacement loses the member m2 of a new cluster, and starts its replacement. It returns the
// IDs of the lost member and of the learner.
func beginReplacement(t *testing.T) (o *operator, r *replacing, lost, learner string) {
	c := harness.StartCluster(t, harness.Dolmen, 3, harness.ClusterOptions{
		Options: harness.Options{Args: []string{"--strict-reconfig-check=false"}}, // it would delay the first change
	})
	o = newOperator(t, "--endpoints="+strings.Join(c.Endpoints()[:2], ","))
	status, err := pb.NewMaintenanceClient(c.Members[2].Dial()).Status(t.Context(), &pb.StatusRequest{})
	require.NoError(t, err)
	c.Members[2].Kill()

	r = o.replace("dolmen cluster replace m2 2>errors " + o.flags)
	_, learner = r.await("start")
	return o, r, fmt.Sprintf("%x", status.Header.MemberId), learner
}

// TestReplaceWhileColleagueRemoves: without its learner, a replacement is no success.
func TestReplaceWhileColleagueRemoves(t *testing.T) {
	t.Parallel()
	o, r, lost, learner := beginReplacement(t)
	o.must("dolmen cluster remove " + lost + " " + learner + " " + o.flags)
	require.Error(t, r.Wait())
	require.Regexp(t, learner+`.* was removed meanwhile.* the voters are now m[01], m[01];`, o.must("cat errors"))
}

// TestSecondReplaceAsks: a second replacement removes the learner of the first one only with
// consent. The first one then ends.
func TestSecondReplaceAsks(t *testing.T) {
	t.Parallel()
	o, first, _, learner := beginReplacement(t)
	elsewhere := func() string { return "dolmen cluster replace m2 --address=" + servertest.Address(t) + " " + o.flags }
	refusal := o.fails("exec " + elsewhere())
	require.Contains(t, o.must("dolmen ctl member list "+o.flags), learner)

	second := o.replace(strings.Split(refusal, "`")[1])
	_, learner = second.await("start")
	require.Error(t, first.Wait())
	require.Contains(t, o.must("dolmen ctl member list "+o.flags), learner)

	third := o.shell(t.Context(), "exec "+elsewhere())
	terminal := commandtest.OpenTerminal(t, 200, 50)
	terminal.Start(third)
	require.Contains(t, terminal.WaitFor("[y/N]"), learner)
	terminal.SendKeys("y\n")
	defer third.Wait()
	defer third.Process.Kill()
	terminal.WaitFor("Start the new member")
	require.Error(t, second.Wait())
}
