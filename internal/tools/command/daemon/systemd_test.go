package daemon

import (
	"context"
	"net"
	"os"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/engine/engines"
	"github.com/dolmen-io/dolmen/internal/server"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
)

// listenAsSystemd returns a function that waits for the next notification of this process.
func listenAsSystemd(t *testing.T) (next func() string) {
	// The name is relative, because the path of a socket must be short.
	socket, err := net.ListenUnixgram("unixgram", &net.UnixAddr{Name: "notify", Net: "unixgram"})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, socket.Close()) })
	t.Setenv("NOTIFY_SOCKET", "notify")
	return func() string {
		require.NoError(t, socket.SetReadDeadline(time.Now().Add(30*time.Second)))
		message := make([]byte, 4096)
		n, err := socket.Read(message)
		require.NoError(t, err)
		return string(message[:n])
	}
}

// TestSystemdLearnsOfWaits: "systemctl status" shows what a starting member waits for, whatever the
// level of the log.
func TestSystemdLearnsOfWaits(t *testing.T) {
	a, b := "http://"+servertest.Address(t), "http://"+servertest.Address(t)
	flagsOf := func(name, peerURL string) []string {
		client := "http://" + servertest.Address(t)
		return []string{
			"--name=" + name, "--data-dir=" + name,
			"--listen-peer-urls=" + peerURL, "--initial-advertise-peer-urls=" + peerURL,
			"--listen-client-urls=" + client, "--advertise-client-urls=" + client,
			"--initial-cluster=a=" + a + ",b=" + b,
			"--heartbeat-interval=10", "--election-timeout=100", "--log-level=error",
		}
	}

	v, signals, ended := invoke(t, "dolmen", flagsOf("a", a)...), make(chan os.Signal, 1), make(chan struct{})
	next := listenAsSystemd(t)
	v.StopSignals = func() <-chan os.Signal { return signals }
	v.open = func(ctx context.Context, cfg *config.Config, lg *zap.Logger) (runningMember, error) {
		return server.Open(ctx, cfg, lg)
	}
	go func() {
		defer close(ended)
		v.run()
	}()
	defer func() {
		signals <- syscall.SIGTERM
		<-ended
	}()
	// The first status can precede the entries that add the members.
	for message := ""; message != "STATUS=Waiting for a quorum, 2 of 2 voters; no connection to b"; {
		message = next()
		require.Contains(t, message, "STATUS=Waiting for a quorum")
	}

	cfg, _, err := config.Parse(flagsOf("b", b), nil, engines.DescribeAll())
	require.NoError(t, err)
	other, err := server.Open(t.Context(), cfg, zap.NewNop())
	require.NoError(t, err)
	defer func() { require.NoError(t, other.Stop(context.Background())) }()
	for message := next(); message != "READY=1"; message = next() {
		require.Contains(t, message, "STATUS=Waiting for a quorum")
	}
	require.Equal(t, "STATUS=", next(), "the wait is over")
}
