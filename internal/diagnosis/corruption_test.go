package diagnosis

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// TestAdviceOnCorruption: a is the leader. No advice may cost the quorum or revive corrupt data.
func TestAdviceOnCorruption(t *testing.T) {
	const (
		atB     = " --endpoints=http://b"
		disarm  = "dolmen ctl" + atB + " alarm disarm"
		replace = disarm + " && dolmen cluster replace a" + atB
		status  = "dolmen status"
	)
	for name, test := range map[string]struct {
		alarm string // the ID that the alarm names
		down  []int

		problem, advice, command, ifLost string
	}{
		"the leader":       {alarm: "1", problem: "corrupt", advice: "Stop it", command: replace},
		"a stopped member": {alarm: "1", down: []int{0}, problem: "member-down", advice: "not start", command: replace},
		"a removed member": {alarm: "9", problem: AnyAlarm, advice: "has left the cluster", command: "alarm disarm"},
		"no member":        {alarm: "0", problem: AnyAlarm, advice: "no majority", command: "hashkv"},
		"a needed voter": {
			alarm: "1", down: []int{2}, problem: "corrupt", advice: "First start member c", command: status,
			ifLost: "dolmen cluster remove 1 3" + atB + " && " + disarm,
		},
		"a needed voter that was stopped": {
			alarm: "1", down: []int{0, 2}, problem: "corrupt", advice: "First start members a, c", command: status,
		},
		"the only survivor": {
			alarm: "2", down: []int{0, 2}, problem: "quorum-lost", advice: "restore a backup", command: status,
		},
		"another member cannot be replaced": {
			alarm: "1", down: []int{2}, problem: "member-down", advice: "Start it", command: status,
		},
	} {
		t.Run(name, func(t *testing.T) {
			c := testCluster(func(a []Answer, _ []*pb.Member) {
				alarm := series("x", 1, "server_id", test.alarm, "alarm_type", "CORRUPT")["x"]
				a[0].Metrics["etcd_server_is_leader"] = series("x", 1)["x"]
				a[1].Metrics["etcd_debugging_server_alarms"] = alarm
				a[1].Serves = len(test.down) < 2
				for _, i := range test.down {
					a[i] = Answer{Address: a[i].Address, Error: "refused"}
				}
			})

			all := (&Caller{StatusCommand: status}).Report(c).Problems
			at := slices.IndexFunc(all, func(p Reported) bool { return p.Problem == test.problem })
			require.NotEqual(t, -1, at, all)
			require.Contains(t, all[at].Advice, test.advice)
			require.Contains(t, all[at].Command, test.command)
			require.Equal(t, test.ifLost, all[at].IfLost)
		})
	}
}

// TestOutvotedMember: the target gets no blame, and the cluster does not rely on the member.
func TestOutvotedMember(t *testing.T) {
	c := testCluster(func(a []Answer, _ []*pb.Member) {
		a[0].Metrics["dolmen_backup_outvoted"] = series("x", 1)["x"]
		a[0].Metrics["dolmen_backup_failing"] = series("x", 1)["x"]
	})
	all := (&Caller{}).Report(c).Problems
	require.Equal(t, "outvoted", all[0].Problem)
	require.False(t, slices.ContainsFunc(all, func(p Reported) bool { return p.Problem == "backup-fails" }))
	fault := c.Voters()[0].Faults().Obstacle(membership.CountsForQuorum)
	require.Equal(t, "has other data", fault)
	require.Contains(t, c.ObstacleToReturn(c.Members[1]), "different data")
	require.Contains(t, c.ObstacleToReturn(c.Members[0]), "do not restart it")
}

// TestCorruptMemberOfTwo: the member must still run for its own removal.
func TestCorruptMemberOfTwo(t *testing.T) {
	c := testCluster(func(a []Answer, list []*pb.Member) {
		list[2].IsLearner = true
		a[0].Metrics["etcd_debugging_server_alarms"] = series("x", 1, "server_id", "1", "alarm_type", "CORRUPT")["x"]
	})
	p := (&Caller{}).Report(c).Problems[0]
	require.Contains(t, p.Advice, "while it runs")
	require.Contains(t, p.Command, "dolmen cluster remove 1 --endpoints=http://b &&")
}

