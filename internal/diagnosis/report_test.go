package diagnosis

import (
	"encoding/json"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/protocol"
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
						a[i].Page.Settings = map[string]protocol.Settings{"1": {protocol.SystemdUnit: "etcd"}}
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

func TestAdviceWithoutMajority(t *testing.T) {
	report := func(others ...*pb.Member) []Reported {
		list := append(others, &pb.Member{ID: 1, Name: "a", ClientURLs: []string{"http://a"}})
		answer := Answer{Address: "http://a", ID: "1", List: list, Metrics: series("etcd_server_has_leader", 0)}
		return new(Caller).Report(NewCluster([]Answer{answer}, time.Now())).Problems
	}
	t.Run("the others may be a majority", func(t *testing.T) {
		require.Contains(t, report(&pb.Member{ID: 2, Name: "b"}, &pb.Member{ID: 3, Name: "c"})[0].Sentence, "cut off")
	})
	t.Run("a mistyped member add", func(t *testing.T) {
		found := report(&pb.Member{ID: 2})
		require.Len(t, found, 2)
		require.NotContains(t, found[0].Sentence, "cut off")
		require.Equal(t, "never-ran", found[1].Problem)
		require.Empty(t, found[1].Command, "a removal would time out")
	})
}

// TestContactHasData: if no read has succeeded, a member that has lost its data is the last choice.
func TestContactHasData(t *testing.T) {
	withApplied := func(index float64) *Member {
		m := &Member{}
		m.Metrics = NewMetrics(map[string]float64{"etcd_server_proposals_applied_total": index})
		return m
	}
	wiped, sound := withApplied(0), withApplied(50)
	require.Same(t, sound, ChooseContact([]*Member{wiped, sound}))
}
