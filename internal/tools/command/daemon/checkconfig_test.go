package daemon

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/server/start"
	"github.com/dolmen-io/dolmen/internal/testkit/commandtest"
	"github.com/dolmen-io/dolmen/internal/testkit/embedtest"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/internal/tools/migration/inplace/launch"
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
		_, err := checkConfig(t.Context(), &launch.Spec{Args: append(flags, "--data-dir="+dir), Environ: environ})
		return err
	}

	require.NoError(t, check(nil, "--join=10.0.0.1"), "nothing says that it has not run that way")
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

func TestCheckConfigOfUnit(t *testing.T) {
	// The process stands for a member without flags.
	bin, work := t.TempDir(), t.TempDir()
	process := exec.CommandContext(t.Context(), "cat")
	input, err := process.StdinPipe()
	require.NoError(t, err)
	require.NoError(t, process.Start())
	defer func() { _, _ = input.Close(), process.Wait() }()

	variables := servertest.WriteFile(t, bin, "dolmen.env", []byte("DOLMEN_CONFIG_FILE=a.yaml\n"))
	servertest.WriteFile(t, work, "a.yaml", []byte("name: a"))
	show := func(pid int, environment string) {
		script := fmt.Sprintf("#!/bin/sh\ncat <<'END'\nMainPID=%d\nEnvironment=%s\nWorkingDirectory=%s\n"+
			"EnvironmentFiles=%s (ignore_errors=no)\nEnvironmentFiles=/missing (ignore_errors=yes)\nEND\n",
			pid, environment, work, variables)
		require.NoError(t, os.WriteFile(filepath.Join(bin, "systemctl"), []byte(script), 0o755))
	}
	t.Setenv("PATH", bin+":"+os.Getenv("PATH"))

	show(process.Process.Pid, "A=b")
	status, output := runCheckConfig(t, "--unit", "dolmen")
	require.Equal(t, 0, status, output)
	require.Contains(t, output, "a.etcd")

	show(process.Process.Pid, `A=b "DOLMEN_BACKUP_TO=/a \"b\""`)
	status, output = runCheckConfig(t, "--unit=dolmen")
	require.Equal(t, 1, status, output)
	require.Contains(t, output, "DOLMEN_BACKUP_TO is ignored")

	show(0, "")
	status, output = runCheckConfig(t, "--unit=dolmen")
	require.Equal(t, 3, status, output)
}
