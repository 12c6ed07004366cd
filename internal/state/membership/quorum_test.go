package membership

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/engine"
)

// cluster returns a view of members 1, 2, ...: "s" has started, "-" has not, "l" is a learner.
func cluster(kinds string) *View {
	v := &View{}
	for i, kind := range kinds {
		m := Member{ID: uint64(i + 1), IsLearner: kind == 'l'}
		if kind == 's' {
			m.Name = fmt.Sprint("n", i+1)
		}
		v.members = append(v.members, m)
	}
	return v
}

// links returns the connections of member 1 to the others: "+" steadily connected, "~" just
// connected, "-" not connected.
func links(kinds string) func(uint64) ConnectionState {
	return func(id uint64) ConnectionState {
		kind := kinds[id-1]
		return ConnectionState{Connected: kind != '-', Stable: kind == '+'}
	}
}

func TestCheckAdd(t *testing.T) {
	for _, tc := range []struct {
		members, links string
		learner        bool
		want           error
	}{
		{"s", "+", false, nil},
		{"s", "+", true, nil},
		{"-", "+", false, ErrNotEnoughStarted}, // has not told its name yet
		{"-", "+", true, nil},
		{"s-", "+-", false, ErrNotEnoughStarted},
		{"s-", "+-", true, ErrUnhealthy},
		{"ss", "++", false, nil},
		{"ss", "+~", false, ErrUnhealthy},
		{"ss-", "+++", false, ErrNotEnoughStarted},
		{"sss", "+++", false, nil},
		{"sss", "++-", false, ErrUnhealthy},
		{"sss", "++-", true, ErrUnhealthy},
		{"sl", "+-", false, nil}, // a learner counts for nothing
		{"sl", "+-", true, nil},
		{"ssss", "+++-", false, nil},
	} {
		require.Equal(t, tc.want, cluster(tc.members).CheckAdd(tc.learner, 1, links(tc.links)), "%+v", tc)
	}
}

func TestCheckRemove(t *testing.T) {
	for _, tc := range []struct {
		members, links string
		id             uint64
		want           error
	}{
		{"s", "+", 1, ErrNotEnoughStarted},
		{"sl", "+-", 1, ErrNotEnoughStarted},
		{"sl", "+-", 2, nil},
		{"s-", "+-", 2, nil},
		{"s-", "+-", 1, ErrNotEnoughStarted},
		{"s-", "++", 2, nil},
		{"ss", "++", 1, nil},
		{"ss", "+-", 2, nil},
		{"ss", "+~", 2, ErrUnhealthy}, // it is there, but for how long?
		{"sss", "+++", 3, nil},
		{"sss", "++-", 3, nil},
		{"sss", "++-", 2, ErrUnhealthy},
		{"sss", "++-", 1, ErrUnhealthy},
		{"ss-", "++-", 2, ErrNotEnoughStarted},
		{"s", "+-", 9, nil}, // applying it says that there is none
	} {
		ask := links(tc.links + "---------")
		require.Equal(t, tc.want, cluster(tc.members).CheckRemove(tc.id, 1, ask), "%+v", tc)
	}
}

func TestCheckPromote(t *testing.T) {
	for members, want := range map[string]error{
		"sl":   nil,
		"-l":   ErrNotEnoughStarted,
		"ssl":  nil,
		"s-l":  nil,
		"s--l": ErrNotEnoughStarted,
		"--l":  ErrNotEnoughStarted,
	} {
		require.Equal(t, want, cluster(members).CheckPromote(), members)
	}
}

// TestTheLastVoterStays: raft cannot remove the last voter, so the table must reject that change.
func TestTheLastVoterStays(t *testing.T) {
	table := &Table{maxLearners: 1, view: cluster("sl")}
	var b engine.Batch
	require.ErrorIs(t, table.Apply(&b, Change{Kind: RemoveNode, ID: 1}), ErrLastVoter)
	require.NoError(t, table.Apply(&b, Change{Kind: RemoveNode, ID: 2}))
	require.ErrorIs(t, table.Apply(&b, Change{Kind: RemoveNode, ID: 1}), ErrLastVoter)
}

// TestConfirmations: each majority has one of those that were asked, unless no member has run.
func TestConfirmations(t *testing.T) {
	for voters, least := range map[int]int{2: 1, 3: 2, 4: 2, 5: 3} {
		members := []Member{{ID: 100, IsLearner: true}}
		for id := range voters {
			members = append(members, Member{ID: uint64(id + 1)})
		}
		require.Equal(t, []uint64{100}, new(Confirmations).Add(100, members), "they found the cluster")

		running := append([]Member(nil), members...)
		for i := 1; i < voters; i++ {
			running[i].ClientURLs = []string{"http://c"}
		}
		var c Confirmations
		require.Empty(t, c.Add(100, running), "a learner does not count")
		for asked := 1; asked < voters; asked++ {
			// A member that has been away all the time does not know that others have run.
			require.Equal(t, asked >= least, len(c.Add(uint64(asked), members)) == asked+1, "%d of %d voters",
				asked, voters)
		}

		var early Confirmations // another new member answers before it knows that others have run
		require.NotEmpty(t, early.Add(100, members))
		require.Empty(t, early.Add(100, running))
		require.Equal(t, running, CompleteRuns(members, early.Ran()))
	}
}
