package integration

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// fails runs a command that must fail, and returns its output.
func (o *operator) fails(command string) string {
	o.Helper()
	out, err := o.run(command)
	require.Error(o, err, "%s: %s", command, out)
	return out
}

// TestLostPassword: the directory of one member is enough to give root a new password on all
// members, also on one of etcd and on one that is down.
func TestLostPassword(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, harness.Dolmen, 3, harness.ClusterOptions{Kinds: []harness.Kind{harness.Etcd}})
	o := newOperator(t, "--endpoints="+c.Endpoints()[1])
	for _, words := range []string{"put k kept", "user add root:lost", "user grant-role root root", "auth enable"} {
		o.must("dolmen ctl " + words + " " + o.flags)
	}
	require.Contains(t, o.fails("dolmen ctl get k --user=root:guess "+o.flags), "`dolmen reset-password`")
	require.Contains(t, o.fails("dolmen ctl get k "+o.flags), "name a user with --user")

	c.Members[2].Stop()
	const reset = "echo new | dolmen reset-password --bcrypt-cost=4 --data-dir="
	require.Contains(t, o.fails(reset+c.Members[0].DataDir), "is not the data directory of a Dolmen member")
	require.Contains(t, o.fails(reset+c.Members[2].DataDir), "start it as usual")
	o.must(reset + c.Members[1].DataDir)

	// A copy of a directory can have a request that no command waits for.
	left := filepath.Join(c.Members[2].DataDir, "member", "PASSWORD")
	require.NoError(t, os.WriteFile(left, []byte("$2a$04$"+strings.Repeat("a", 53)+"\n"), 0o600))
	c.Restart(2)
	require.Eventually(t, func() bool {
		_, err := os.Stat(left)
		return os.IsNotExist(err)
	}, answerPatience, answerPatience/1000)

	for _, endpoint := range c.Endpoints() {
		get := "dolmen ctl get k --endpoints=" + endpoint
		require.Contains(t, o.must(get+" --user=root:new"), "kept")
		require.Contains(t, o.fails(get+" --user=root:lost"), "authentication failed")
	}
}
