package daemon

import (
	"context"
	"io"
	"net/url"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// readyOnce is a member that ends when the program has handled its readiness.
type readyOnce struct {
	*fakeMember
	calls int
}

func (m *readyOnce) Done() <-chan struct{} {
	if m.calls++; m.calls == 2 {
		close(m.done)
	}
	return m.done
}

// showStart returns what the start of a member writes to standard error.
func showStart(t *testing.T, name string, isTerminal bool, args ...string) string {
	v := invoke(t, name, args...)
	v.Terminal, v.Stdout = isTerminal, io.Discard
	v.open = func(_ context.Context, cfg *config.Config, lg *zap.Logger) (runningMember, error) {
		lg.Named("raft").Info("became leader")
		lg.Named("raft").Warn("raft's warning")
		lg.With(zap.Int("n", 1)).Info("starting local member")
		lg.Info("converting a directory")
		lg.Warn("the disk is slow")
		m := &readyOnce{fakeMember: newFakeMember()}
		m.advertised = cfg.AdvertiseClientURLs
		if len(cfg.Join) > 0 {
			m.advertised = []url.URL{{Scheme: "http", Host: "127.0.0.9:2379"}}
		}
		close(m.ready)
		return m, nil
	}
	require.Equal(t, command.Outcome{}, v.run())
	return v.errs.String()
}

func TestTerminalHidesRoutine(t *testing.T) {
	const advice = "not recommended for production"
	for _, tc := range []struct {
		args, typed string
		hasAdvice   bool
	}{
		{"", "ctl put greeting hello", false},
		{
			"--listen-client-urls=http://127.0.0.1:7 --advertise-client-urls=http://127.0.0.1:7",
			"ctl put greeting hello --endpoints=http://127.0.0.1:7", false,
		},
		{"--standby-of=127.0.0.1:7", "status", false},
		{"--listen-peer-urls=http://0.0.0.0:2380", "status", true},
		{"--join=127.0.0.9", "status --endpoints=http://127.0.0.9:2379", true},
	} {
		shown := showStart(t, "dolmen", true, strings.Fields(tc.args)...)
		require.Regexp(t, `(?s)raft's warning.*converting a directory.*the disk is slow.*`+
			`\nDolmen \S+ is ready\. In another terminal, type: bin/dolmen `+tc.typed+`\n$`, shown)
		require.NotRegexp(t, "became leader|starting local member|Running: ", shown)
		require.Equal(t, tc.hasAdvice, strings.Contains(shown, advice), shown)
	}
}

func TestOtherLogsStayWhole(t *testing.T) {
	for _, shown := range []string{
		showStart(t, "dolmen", false),
		showStart(t, "etcd", true),
		showStart(t, "dolmen", true, "--log-format=console"),
		showStart(t, "dolmen", true, "--log-level=debug"),
		showStart(t, "dolmen", true, "--log-outputs=stderr,stdout"),
	} {
		require.Regexp(t, "(?s)not recommended for production.*became leader.*starting local member", shown)
		require.NotContains(t, shown, "is ready")
	}
}
