package deadline

import (
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestKillAfterEndsAFrozenProcess(t *testing.T) {
	const childVariable = "DOLMEN_TEST_FROZEN"
	if os.Getenv(childVariable) != "" {
		_, err := KillAfter(200 * time.Millisecond)
		require.NoError(t, err)
		require.NoError(t, syscall.Kill(os.Getpid(), syscall.SIGSTOP))
		select {}
	}

	child := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^"+t.Name()+"$", "-test.timeout=1m")
	child.Env = append(os.Environ(), childVariable+"=1")
	require.EqualError(t, child.Run(), "signal: killed")
}

func TestKillAfterCanBeCanceled(t *testing.T) {
	countTimers := func() int {
		timers, err := os.ReadFile("/proc/self/timers")
		require.NoError(t, err)
		return strings.Count(string(timers), "signal: 9/")
	}

	cancel, err := KillAfter(time.Hour)
	require.NoError(t, err)
	require.Equal(t, 1, countTimers())
	cancel()
	require.Zero(t, countTimers())
}
