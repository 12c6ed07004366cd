package diagnosis

import (
	"fmt"
	"maps"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// replicaAnswers is manyAnswers with read replicas, about which the voters know only the links.
func replicaAnswers(replicas int) []Answer {
	answers := markedAnswers(replicas, membership.Member{}.AsReplica().ID)
	for i := range answers {
		a := &answers[i]
		a.Serves, a.ReadError, a.Page.Voters = true, "", []string{"1", "2", "3"}
		maps.DeleteFunc(a.Page.Settings, func(id string, _ protocol.Settings) bool {
			return protocol.HasReplicaMark(id)
		})
		a.Page.Settings[a.Page.Member] = maps.Clone(answers[0].Page.Settings["2"])
	}
	return answers
}

func setSeries(a *Answer, name string, value float64, labels ...string) {
	maps.Copy(a.Metrics, series(name, value, labels...))
}

func cutOff(a *Answer) {
	a.Serves, a.ReadError = false, "no leader"
	setSeries(a, "etcd_server_has_leader", 0)
	setSeries(a, "etcd_network_active_peers", 0)
}

func hideList(answers []Answer) {
	for i := range answers {
		answers[i].List = nil
	}
}

func listProblems(r *Report) (all []string) {
	for _, p := range r.Problems {
		all = append(all, p.Severity+" "+p.Problem+" "+p.Member)
	}
	return all
}

// TestProblemsOfReplicas: four read replicas outnumber the voters, but no fault of theirs becomes
// one of the cluster.
func TestProblemsOfReplicas(t *testing.T) {
	each := func(change func(*Answer)) func([]Answer) {
		return func(a []Answer) {
			for i := 3; i < len(a); i++ {
				change(&a[i])
			}
		}
	}
	ofAll := func(problem string) []string {
		return []string{problem + " m003", problem + " m004", problem + " m005", problem + " m006"}
	}
	for name, test := range map[string]struct {
		change func([]Answer)
		want   []string
	}{
		"healthy":  {func([]Answer) {}, nil},
		"down":     {func(a []Answer) { stopMembers(a, 3, 7) }, ofAll("warning member-down")},
		"no reads": {each(func(a *Answer) { a.Serves, a.ReadError = false, "timeout" }), ofAll("warning no-reads")},
		"cut off with an old alarm": {each(func(a *Answer) {
			cutOff(a)
			setSeries(a, alarmsMetric, 1, "server_id", "1", "alarm_type", "NOSPACE")
		}), ofAll("warning replica-cut-off")},
		"settings of voters": {each(func(a *Answer) {
			maps.Copy(a.Page.Settings[a.Page.Member], protocol.Settings{
				"max-learners": "9", "backup-to": "/b", "replace-after": "1h", "quota-backend-bytes": "10",
			})
			setSeries(a, "etcd_server_quota_backend_bytes", 10)
			setSeries(a, bytesInUse, 100)
			setSeries(a, "dolmen_backup_lag_seconds", 100)
			setSeries(a, "dolmen_backup_failing", 1)
		}), nil},
		"a shared setting": {
			each(func(a *Answer) { a.Page.Settings[a.Page.Member]["max-txn-ops"] = "9" }),
			ofAll("warning settings-differ"),
		},
		"clocks": {
			each(func(a *Answer) { setSeries(a, "dolmen_peer_clock_difference_seconds", 5, "To", "1") }),
			ofAll("warning clock"),
		},
		"files gone": {each(func(a *Answer) {
			setSeries(a, "dolmen_disk_fault", 1, "fault", protocol.FilesGone)
		}), ofAll("critical files-gone")},
		"other data": {
			each(func(a *Answer) { setSeries(a, "dolmen_backup_outvoted", 1) }), ofAll("critical outvoted"),
		},
		"a voter's certificate is refused": {
			each(func(a *Answer) { a.Page.Refusals = map[string]protocol.HandshakeFailure{"2": {}} }),
			[]string{"warning certificate-refused m001"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			answers := replicaAnswers(4)
			test.change(answers)
			r := reportOn(answers)
			require.Equal(t, test.want, listProblems(r))
			require.Equal(t, 1, r.Tolerance.Failures)
			require.Equal(t, []string{"m000", "m001", "m002"}, r.Tolerance.MayStop[:3])
			require.Empty(t, r.Cluster.ObstacleToReturn(r.Cluster.Members[1]))
			require.Len(t, r.Cluster.Comparable(), 3)
			require.Equal(t, ReplicaRole, r.Cluster.Members[3].Role)
			for _, p := range r.ForScripts() {
				require.NotRegexp(t, "promote|replace", p.Advice+p.Command)
			}
		})
	}
}

// TestMarkedVoter: the mark counts only on a learner, also if the list of members is hidden.
func TestMarkedVoter(t *testing.T) {
	for _, isHidden := range []bool{false, true} {
		answers := replicaAnswers(2)
		answers[0].List[3].IsLearner = false
		for _, a := range answers {
			a.Page.Voters = append(a.Page.Voters, answers[3].Page.Member)
		}
		require.False(t, answers[3].Page.IsReplica())
		require.True(t, answers[4].Page.IsReplica())

		stopMembers(answers, 3, 5)
		if isHidden {
			hideList(answers)
		}
		tolerance := reportOn(answers).Tolerance
		require.Equal(t, 4, tolerance.Voters)
		require.Empty(t, tolerance.MayStop)
	}
}

// TestReplicaLeftOver: after a restore, only the read replica must give up its data.
func TestReplicaLeftOver(t *testing.T) {
	answers := replicaAnswers(1)
	cutOff(&answers[3])
	for i := range 3 {
		answers[i].ID, answers[i].List = fmt.Sprint(70+i), []*pb.Member{{ID: 0x70}, {ID: 0x71}, {ID: 0x72}}
		answers[i].Page = nil
	}
	for i := range answers {
		answers[i].IsEndpoint = i == 3
	}
	require.Equal(t, []string{"critical replica-left-over m003"}, listProblems(reportOn(answers)))
}

// TestSurvivorAmongReplicas: --force-new-cluster is advised for a read replica only if it is ahead.
func TestSurvivorAmongReplicas(t *testing.T) {
	for applied, want := range map[float64]string{9: "stop member m000,", 10: "stop read replica m003,.*more data"} {
		answers := replicaAnswers(1)
		setSeries(&answers[0], "etcd_server_proposals_applied_total", 9)
		setSeries(&answers[3], "etcd_server_proposals_applied_total", applied)
		cutOff(&answers[0])
		cutOff(&answers[3])
		stopMembers(answers, 1, 3)
		first := reportOn(answers).Problems[0]
		require.Equal(t, "quorum-lost", first.Problem)
		require.Regexp(t, want, first.Advice)
	}
}

func TestHundredReplicas(t *testing.T) {
	answers := replicaAnswers(100)
	stopMembers(answers, 10, 30)
	cutOff(&answers[50])
	s := reportOn(answers).Summarize()

	require.Len(t, s.Listed, 5)
	require.Len(t, s.Problems, 2)
	require.Contains(t, s.Problems[0].Sentence,
		"read replica m010 does not answer (refused). The same is true of 19 more read replicas: m011,")
	require.Contains(t, s.DescribeUnlisted(), "Read replicas without a row: 79 healthy, 19 with a problem")
	require.Equal(t, "Failure tolerance: 1. Safe to stop, one at a time: m000, m001, m002, 80 read replicas.",
		s.Tolerance.String())

	for i := 30; i < len(answers); i++ {
		cutOff(&answers[i])
	}
	stopMembers(answers, 0, 10)
	require.Contains(t, reportOn(answers).Summarize().DescribeUnlisted(), " 0 healthy")
}

func TestLearnerOverQuota(t *testing.T) {
	answers := manyAnswers(1)
	require.Equal(t, []string{"note learner m003"}, listProblems(reportOn(answers)))

	answers[3].Page.Faults = membership.OverQuota
	setSeries(&answers[3], "etcd_server_quota_backend_bytes", 10)
	setSeries(&answers[3], bytesInUse, 100)
	r := reportOn(answers)
	require.Equal(t, []string{"warning learner-over-quota m003"}, listProblems(r))
	require.NotContains(t, r.Problems[0].Command, "promote")
}
