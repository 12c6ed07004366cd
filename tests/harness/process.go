package harness

import (
	"errors"
	"fmt"
	"io"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/tests/harness/proc"
)

// shownLines is how many of its last lines a failure shows of a process.
const shownLines = 40

// StartProcess starts a command with proc.Start. The process is killed when the test ends, and its
// last lines are shown if the test has failed.
func StartProcess(tb testing.TB, cmd *exec.Cmd) *proc.Process {
	tb.Helper()
	p, err := proc.Start(cmd)
	require.NoError(tb, err)
	tb.Cleanup(func() {
		p.Kill()
		if tb.Failed() && p.Output.String() != "" {
			tb.Logf("%v:\n%s", p, p.Output.Tail(shownLines))
			keepLog(tb, fmt.Sprint(filepath.Base(cmd.Path), "-", p.Pid()), p)
		}
	})
	return p
}

// keepLog writes the output of a process to a file that is kept after the test.
func keepLog(tb testing.TB, name string, p *proc.Process) {
	dir := filepath.Join(ModuleDir(), "bin", "logs")
	path := filepath.Join(dir, strings.ReplaceAll(tb.Name(), "/", "_")+"-"+name+".log")
	if err := errors.Join(os.MkdirAll(dir, 0o755), os.WriteFile(path, []byte(p.Output.String()), 0o644)); err != nil {
		tb.Logf("keep the log of %s: %v", name, err)
		return
	}
	tb.Logf("log of %s: %s", name, path)
}

// StartConsole runs "dolmen console" and returns the address that it prints. When the test ends,
// the console must stop without an error.
func StartConsole(tb testing.TB, endpoint string, flags ...string) *url.URL {
	tb.Helper()
	dolmen, err := DolmenPath()
	require.NoError(tb, err)
	args := append([]string{"console", "--endpoints=" + endpoint, "--listen=127.0.0.1:0"}, flags...)
	cmd := exec.Command(dolmen, args...)
	cmd.Stderr = io.Discard // the address must be on the standard output
	p := StartProcess(tb, cmd)
	tb.Cleanup(func() { require.NoError(tb, p.End(syscall.SIGTERM)) })

	line, err := p.AwaitLine(startDeadline, func(line string) bool {
		return strings.HasPrefix(strings.TrimSpace(line), "http://")
	})
	require.NoError(tb, err, "the console printed no address")
	address, err := url.Parse(line)
	require.NoError(tb, err)
	return address
}
