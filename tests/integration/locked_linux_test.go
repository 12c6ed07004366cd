package integration

import (
	"os/exec"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/tests/harness"
	"github.com/dolmen-io/dolmen/tests/harness/site"
)

// A member that has lost its key must not serve other machines. It has a network of its own,
// because it listens on all addresses.
func TestMemberWithoutItsKey(t *testing.T) {
	t.Parallel()
	network, remove, err := site.NewNetwork()
	if err != nil {
		t.Skipf("no network namespace: %v", err)
	}
	t.Cleanup(remove)
	out, err := network.Command(t.Context(), "ip", "address", "add", "10.0.0.1/32", "dev", "lo").CombinedOutput()
	require.NoError(t, err, "%s", out)

	dolmen, err := harness.DolmenPath()
	require.NoError(t, err)
	key, dir := harness.NewClusterKey(t), t.TempDir()
	m := harness.NewMember(t, "a")
	start := func(flags ...string) error {
		m.Kill()
		cmd := network.Command(t.Context(), slices.Concat([]string{dolmen, "--name=a", "--data-dir=" + dir}, flags)...)
		cmd.Env = []string{"RESTART_PREVENT_EXIT_STATUS=78"}
		m.Launch(cmd)
		return m.Await()
	}
	const join, expect, force = "--join=10.0.0.1", "--expect=1", "--force-new-cluster"
	require.Error(t, start(join, expect))
	require.Contains(t, m.Log(), "or --insecure")
	require.NoDirExists(t, dir+"/member")
	require.NoError(t, start(join, expect, key.Flag()))

	for _, flags := range [][]string{
		{join, expect},
		{join, expect, force, "--listen-client-urls=127.0.0.1:2379"},
		{"--listen-client-urls=0.0.0.0:2379", "--advertise-client-urls=10.0.0.1:2379"},
		{"--image-defaults=dolmen"},
	} {
		require.Error(t, start(flags...), flags)
		var exit *exec.ExitError
		require.ErrorAs(t, m.Process().Wait(), &exit, flags)
		require.Equal(t, 78, exit.ExitCode(), flags)
		require.Regexp(t, "--cluster-key.*cert-file", m.Log(), flags)
	}

	require.Error(t, start(join, expect, "--peer-auto-tls"), "the client port has had TLS too")
	const plainClients = "--listen-client-urls=http://0.0.0.0:2379"
	require.Error(t, start(join, expect, "--peer-auto-tls", plainClients), "the peer port has demanded certificates")
	require.NoError(t, start(join, expect, "--peer-auto-tls", "--peer-client-cert-auth=false", plainClients),
		"peer TLS beside a plain client port")

	require.NoError(t, start(join, expect, "--listen-client-urls=http://0.0.0.0:2379",
		"--listen-peer-urls=http://0.0.0.0:2380"), "the operator has written http")
	require.NoError(t, m.AwaitLog("this member runs without TLS"))
	require.NotContains(t, m.Log(), "member update")

	require.NoError(t, start(force), "a rescue on localhost")
}
