package rolling

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

const validPlan = `
endpoints: [http://127.0.0.1:2379]
timeout: 90s
members:
- {name: a, peer-urls: [http://127.0.0.1:2380], client-urls: [http://127.0.0.1:2379], start: "true", stop: "true",
   replacement: {name: a2, peer-urls: [http://a2:2380], client-urls: [http://localhost:2379],
     listen-peer-urls: [http://0.0.0.0:2380], start: "true", stop: "true", clear: "true"}}
`

func TestRead(t *testing.T) {
	file := filepath.Join(t.TempDir(), "plan.yaml")
	require.NoError(t, os.WriteFile(file, []byte(validPlan), 0o600))
	p, err := ReadPlan(file)
	require.NoError(t, err)
	require.Equal(t, Duration(90*time.Second), p.Timeout)
	forth, back := p.Moves(ToDolmen), p.Moves(BackToEtcd)
	require.Equal(t, "a", forth[0].Leaves.Name)
	require.Equal(t, []string{"http://127.0.0.1:2380"}, forth[0].Leaves.ListenPeerURLs, "as its own address")
	require.Equal(t, []string{"http://0.0.0.0:2380"}, forth[0].Joins.ListenPeerURLs)
	require.Equal(t, "a", back[0].Joins.Name)

	_, err = ReadPlan(file + ".absent")
	require.ErrorIs(t, err, os.ErrNotExist)
	for _, tc := range []struct{ from, to, says string }{
		{"timeout", "time-out", `unknown field "time-out"`},
		{"90s", "90", ".timeout of type"},
		{"90s", "-1s", "-1s is not a valid timeout"},
		{"endpoints: [http://127.0.0.1:2379]", "endpoints: []", "endpoints: name at least one"},
		{"name: a2", "name: a", `members[0].replacement.name: members[0] has the name "a" too`},
		{"name: a2", `name: ""`, `members[0].replacement.name: is missing`},
		{"[http://a2:2380]", "[http://127.0.0.1:2380]",
			"members[0].replacement.peer-urls: members[0] has http://127.0.0.1:2380 too"},
		{"[http://a2:2380]", "[]", "members[0].replacement.peer-urls: "},
		{"http://localhost:2379", "http://a2:2379", "members[0].replacement.listen-client-urls: is missing"},
	} {
		require.NoError(t, os.WriteFile(file, []byte(strings.Replace(validPlan, tc.from, tc.to, 1)), 0o600))
		_, err := ReadPlan(file)
		require.ErrorContains(t, err, tc.says)
		require.ErrorContains(t, err, file)
	}
	_, err = parsePlan([]byte("endpoints: [x]\nmembers: []"))
	require.ErrorContains(t, err, "members: none is named")
}

// TestDraft is refused for what is empty in it, and for nothing else.
func TestDraft(t *testing.T) {
	text, err := Draft(&Plan{User: "root"}, healthyCluster(false, 2))
	require.NoError(t, err)
	_, err = parsePlan(text)
	require.Error(t, err)
	for line := range strings.Lines(err.Error()) {
		require.Regexp(t,
			`^members\[[012]\](\.replacement)?\.(start|stop|peer-urls|client-urls|listen-(peer|client)-urls): `, line)
	}
	filled := string(text)
	for _, name := range []string{"a", "b", "c"} {
		filled = strings.Replace(filled, "peer-urls: []", "peer-urls: [http://"+name+"2:2380]", 1)
		filled = strings.Replace(filled, "client-urls: []", "client-urls: [http://"+name+"2:2379]", 1)
	}
	filled = strings.NewReplacer(`start: ""`, "start: x", `stop: ""`,
		"stop: x\n    listen-peer-urls: [http://0.0.0.0:1]\n    listen-client-urls: [http://0.0.0.0:2]").Replace(filled)
	filled = strings.ReplaceAll(filled, "\n  stop: x\n    listen-peer-urls: [http://0.0.0.0:1]\n    listen-client-urls",
		"\n  stop: x\n  listen-peer-urls: [http://0.0.0.0:1]\n  listen-client-urls")
	p, err := parsePlan([]byte(filled))
	require.NoError(t, err, filled)
	require.Equal(t, "root", p.User)
	require.Equal(t, "b-new", p.Members[1].Successor.Name)
	require.Len(t, p.Endpoints, 3)
}

func TestReport(t *testing.T) {
	p := &Plan{}
	for _, m := range moves(3) {
		p.Members = append(p.Members, Replacement{m.Leaves, m.Joins})
	}
	c := healthyCluster(false, 1)
	c.Members = append(c.Members[1:], newMemberState(planMember("a2"), 8, voter),
		newMemberState(planMember("b2"), 9, ready), newMemberState(planMember("x"), 10, down))
	c.Members[3].Applied = 4000
	c.Leader = 8
	var lines []string
	for _, r := range DescribeMembers(p, c) {
		lines = append(lines, strings.Join([]string{r.Name, r.Role, r.State}, ", "))
		if r.Name == "b2" {
			require.Equal(t, uint64(1000), r.Behind)
		}
	}
	require.Equal(t, []string{
		"a, , replaced by a2", "a2, leader, in place",
		"b, voter, to be replaced by b2", "b2, learner, gets its data",
		"c, voter, to be replaced by c2", "c2, , is to replace c",
		"x, voter, stays; does not answer",
	}, lines)
}

// TestPage reads the plan that the documentation shows.
func TestPage(t *testing.T) {
	page, err := os.ReadFile("../../../../docs/migration-machines.md")
	require.NoError(t, err)
	_, text, found := strings.Cut(string(page), "```yaml\n")
	require.True(t, found)
	text, _, _ = strings.Cut(text, "```")
	p, err := parsePlan([]byte(text))
	require.NoError(t, err)
	require.Equal(t, "c-new", p.Members[0].Successor.Name)
}
