package rolling

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// TestDoneOnlyWithResult: whatever others have done to the members, a task is done only if the old
// members are gone, and the new ones vote and answer.
func TestDoneOnlyWithResult(t *testing.T) {
	planned := func(name string) PlannedMember {
		return PlannedMember{Name: name, PeerURLs: []string{"http://" + name + ":2380"}}
	}
	task := &Task{
		Moves:   []Move{{Leaves: planned("a"), Joins: planned("x")}, {Leaves: planned("b"), Joins: planned("y")}},
		stopped: map[string]bool{"a": true, "b": true},
	}

	const absent, learner, silent, voter = 0, 1, 2, 3
	var done [][4]int
	for bits := range 1 << 8 {
		c := &Cluster{Leader: 1}
		var states [4]int
		for i, m := range task.plannedMembers() {
			if states[i] = bits >> (2 * i) & 3; states[i] != absent {
				c.Members = append(c.Members, remote.Member{
					Member: membership.Member{
						ID: uint64(i + 1), PeerURLs: m.PeerURLs, IsLearner: states[i] == learner,
					},
					MemberStatus: remote.MemberStatus{Leader: 1}, Answers: states[i] != silent,
				})
			}
		}
		if s, err := task.NextStep(c); err == nil && s.Action == Done {
			done = append(done, states)
		}
	}
	require.Equal(t, [][4]int{{absent, voter, absent, voter}}, done)
}
