package integration

import (
	"bytes"
	"context"
	"io"
	"os/exec"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/tests/harness"
)

// proxy is a running grpc-proxy or gateway of Dolmen or etcd.
type proxy struct {
	address string
	ready   chan struct{}

	mu    sync.Mutex
	text  bytes.Buffer
	began bool
}

// Write keeps a part of the log and looks for the line that says that the proxy serves.
func (p *proxy) Write(part []byte) (int, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.text.Write(part)
	if text := p.text.String(); !p.began &&
		(strings.Contains(text, "started gRPC proxy") || strings.Contains(text, "ready to proxy client requests")) {
		p.began = true
		close(p.ready)
	}
	return len(part), nil
}

func (p *proxy) log() string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.text.String()
}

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
	p := &proxy{address: servertest.Address(t), ready: make(chan struct{})}
	ctx, cancel := context.WithTimeout(t.Context(), memberPatience)
	defer cancel()
	first := []string{command, "start", "--listen-addr=" + p.address}
	if command == grpcProxy {
		first = append(first, "--advertise-client-url="+p.address) // which etcd's also connects to
	}
	cmd := exec.Command(path, append(first, args...)...)
	cmd.Args[0] = "etcd" // as a unit calls a replaced binary
	cmd.Env = append(cmd.Environ(), harness.QuickExit)
	cmd.Dir = t.TempDir()
	cmd.Stdout, cmd.Stderr = io.Discard, p
	cmd.SysProcAttr = harness.ChildAttributes()
	require.NoError(t, cmd.Start())
	ended := make(chan error, 1)
	go func() { ended <- cmd.Wait() }()
	select {
	case <-p.ready:
	case err := <-ended:
		require.FailNow(t, "the proxy has ended", "%v\n%s", err, p.log())
	case <-ctx.Done():
		_ = cmd.Process.Kill()
		require.FailNow(t, "the proxy does not start", "%v\n%s", <-ended, p.log())
	}
	t.Cleanup(func() {
		require.NoError(t, cmd.Process.Signal(syscall.SIGTERM))
		<-ended
		if kind != harness.Etcd {
			require.NotContains(t, p.log(), "did not stop cleanly")
		}
		if t.Failed() {
			t.Logf("%s %s:\n%s", kind, command, p.log())
		}
	})
	return p
}