// TestCorruptMemberIsAvoided: it gets no commands and founds no new cluster, even if the others
// lag, and a later check has found no majority.
func TestCorruptMemberIsAvoided(t *testing.T) {
	c := testCluster(func(a []Answer, _ []*pb.Member) {
		alarms := series("x", 1, "server_id", "1", "alarm_type", "CORRUPT")["x"]
		alarms.Metric = append(alarms.Metric, series("x", 1, "server_id", "0", "alarm_type", "CORRUPT")["x"].Metric...)
		a[0].Metrics["etcd_debugging_server_alarms"] = alarms
		a[1].Metrics["etcd_server_proposals_applied_total"] = series("x", 8)["x"]
		a[2].Metrics["etcd_server_proposals_applied_total"] = series("x", 9)["x"]
	})
	require.Equal(t, "c", c.mostCurrent().Name)
	require.Equal(t, "b", c.Contact().Name)
}

// TestLossBesideOutvotedMember: a new member could copy the wrong data, which would then be that of
// the majority.
func TestLossBesideOutvotedMember(t *testing.T) {
	c := testCluster(func(a []Answer, _ []*pb.Member) {
		a[0].Metrics["dolmen_backup_outvoted"] = series("x", 1)["x"]
		a[2] = Answer{Address: a[2].Address, Error: "refused"}
	})
	require.Equal(t, membership.Lagging, c.Voters()[0].Health())
	require.Equal(t, membership.Healthy, c.Voters()[1].Health())

	var ifLost []string
	for _, p := range (&Caller{}).Report(c).Problems {
		if p.IfLost != "" {
			ifLost = append(ifLost, p.IfLost)
		}
	}
	require.Equal(t, []string{"dolmen cluster remove 1 3 --endpoints=http://b"}, ifLost)
}

// TestWithheldSnapshot: c lags under the outvoted leader a. The network gets no blame.
func TestWithheldSnapshot(t *testing.T) {
	for isOtherLost, want := range map[bool]string{false: "=http://a move-leader 2", true: "restore a backup"} {
		c := testCluster(func(a []Answer, _ []*pb.Member) {
			a[0].Metrics["dolmen_backup_outvoted"] = series("x", 1)["x"]
			a[0].Metrics["etcd_server_is_leader"] = series("x", 1)["x"]
			a[2].Serves, a[2].ReadError = false, NoResponse
			if isOtherLost {
				a[0].Serves, a[1] = false, Answer{Address: a[1].Address, Error: "refused"}
			}
		})
		advice := map[string]string{}
		for _, p := range (&Caller{}).Report(c).Problems {
			advice[p.Problem] = p.Advice + p.Command
			require.Empty(t, p.IfLost)
		}
		require.Contains(t, advice["outvoted"], want)
		require.Contains(t, advice[NoReads], "advice for the leader")

		waiting := c.Voters()[2]
		waiting.ReadError, waiting.Hangs = "", true
		require.True(t, c.mayWithholdSnapshot(c.Voters()[0]))
	}
}

// TestMemberHasLeft: another member knows why it is down, so the advice is not to start it.
func TestMemberHasLeft(t *testing.T) {
	c := testCluster(func(a []Answer, _ []*pb.Member) {
		a[0].Page = &protocol.StatusPage{Member: "1", Cluster: a[0].Cluster, Outvoted: []string{"3"}}
		a[2] = Answer{Address: a[2].Address, Error: "refused"}
	})
	p := (&Caller{}).Report(c).Problems[0]
	require.Equal(t, "member-down", p.Problem)
	require.Contains(t, p.Command, "dolmen cluster replace c")
	require.Empty(t, p.IfLost)
}
