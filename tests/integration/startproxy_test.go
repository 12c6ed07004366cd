package integration

import (
	"io"
	"os/exec"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/tests/harness"
	"github.com/dolmen-io/dolmen/tests/harness/proc"
)

// proxy is a running grpc-proxy or gateway of Dolmen or etcd.
type proxy struct {
	address string
	process *proc.Process
}

func (p *proxy) log() string { return p.process.Output.String() }

// startProxy runs "grpc-proxy start" or "gateway start" of a program until the test ends. Dolmen's
// must stop at a signal without an error.
func startProxy(t *testing.T, kind harness.Kind, command string, args ...string) *proxy {
	t.Helper()
	program := harness.DolmenPath
	if kind == harness.Etcd {
		program = harness.EtcdPath
	}
	path, err := program()
	require.NoError(t, err)
	p := &proxy{address: servertest.Address(t)}
	first := []string{command, "start", "--listen-addr=" + p.address}
	if command == grpcProxy {
		first = append(first, "--advertise-client-url="+p.address) // which etcd's also connects to
	}
	cmd := exec.Command(path, append(first, args...)...)
	cmd.Args[0] = "etcd" // as a unit calls a replaced binary
	cmd.Env = append(cmd.Environ(), harness.QuickExit)
	cmd.Dir = t.TempDir()
	cmd.Stdout = io.Discard
	p.process = harness.StartProcess(t, cmd)
	_, err = p.process.AwaitLine(memberPatience, func(line string) bool {
		return strings.Contains(line, "started gRPC proxy") || strings.Contains(line, "ready to proxy client requests")
	})
	require.NoError(t, err, "start the proxy")

	t.Cleanup(func() {
		require.False(t, p.process.HasEnded(), "the proxy has ended")
		require.NoError(t, p.process.Stop(memberPatience))
		if kind != harness.Etcd {
			require.NotContains(t, p.log(), "did not stop cleanly")
		}
	})
	return p
}
