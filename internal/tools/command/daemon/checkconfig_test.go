package daemon

import (
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/server"
	"github.com/dolmen-io/dolmen/internal/server/start"
	"github.com/dolmen-io/dolmen/internal/testkit/commandtest"
	"github.com/dolmen-io/dolmen/internal/testkit/embedtest"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

func runCheckConfig(t *testing.T, args ...string) (status int, output string) {
	c := commandtest.New(t, "dolmen", append([]string{"check-config"}, args...)...)
	status = c.Run(CheckConfigCommand(&c.Process)).Status
	return status, c.Out.String() + c.Errs.String()
}

func TestCheckConfig(t *testing.T) {
	for _, test := range []struct {
		flags  string
		status int
		text   string
	}{
		{"", 0, "A new member would accept"},
		{"--help", 0, "Exit status"},
		{"--join=10.0.0.1 --insecure", 0, "would accept"},
		{"--join=a --listen-peer-urls=http://[::]:2380 --listen-client-urls=http://[::]:2379", 0, "would accept"},
		{"--join=10.0.0.1", 1, "or --insecure"},
		{"--join=10.0.0.1 --auto-tls", 1, "http://0.0.0.0:2380"},
		{"--audit-rules=/s/*=all", 1, "write /s/=all"},
		{"--backup-to=ftp://a", 1, "unknown scheme"},
		{"--auth-token=other", 1, "auth"},
		{"--client-cert-auth --cert-file=c --key-file=k --listen-metrics-urls=https://127.0.0.1:1", 1, "name their bundle"},
		{"--audit-log=.", 1, "is a directory"},
		{"--initial-cluster-state=existing", 1, "cannot fetch cluster info"},
		{"--removed-settings=crl", 1, "takes only"},
		{"--no-backup --backup-to=/b", 1, "contradicts"},
		{"--no-such-flag", 2, "not defined"},
		{"--cluster-key=missing", 3, "missing"},
	} {
		t.Run(test.flags, func(t *testing.T) {
			status, output := runCheckConfig(t, strings.Fields(test.flags)...)
			require.Equal(t, test.status, status, output)
			require.Contains(t, output, test.text)
			require.NoDirExists(t, "default.etcd")
		})
	}
}

// TestCheckConfigBesideMember checks other settings against the directory of a running member.
func TestCheckConfigBesideMember(t *testing.T) {
	dir := t.TempDir()
	m := embedtest.Start(t, "--data-dir="+dir, "--storage-engine=pebble", "--bcrypt-cost=4")
	check := func(environ []string, flags ...string) error {
		_, err := configCheck{args: append(flags, "--data-dir="+dir), environ: environ}.check(t.Context(), zap.NewNop())
		return err
	}

	require.NoError(t, check(nil, "--join=10.0.0.1"), "nothing says that it has not run that way")
	require.ErrorIs(t, check(nil, "--storage-engine=memory"), datadir.ErrMismatch)
	require.ErrorIs(t, check(nil, "--wal-dir="+t.TempDir()), datadir.ErrMismatch)
	require.ErrorContains(t, check(nil, "--join=10.0.0.1,10.0.0.2", "--expect=2"), "a cluster of only this member")
	require.ErrorIs(t, check(nil, "--image-defaults=dolmen", "--auto-tls"), start.ErrWouldLockOut)

	password := []string{"ETCD_ROOT_PASSWORD=sesame"}
	require.ErrorIs(t, check(password), start.ErrWouldLockOut)
	ctx := t.Context()
	client, err := m.Client()
	require.NoError(t, err)
	_, err = client.UserAdd(ctx, "root", "sesame")
	require.NoError(t, err)
	_, err = client.UserGrantRole(ctx, "root", "root")
	require.NoError(t, err)
	_, err = client.AuthEnable(ctx)
	require.NoError(t, err)
	require.NoError(t, check(password), "the change is only in the log")
	require.NoError(t, m.Close(ctx))
	require.NoError(t, check(password))
}

// TestCheckConfigOfQuota: a quota below the data is refused only if it is lower than before.
func TestCheckConfigOfQuota(t *testing.T) {
	slowtest.Skip(t)
	dir := "--data-dir=" + t.TempDir()
	check := func(quota string) error {
		_, err := configCheck{args: []string{dir, "--quota-backend-bytes=" + quota}}.check(t.Context(), zap.NewNop())
		return err
	}
	m := embedtest.Start(t, dir, "--storage-engine=pebble", "--quota-backend-bytes=8G")
	client, err := m.Client()
	require.NoError(t, err)
	for range 10 {
		_, err := client.Put(t.Context(), "k", strings.Repeat("v", 1<<20))
		require.NoError(t, err)
	}

	require.Eventually(t, func() bool { return errors.Is(check("8M"), server.ErrQuotaTooLow) },
		time.Minute, 100*time.Millisecond)
	require.NoError(t, check("1G"))

	require.NoError(t, m.Close(t.Context()))
	embedtest.Start(t, dir, "--storage-engine=pebble", "--quota-backend-bytes=8M")
	require.Eventually(t, func() bool { return check("8M") == nil }, time.Minute, 100*time.Millisecond)
}

// TestCheckConfigOfFile has the slips that etcd's parser lets pass.
func TestCheckConfigOfFile(t *testing.T) {
	const section = "client-transport-security:\n"
	for _, test := range []struct {
		file, flag string
		status     int
		text       string
	}{
		{file: "quota-backend-byte: 8GiB", status: 4, text: "did you mean quota-backend-bytes?"},
		{file: "backup: /b", status: 4, text: "the key backup is unknown"},
		{file: "name: a\nname: a", status: 4, text: "the key name is given twice"},
		{file: "log-level: info\nlog-level: warn", status: 4, text: "the key log-level is given twice"},
		{file: "backup-keep: 9d\nbackup-keep: 1d", status: 1, text: "backup-keep in lines 1 and 2"},
		{file: section + "  auto-tls: true\n" + section, status: 1, text: "discards client-transport-security.auto-tls"},
		{file: "debug: false", text: "Warning: the key is of an older version of etcd"},
		{file: "log-outputs: [missing/log]", status: 3, text: "cannot write its log"},
		{file: "name: a\ninitial-cluster: b=http://localhost:2380", status: 1, text: "couldn't find local name"},
		{file: "cluster-key: missing", status: 3, text: "missing"},
		{file: "cluster-key: missing", flag: "--skip-files", text: "would accept"},
		{file: strings.Repeat("# comment\n", 200_000), status: 1, text: "larger than"},
	} {
		t.Run(test.text, func(t *testing.T) {
			path := servertest.WriteFile(t, t.TempDir(), "a.yaml", []byte(test.file))
			status, output := runCheckConfig(t, strings.Fields(test.flag+" --config-file="+path)...)
			require.Equal(t, test.status, status, output)
			require.Contains(t, output, test.text)
		})
	}
}

// TestUnitProperties has the output of systemd 257. `make test-machine` runs the real one.
func TestUnitProperties(t *testing.T) {
	u := unit{
		"ExecStart": {`{ path=/usr/bin/dolmen ; argv[]=/usr/bin/dolmen --name a b --cors= --x={"a": 1} $MORE ; ` +
			`ignore_errors=no ; start_time=[n/a] ; stop_time=[n/a] ; pid=0 ; code=(null) ; status=0/0 }`},
		"User":             {"dolmen"},
		"ProtectHome":      {"yes"},
		"StateDirectory":   {"dolmen"},
		"WorkingDirectory": {"!/var/lib/dolmen"},
		"Environment":      {`A=b "B=/a \"b\""`},
		"EnvironmentFiles": {"/a b (ignore_errors=yes)", "/c (ignore_errors=no)"},
	}
	const text = "# not \"--name a\"\nExecStart=/usr/bin/dolmen --name \"a b\" \\\n --cors=\"\" --x='{\"a\": 1}' $MORE\n"

	shown := shownCommand.FindStringSubmatch(u.value("ExecStart"))
	require.Equal(t, "/usr/bin/dolmen", shown[1])
	require.Equal(t, []string{"--name", "a b", "--cors=", `--x={"a": 1}`, "$MORE"}, splitArguments(shown[2], text))
	require.Empty(t, splitArguments("", text))

	require.Equal(t, []string{
		"--property=User=dolmen", "--property=ProtectHome=yes", "--property=ReadWritePaths=-/var/lib/dolmen",
		"--property=WorkingDirectory=-/var/lib/dolmen", "--setenv=A=b", `--setenv=B=/a "b"`,
		"--property=EnvironmentFile=-/a b", "--property=EnvironmentFile=/c",
	}, u.listRunOptions())
}
