package daemon

import (
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/testkit/embedtest"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// TestUnitKnowsHopeless: the unit asks for the status after which it does not start a member again.
func TestUnitKnowsHopeless(t *testing.T) {
	unit, err := os.ReadFile(filepath.Join("..", "..", "..", "..", "deploy", "dolmen.service"))
	require.NoError(t, err)
	require.Contains(t, string(unit), "\nEnvironment="+restartPreventEnv+"\n")
	require.Contains(t, string(unit), fmt.Sprintf("\nRestartPreventExitStatus=%d\n", statusConfigError))
}

// TestHopelessStarts: a unit that asks for it is told which starts fail until an operator changes
// something, and other units are not.
func TestHopelessStarts(t *testing.T) {
	loop := filepath.Join(t.TempDir(), "loop") // reading it fails, and not for want of a right
	require.NoError(t, os.Symlink(loop, loop))
	tests := map[string]struct {
		args     []string
		open     error
		status   int
		hopeless bool
	}{
		"a flag that does not exist":       {args: []string{"--nonsense"}, status: 2, hopeless: true},
		"a value that is refused":          {args: []string{"--heartbeat-interval", "0"}, status: 1, hopeless: true},
		"no configuration file":            {args: []string{"--config-file", "absent.yml"}, status: 1, hopeless: true},
		"an unreadable configuration file": {args: []string{"--config-file", loop}, status: 1},
		"an unreadable data directory":     {args: []string{"--data-dir", loop}, status: 1},
		"a log that cannot be opened":      {args: []string{"--log-outputs", filepath.Join(loop, "log")}, status: 1},
		"a log in an absent directory": {
			args:   []string{"--log-outputs", filepath.Join(filepath.Dir(loop), "absent", "log")},
			status: 1,
		},
		"data of another program": {open: fmt.Errorf("x: %w", datadir.ErrForeign), status: 1, hopeless: true},
		"data of another engine":  {open: fmt.Errorf("x: %w", datadir.ErrMismatch), status: 1, hopeless: true},
		"data of another user": {
			open:     &fs.PathError{Op: "open", Path: "x", Err: syscall.EACCES},
			status:   1,
			hopeless: true,
		},
		"no such member": {
			open:     fmt.Errorf("%w a", config.ErrNameNotListed),
			status:   1,
			hopeless: true,
		},
		"a text that only resembles it": {open: errors.New("read /couldn't find local name: timeout"), status: 1},
		"a port in use":                 {open: fmt.Errorf("listen: %w", syscall.EADDRINUSE), status: 1},
		"a full disk":                   {open: fmt.Errorf("write: %w", syscall.ENOSPC), status: 1},
	}
	for name, tt := range tests {
		t.Run(name, func(t *testing.T) {
			for _, called := range []string{"dolmen", "etcd"} {
				for _, environ := range [][]string{nil, {"NOTIFY_SOCKET=/run/systemd/notify"}, {restartPreventEnv}} {
					v := invoke(t, called, tt.args...)
					v.Environ, v.open = environ, opens(nil, tt.open)
					want := tt.status
					if tt.hopeless && slices.Contains(environ, restartPreventEnv) {
						want = statusConfigError
					}
					require.Equal(t, command.Outcome{Status: want}, v.run(), "%s %v", called, environ)
				}
			}
		})
	}
}

// TestHopelessFailures: a member that finds its data unusable while it runs is not restarted.
func TestHopelessFailures(t *testing.T) {
	for err, want := range map[error]int{
		datadir.ErrOutvoted:                         statusConfigError,
		consensus.ErrLostEntries:                    statusConfigError,
		engine.ErrCorrupt:                           statusConfigError,
		errors.Join(engine.ErrCorrupt, syscall.EIO): command.StatusFailed,
		syscall.ENOSPC:                              command.StatusFailed,
	} {
		m, v := newFakeMember(), invoke(t, "dolmen")
		m.err = err
		close(m.done)
		v.Environ, v.open = []string{restartPreventEnv}, opens(m, nil)
		require.Equal(t, command.Outcome{Status: want}, v.run(), "%v", err)
	}
}

// TestHeadlines starts members that cannot start, and looks at the first line that is more than a
// warning.
func TestHeadlines(t *testing.T) {
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer func() { require.NoError(t, taken.Close()) }()
	const free = "http://127.0.0.1:0"
	for _, tc := range []struct {
		name, headline, reason string
		args                   []string
	}{
		{"port in use", "the member cannot listen on its addresses", "address already in use",
			[]string{"--listen-client-urls=http://" + taken.Addr().String(), "--advertise-client-urls=" + free}},
		{"bad certificate", "the certificates cannot be loaded", "bad.pem",
			[]string{
				"--listen-client-urls=https://127.0.0.1:0", "--advertise-client-urls=https://127.0.0.1:0",
				"--cert-file=bad.pem", "--key-file=bad.pem",
			}},
		{"directory of another program", "data directory cannot be used", "member", []string{"--data-dir=other"}},
		{"unknown token", "discovery failed", "size key not found",
			[]string{"--discovery-token=unknown", "--discovery-endpoints=" + embedtest.Start(t).Endpoints()[0]}},
		{"name that is not in the cluster", "the member cannot start", `couldn't find local name "a"`,
			[]string{"--name=a", "--initial-cluster=b=" + free}},
	} {
		for _, name := range []string{"dolmen", command.EtcdName} {
			t.Run(fmt.Sprintf("%s as %s", tc.name, name), func(t *testing.T) {
				v := invoke(t, name,
					append([]string{"--name=b", "--listen-peer-urls=" + free, "--initial-advertise-peer-urls=" + free,
						"--listen-client-urls=" + free, "--advertise-client-urls=" + free, "--storage-engine=memory"},
						tc.args...)...)
				v.open = newOpener(nil)
				require.NoError(t, os.WriteFile("bad.pem", []byte("no certificate"), 0o600))
				require.NoError(t, os.Mkdir("other", 0o700))
				require.NoError(t, os.WriteFile("other/member", nil, 0o600))
				require.Equal(t, command.Outcome{Status: command.StatusFailed}, v.run())
				lines := v.lines(t)
				first := lines[len(lines)-1]
				for _, line := range lines {
					if level := line["level"]; level == "error" || level == "fatal" {
						first = line
						break
					}
				}
				require.Equal(t, tc.headline, first["msg"])
				require.Contains(t, first["error"], tc.reason)
				if name == command.EtcdName && tc.headline != dataDirUnusable {
					require.Equal(t, "discovery failed", lines[len(lines)-1]["msg"])
				}
			})
		}
	}
}
