package integration

import (
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// securityStatus runs dolmen status --security. It returns the exit status, and for each member the
// checks by their states, as in "m0 open".
func (o *operator) securityStatus(flags string) (status int, checks map[string][]string) {
	o.Helper()
	out, err := o.run("dolmen status --security --json " + flags)
	if exit := (*exec.ExitError)(nil); errors.As(err, &exit) {
		status = exit.ExitCode()
	}

	var report struct {
		Checks []struct {
			Check                 string
			Open, Closed, Unknown []string
		}
	}
	require.NoError(o, json.Unmarshal([]byte(out), &report), out)
	checks = map[string][]string{}
	for _, c := range report.Checks {
		for state, members := range map[string][]string{" open": c.Open, " closed": c.Closed, " unknown": c.Unknown} {
			for _, m := range members {
				checks[m+state] = append(checks[m+state], c.Check)
			}
		}
	}
	return status, checks
}

// TestSecurityWithOneAuthority checks a member of etcd, m0, and two of Dolmen. All have one
// authority for both ports.
func TestSecurityWithOneAuthority(t *testing.T) {
	t.Parallel()
	files := harness.NewTLSFiles(t)
	args := files.ArgsWithClients()
	for _, arg := range files.ArgsWithClients() {
		args = append(args, "--peer-"+strings.TrimPrefix(arg, "--"))
	}
	c := harness.StartCluster(t, harness.Dolmen, 3, harness.ClusterOptions{
		Options: harness.Options{Args: args, TLS: files.Authority.ClientConfig(files.Authority.Issue("root", nil))},
		Kinds:   []harness.Kind{harness.Etcd}, PeerTLS: true,
	})
	as := func(user string) string {
		cert, key := files.Authority.Issue(user, nil).WriteFiles(files.Dir, user)
		return "--endpoints=" + c.Members[1].URL() + " --cacert=" + files.CAFile + " --cert=" + cert + " --key=" + key
	}
	o, root, guest := newOperator(t, ""), as("root"), as("guest")

	_, checks := o.securityStatus(root)
	require.Contains(t, checks["m0 open"], "authentication")
	require.Contains(t, checks["m1 open"], "authentication")

	for _, command := range []string{
		"user add root --no-password", "user add guest --no-password", "user grant-role root root", "auth enable",
	} {
		out, err := o.run("dolmen ctl --command-timeout=1m " + root + " " + command)
		require.NoError(t, err, out)
	}
	lax := []string{"shared-authority", "debug-paths", "empty-passwords", "lasting-access", "audit-off"}
	require.EventuallyWithT(t, func(t *assert.CollectT) {
		status, checks := o.securityStatus(root)
		require.Equal(t, 1, status)
		require.Equal(t, lax, checks["m0 open"])
		require.Equal(t, []string{"key-file", "authentication", "backup-encryption", "backup-clear-text"},
			checks["m0 closed"])
		require.Equal(t, []string{"shared-authority", "debug-paths", "lasting-access", "audit-off", "audit-drops"},
			checks["m2 open"])
		require.Empty(t, checks["m2 unknown"])
	}, memberPatience, 100*time.Millisecond)

	// A user without rights learns nothing.
	status, checks := o.securityStatus(guest)
	require.Equal(t, 3, status)
	for state := range checks {
		require.Contains(t, state, " unknown")
	}
	const note = "A client's certificate can be used at the peer port, which gives access to all data.\n"
	out, _ := o.run("dolmen status " + guest)
	require.NotContains(t, out, note)

	// The command that plain status prints works.
	o.flags = root
	out, _ = o.run(o.advice("A client's certificate can be used at the peer port"))
	require.Contains(t, out, "\nshared-authority: a client's certificate can be used at the peer port")

	c.Members[2].Kill()
	status, checks = o.securityStatus(root + " --accept=audit-drops," + strings.Join(lax, ","))
	require.Equal(t, 3, status)
	require.Empty(t, checks["m2 closed"])
}

func TestDebugPaths(t *testing.T) {
	t.Parallel()
	for strict, profiles := range map[string]int{"false": http.StatusOK, "true": http.StatusNotFound} {
		m := harness.Start(t, harness.Dolmen, harness.Options{
			Args: []string{"--log-level=debug", "--initial-cluster-token=hunter2", "--strict-security=" + strict},
		})
		for path, want := range map[string]int{"/debug/vars": http.StatusOK, "/debug/pprof/cmdline": profiles} {
			resp, err := m.HTTPClient().Get(m.URL() + path)
			require.NoError(t, err)
			body, err := io.ReadAll(resp.Body)
			require.NoError(t, errors.Join(err, resp.Body.Close()))

			require.Equal(t, want, resp.StatusCode, path)
			require.NotContains(t, string(body), "hunter2")
			require.Equal(t, want == http.StatusOK, strings.Contains(string(body), "--initial-cluster-token=***"))
		}
	}
}
