package harness

import (
	"fmt"
	"io"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/tests/harness/proc"
)

func startShell(t *testing.T, script string) *proc.Process {
	cmd := exec.Command("sh", "-c", script)
	cmd.Dir = t.TempDir() // SIGQUIT may leave a core
	return StartProcess(t, cmd)
}

func TestAwaitFindsLineAcrossWrites(t *testing.T) {
	p := startShell(t, "exec sleep 600")
	fmt.Fprint(&p.Output, "first\nready to ser")
	line, err := p.AwaitLine(time.Minute, func(line string) bool {
		if line == "first\n" { // the reader has taken the first part
			fmt.Fprint(&p.Output, "ve client requests now\nmore")
		}
		return strings.Contains(line, ReadyLine)
	})
	require.NoError(t, err)
	require.Equal(t, ReadyLine+" now", line)

	_, err = p.AwaitText(10*time.Millisecond, "more")
	require.ErrorIs(t, err, os.ErrDeadlineExceeded, "the line is not complete")
	require.True(t, p.HasEnded())
}

func TestProcessEndsByItself(t *testing.T) {
	for _, status := range []int{0, 3} {
		p := startShell(t, fmt.Sprint("echo a; echo b >&2; echo c; exit ", status))
		_, err := p.AwaitText(time.Minute, ReadyLine)
		require.ErrorContains(t, err, fmt.Sprint("exit status ", status))
		require.Equal(t, status, p.ExitStatus())
		require.ErrorIs(t, p.Signal(syscall.SIGTERM), os.ErrProcessDone)

		text, err := io.ReadAll(p.Follow())
		require.NoError(t, err)
		require.Equal(t, "a\nb\nc\n", string(text))
		require.Equal(t, "b\nc", p.Output.Tail(2))
	}
}

func TestStopProcess(t *testing.T) {
	p := startShell(t, "exec sleep 600")
	require.NoError(t, p.Stop(time.Minute))
	require.Equal(t, 128+int(syscall.SIGTERM), p.ExitStatus())

	p = startShell(t, "trap '' TERM; echo deaf; exec sleep 600")
	_, err := p.AwaitText(time.Minute, "deaf")
	require.NoError(t, err)
	require.ErrorContains(t, p.Stop(10*time.Millisecond), "did not stop")
	require.True(t, p.HasEnded())
}

func TestEnvironment(t *testing.T) {
	t.Setenv("ETCD_NAME", "x")
	t.Setenv("DOLMEN_NAME", "x")
	t.Setenv("OTHER_NAME", "x")
	plain := proc.PlainEnvironment()
	require.Contains(t, plain, "OTHER_NAME=x")
	require.NotContains(t, plain, "ETCD_NAME=x")
	require.NotContains(t, plain, "DOLMEN_NAME=x")
}
