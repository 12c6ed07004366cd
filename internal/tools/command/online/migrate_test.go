package online

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/embed"
	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/tools/command"
	"github.com/dolmen-io/dolmen/internal/tools/migration/rolling"
)

// TestMigrate looks at a cluster of one member, which is in the place of another already, and does
// what is left to be done.
func TestMigrate(t *testing.T) {
	cfg := embed.NewConfig()
	cfg.Name, cfg.DataDir, cfg.StorageEngine = "a2", t.TempDir(), embed.EngineMemory
	m, err := embed.Start(t.Context(), cfg)
	require.NoError(t, err)
	defer func() { require.NoError(t, m.Close(t.Context())) }()
	address := m.Endpoints()[0]
	run := func(status int, args ...string) (out, errs string) {
		t.Helper()
		return run(t, address, status, append([]string{"migrate"}, args...)...)
	}

	draft, _ := run(command.StatusOK, "plan")
	require.Contains(t, draft, "# dolmen 3.7.5, leads\n- name: \"a2\"\n")
	_, rest, _ := strings.Cut(draft, "peer-urls: [")
	peer, _, _ := strings.Cut(rest, "]")

	dir := t.TempDir()
	file, stopped := filepath.Join(dir, "plan.yaml"), filepath.Join(dir, "stopped")
	plan := fmt.Sprintf(
		`{endpoints: ["%s"], members: [{name: a, peer-urls: ["http://127.0.0.1:1"], client-urls: ["http://127.0.0.1:2"],
  start: "exit 3", stop: "touch %s", replacement: {name: a2, peer-urls: ["%s"], client-urls: ["%s"], start: "true", stop: "true"}}]}`,
		address, stopped, peer, address)
	require.NoError(t, os.WriteFile(file, []byte(plan), 0o600))

	out, _ := run(command.StatusOK, "plan", "-f", file, "--json")
	var ahead forecast
	require.NoError(t, json.Unmarshal([]byte(out), &ahead))
	require.Equal(t, []string{"stop a"}, ahead.Steps)
	out, _ = run(command.StatusOK, "plan", "-w", "json")
	var drafted rolling.Plan
	require.NoError(t, json.Unmarshal([]byte(out), &drafted))
	require.Equal(t, "a2", drafted.Members[0].Name)

	out, _ = run(command.StatusOK, "plan", "-f", file)
	require.Contains(t, out, ", members: 1, voters that may fail: 0\n")
	require.Regexp(t, `\na2 +dolmen +3.7.5 +leader .* in place\n`, out)
	require.True(t, strings.HasSuffix(out, "\nSteps:\n  stop a\n"), out)

	out, errs := run(command.StatusFailed, "run", "-f", file)
	require.Contains(t, out, "\nApply these changes to the cluster at http")
	require.Equal(t, "Error: nothing was changed; answer y, or add --yes\n", errs)
	require.NoFileExists(t, stopped)
	out, _ = run(command.StatusOK, "run", "-f", file, "--yes")
	require.Equal(t, "stop a\nAll members of the plan are in place.\n", out)
	require.FileExists(t, stopped)

	out, _ = run(command.StatusOK, "status", "-f", file, "-w", "json")
	var rows []rolling.Row
	require.NoError(t, json.Unmarshal([]byte(out), &rows))
	require.Equal(t, "replaced by a2", rows[0].State)
	out, _ = run(command.StatusOK, "status", "-f", file)
	require.Regexp(t, `^MEMBER +KIND .*\na +- .* replaced by a2\n`, out)

	out, errs = run(command.StatusFailed, "back", "-f", file, "--yes") // the start command of a is wrong
	require.Contains(t, out, "start a\n")
	require.Contains(t, errs, "the start command of a failed: exit status 3")
}

// TestForecastOfEtcd36 says before anything is done that a plan ends the way back by which etcd 3.6
// would come.
func TestForecastOfEtcd36(t *testing.T) {
	old := rolling.PlannedMember{
		Name:       "a",
		PeerURLs:   []string{"http://127.0.0.1:1"},
		ClientURLs: []string{"http://127.0.0.1:2"},
	}
	joins := rolling.PlannedMember{
		Name:       "a2",
		PeerURLs:   []string{"http://127.0.0.1:3"},
		ClientURLs: []string{"http://127.0.0.1:4"},
	}
	p := &rolling.Plan{Members: []rolling.Replacement{{PlannedMember: old, Successor: joins}}}
	for version, told := range map[string]bool{"3.6.5": true, "3.7.5": false} {
		c := &rolling.Cluster{Leader: 1, Members: remote.Members{{
			Member:  membership.Member{ID: 1, Name: "a", PeerURLs: old.PeerURLs, ClientURLs: old.ClientURLs},
			Answers: true, Kind: remote.Etcd,
			MemberStatus: remote.MemberStatus{Leader: 1, Version: version},
		}}}
		var out bytes.Buffer
		var f migrateFlags
		require.NoError(t, f.printForecast(&out, &migration{plan: p, cluster: c}, f.newTask(p, rolling.ToDolmen)))
		require.Equal(t, told, strings.Contains(out.String(), "\na is the last etcd 3.6 member."), out.String())
	}
}

