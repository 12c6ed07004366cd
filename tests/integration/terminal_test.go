package integration

import (
	"os"
	"os/exec"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/tests/harness"
)

// TestTerminalWithTwoClusters uses the contexts of Dolmen and of etcd, beside exported variables
// that no cluster would accept.
func TestTerminalWithTwoClusters(t *testing.T) {
	t.Parallel()
	program, err := harness.DolmenPath()
	require.NoError(t, err)
	home := t.TempDir()
	contexts := home + "/.config/dolmen/contexts"
	require.NoError(t, os.MkdirAll(contexts, 0o700))
	environ := []string{"HOME=" + home, "PATH=" + os.Getenv("PATH"), "EDITOR=echo edited >",
		"ETCDCTL_ENDPOINTS=" + servertest.Address(t), "ETCDCTL_USER=no-password", "DOLMEN_CLUSTER_KEY=absent"}

	for name, kind := range map[string]harness.Kind{"ours": harness.SubjectKind(), "theirs": harness.Etcd} {
		member := harness.Start(t, kind, harness.Options{})
		servertest.WriteFile(t, contexts, name+".env", []byte("ETCDCTL_ENDPOINTS="+member.Endpoint()))
		run := func(args ...string) string {
			cmd := exec.CommandContext(t.Context(), program, args...)
			cmd.Dir, cmd.Env = home, append(environ, "DOLMEN_CONTEXT="+name)
			out, err := cmd.CombinedOutput()
			require.NoError(t, err, "%v: %s", args, out)
			return string(out)
		}

		run("ctl", "put", "/app/"+name, "old")
		run("edit", "/app/"+name, "--yes")
		run("export", "--prefix", "/app/", "-o", name+".json")
		run("--context", name, "ctl", "put", "/app/jobs/1", "")
		require.Regexp(t, `(?s)6 B +- +/app/`+name, run("ls", "/app"))
		require.Regexp(t, ` 1 +- +- +/app/jobs/`, run("ls", "/app"))
		require.Contains(t, run("__complete", "ctl", "get", "/app/j"), "/app/jobs/\n")
		require.Contains(t, run("__complete", "ls", "--context", ""), name+"\n")

		run("import", name+".json", "--prefix", "/app/", "--prune", "--yes")
		require.Equal(t, "/app/"+name+"\nedited\n", run("ctl", "get", "--prefix", "/"))
	}
}
