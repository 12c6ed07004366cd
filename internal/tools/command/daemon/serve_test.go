package daemon

import (
	"bytes"
	"context"
	"errors"
	"log"
	"os"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/testkit/commandtest"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// TestStrayLogs: what a library prints becomes a line of ours, but for the trace of HTTP/2, which
// is Go's own text.
func TestStrayLogs(t *testing.T) {
	printed := func(godebug string) (ours int, plain string) {
		core, lines := observer.New(zap.InfoLevel)
		var buf bytes.Buffer
		log.SetOutput(&buf)
		defer log.SetOutput(os.Stderr)
		defer redirectGlobalLogs(config.Default(), zap.New(core), []string{"GODEBUG=" + godebug})()
		log.Print(`field ":authority"`)
		return lines.FilterMessage(`field ":authority"`).Len(), buf.String()
	}
	ours, plain := printed("madvdontneed=1")
	require.Equal(t, 1, ours)
	require.Empty(t, plain)

	ours, plain = printed("madvdontneed=1,http2debug=2")
	require.Zero(t, ours)
	require.True(t, strings.HasSuffix(plain, " field \":authority\"\n"), plain)
}

// TestServe: what serves ends with its own error, or by the signal that stops it.
func TestServe(t *testing.T) {
	failed := errors.New("no more memory")
	c := commandtest.New(t, "dolmen")
	err := serve(&c.Process, "info", func(context.Context, *zap.Logger) error { return failed })
	require.ErrorIs(t, err, failed)
	var exit *command.ExitError
	require.ErrorAs(t, err, &exit)
	require.Equal(t, command.StatusFailed, exit.Status)
	require.NoError(t, serve(&c.Process, "info", func(context.Context, *zap.Logger) error { return nil }))

	signals := make(chan os.Signal, 1)
	c.StopSignals = func() <-chan os.Signal { return signals }
	err = serve(&c.Process, "info", func(ctx context.Context, lg *zap.Logger) error {
		notifyReady(lg)
		signals <- syscall.SIGINT
		<-ctx.Done()
		return failed
	})
	require.Equal(t, command.SignalError(syscall.SIGINT), err)
	for _, line := range []string{
		"successfully notified init daemon", "received signal; shutting down", "did not stop cleanly",
	} {
		require.Contains(t, c.Errs.String(), line)
	}
}
