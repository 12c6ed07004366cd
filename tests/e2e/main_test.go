package main

import (
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestEndPrograms(t *testing.T) {
	sleep, err := exec.LookPath("sleep")
	require.NoError(t, err)
	start := func(dir string) *exec.Cmd {
		program := filepath.Join(dir, "etcd")
		require.NoError(t, os.Symlink(sleep, program))
		cmd := exec.Command(program, "60")
		require.NoError(t, cmd.Start())
		return cmd
	}
	ours, other := t.TempDir(), t.TempDir()
	left, stranger := start(ours), start(other)
	endPrograms(ours)
	require.ErrorContains(t, left.Wait(), "killed")
	require.NoError(t, stranger.Process.Signal(os.Interrupt), "it runs")
	require.ErrorContains(t, stranger.Wait(), "interrupt")
}

func TestSuiteEnvironment(t *testing.T) {
	given := []string{
		"PATH=/bin", "ETCD_BINARY=/etcd", "ETCDCTL_BINARY=/etcdctl", "ETCDUTL_BINARY=/etcdutl", "ETCDISH=1",
	}
	require.Equal(t, []string{"PATH=/bin", "ETCDISH=1"}, suiteEnvironment(given))
}
