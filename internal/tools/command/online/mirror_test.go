package online

import (
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/spf13/cobra"
	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/tools/command"
	"github.com/dolmen-io/dolmen/internal/tools/migration/mirror"
)

// TestMirrorLine: a terminal has one line, a log one for each step, and what goes wrong is told
// once.
func TestMirrorLine(t *testing.T) {
	show := func(terminal bool) string {
		var out strings.Builder
		l := progressLine{out: &out, terminal: terminal}
		l.showProgress(mirror.Progress{Step: "starting"})
		l.showProgress(mirror.Progress{
			Step: "starting",
			Err:  errors.New("rpc error: code = Unavailable desc = no leader"),
		})
		l.showProgress(mirror.Progress{
			Step: "starting",
			Err:  errors.New("rpc error: code = Unavailable desc = no leader"),
		})
		l.showProgress(mirror.Progress{
			Step:     "following",
			Revision: 7,
			Behind:   3,
			Lag:      1234 * time.Millisecond,
			Leases:   2,
			Compared: 9,
		})
		l.clearLine()
		return out.String()
	}
	const first = "starting: revision 0, 0 behind (0s), 0 leases"
	const last = "following: revision 7, 3 behind (1.2s), 2 leases, 9 keys compared"
	lines := strings.Split(show(false), "\n")
	require.Len(t, lines, 4)
	for i, want := range []string{first, "trying again: no leader", last} {
		_, text, _ := strings.Cut(lines[i], " ")
		require.Equal(t, want, text)
	}
	terminal := show(true)
	require.Equal(t, 1, strings.Count(terminal, "\n"))
	require.Contains(t, terminal, "\r"+first)
	require.Contains(t, terminal, "\r"+last)
	require.True(t, strings.HasSuffix(terminal, "\r\x1b[K"))
}

// TestMirrorOfEnvironment: without --from the old cluster is the one that etcdctl would ask, and
// with it none of that counts.
func TestMirrorOfEnvironment(t *testing.T) {
	environ := []string{
		"ETCDCTL_ENDPOINTS=10.0.0.1:2379, 10.0.0.2:2379", "ETCDCTL_USER=root:secret", "ETCDCTL_CACERT=absent.pem",
	}
	var f clusterFlags
	require.NoError(t, f.useEnvironment(environ))
	require.Equal(t, remote.Access{
		Endpoints: []string{"10.0.0.1:2379", "10.0.0.2:2379"},
		User:      "root:secret",
		CACert:    "absent.pem",
	}, f.Access)
	given := remote.Access{Endpoints: []string{"10.0.0.3:2379"}}
	f.Access = given
	require.NoError(t, f.useEnvironment(environ))
	require.Equal(t, given, f.Access)
}

// TestMirrorUserFromEnvironment: no password needs to stand on the command line.
func TestMirrorUserFromEnvironment(t *testing.T) {
	var f clusterFlags
	f.addFlags(&cobra.Command{}, "from", "old", []string{"MIRROR_FROM_USER=root:secret:with colon"})
	f.Endpoints = []string{"127.0.0.1:1"}
	cfg, err := f.clientConfig()
	require.NoError(t, err)
	require.Equal(t, "root", cfg.Username)
	require.Equal(t, "secret:with colon", cfg.Password)
	require.Nil(t, cfg.TLS)
}

// TestMirrorRefuses: a call that cannot do what it says ends before a cluster is asked.
func TestMirrorRefuses(t *testing.T) {
	for args, want := range map[string]string{
		"":                           "--from is missing: give the client addresses",
		"--from a:1":                 "--to is missing: give the client addresses",
		"--from a:1 --no-fence":      "--no-fence and --keep-leases need --cut-over",
		"--from a:1 --from-cert x":   "--from-cert and --from-key must be used together",
		"--from a:1 --from-user x":   "--from-user has no password; give name:password",
		"--from a:1 --from-cacert x": "use --from-cacert, --from-cert and --from-key: ",
	} {
		_, errs := run(t, "", command.StatusUsage, append([]string{"mirror"}, strings.Fields(args)...)...)
		require.Contains(t, errs, want, args)
	}
}