// TestMigrateReaches: what the plan does not say of how its cluster is reached comes from the
// environment, and a flag wins over both.
func TestMigrateReaches(t *testing.T) {
	const plain, secure = "http://127.0.0.1:2379", "https://127.0.0.1:2379"
	for _, tc := range []struct {
		environ, args  string
		plan           rolling.Plan
		user, password string
		cacert         string
	}{
		{"ETCDCTL_USER=root:a:b", "", rolling.Plan{}, "root", "a:b", ""},
		{"ETCDCTL_USER=root ETCDCTL_PASSWORD=pw", "", rolling.Plan{}, "root", "pw", ""},
		{"ETCDCTL_USER=root:pw", "", rolling.Plan{User: "root"}, "root", "pw", ""},
		{"ETCDCTL_USER=eve:pw ETCDCTL_PASSWORD=", "--password=x", rolling.Plan{User: "root"}, "root", "x", ""},
		{"ETCDCTL_USER=eve:pw", "--user=adam:x", rolling.Plan{User: "root"}, "adam", "x", ""},
		{"ETCDCTL_CACERT=a.pem", "", rolling.Plan{Endpoints: []string{plain}}, "", "", ""},
		{"ETCDCTL_CACERT=a.pem", "", rolling.Plan{Endpoints: []string{secure}}, "", "", "a.pem"},
		{"ETCDCTL_CACERT=a.pem", "", rolling.Plan{Endpoints: []string{secure}, CACert: "b.pem"}, "", "", "b.pem"},
		{"ETCDCTL_CACERT=a.pem", "--cacert=c.pem", rolling.Plan{Endpoints: []string{secure}, CACert: "b.pem"},
			"", "", "c.pem"},
	} {
		cmd := &cobra.Command{}
		f := migrateFlags{Process: &command.Process{Environ: strings.Fields(tc.environ)}}
		f.addCommonFlags(cmd, command.FormatSimple, command.FormatJSON)
		require.NoError(t, cmd.ParseFlags(append(strings.Fields(tc.args), "--file=plan.yaml")))
		password, err := f.completeAccess(&tc.plan)
		require.NoError(t, err, tc)
		require.Equal(t, []string{tc.user, tc.password, tc.cacert},
			[]string{tc.plan.User, password, tc.plan.CACert}, tc)
	}
}

// TestMigrateUserWithoutPassword: the user of the environment is not dropped if the password is
// missing.
func TestMigrateUserWithoutPassword(t *testing.T) {
	cmd, plan := &cobra.Command{}, rolling.Plan{}
	f := migrateFlags{Process: &command.Process{Environ: []string{"ETCDCTL_USER=root"}}}
	f.addCommonFlags(cmd, command.FormatSimple, command.FormatJSON)
	cmd.SetIn(strings.NewReader(""))
	_, err := f.completeAccess(&plan)
	require.ErrorContains(t, err, "the password of root is missing")
}

func TestMigrateRefuses(t *testing.T) {
	dir := t.TempDir()
	file := filepath.Join(dir, "plan.yaml")
	require.NoError(t, os.WriteFile(file, []byte("endpoints: []"), 0o600))
	for _, tc := range []struct {
		args   string
		status int
		says   string
	}{
		{"", command.StatusUsage, "a command is missing: plan, run, back or status"},
		{"run", command.StatusFailed, "name the plan with -f"},
		{"status -f " + file, command.StatusFailed, "members: none is named"},
		{"status -w xml", command.StatusUsage, "--write-out=xml is not a format"},
		{"plan --endpoints http://127.0.0.1:1", command.StatusFailed, "no member answers at"},
		{"plan --endpoints http://127.0.0.1:1 --user root", command.StatusFailed, "the password of root is missing"},
		{"plan --cacert absent", command.StatusFailed, "cacert, cert and key"},
	} {
		_, errs := run(t, "", tc.status, append([]string{"migrate"}, strings.Fields(tc.args)...)...)
		require.Contains(t, errs, tc.says, tc.args)
	}
	require.NoError(t, askConfirmation(&bytes.Buffer{}, strings.NewReader("Yes\n"), &remote.Access{}))
}
