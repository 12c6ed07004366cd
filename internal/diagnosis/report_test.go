package diagnosis

import (
	"encoding/json"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// TestCommandsForStoppedMember: people see the start first, and scripts find the replacement in the
// field "command".
func TestCommandsForStoppedMember(t *testing.T) {
	for _, c := range []struct {
		name, command, advice string
		stopped               int
		isLearner             bool
	}{
		{"voter", "dolmen cluster replace a ", "is lost, replace it", 1, false},
		{"learner", "member remove 1", "is lost, remove it", 1, true},
		{"no quorum", "dolmen status", "Start it", 2, false},
	} {
		t.Run(c.name, func(t *testing.T) {
			caller := Caller{StatusCommand: "dolmen status"}
			report := caller.Report(linkedCluster("", func(a []Answer, list []*pb.Member) {
				list[0].IsLearner = c.isLearner
				for i := range a {
					if i < c.stopped {
						a[i] = Answer{Address: a[i].Address, Error: "connection refused"}
					} else {
						delete(a[i].Metrics, "etcd_network_active_peers")
						a[i].Page.Settings = map[string]Settings{"1": {SystemdUnit: "etcd"}}
						a[i].Serves = c.stopped < 2
					}
				}
			}))
			at := slices.IndexFunc(report.Problems, func(p Reported) bool { return p.Problem == "member-down" })
			require.GreaterOrEqual(t, at, 0)

			text, err := json.Marshal(report.ForScripts()[at])
			require.NoError(t, err)
			var fields map[string]string
			require.NoError(t, json.Unmarshal(text, &fields))
			require.Contains(t, fields["command"], c.command)
			require.Contains(t, fields["advice"], c.advice)
			require.Equal(t, "systemctl start etcd", fields["first_command"])
			require.Equal(t, "systemctl start etcd", report.Problems[at].Command)
		})
	}
}
