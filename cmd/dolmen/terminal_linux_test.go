package main

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/dolmen-io/dolmen/internal/telemetry"
	"github.com/dolmen-io/dolmen/internal/testkit/commandtest"
)

// TestCompletionInShells types the beginning of a call and the tab key in each shell that is
// installed. The call can only work if the shell has completed it.
func TestCompletionInShells(t *testing.T) {
	bin := t.TempDir()
	program, err := filepath.Abs(os.Args[0])
	require.NoError(t, err)
	require.NoError(t, os.Symlink(program, filepath.Join(bin, "dolmen")))
	const bashCompletion = "/usr/share/bash-completion/bash_completion"
	const load = "%s; source <(dolmen completion %s); PS1='ready> '\n"
	for _, shell := range []struct {
		name, file, settings string
		args                 []string
	}{
		{"bash", "rc", fmt.Sprintf(load, "source "+bashCompletion, "bash"), []string{"--noprofile", "--rcfile", "rc", "-i"}},
		{"zsh", ".zshrc", fmt.Sprintf(load, "autoload -Uz compinit && compinit -i", "zsh"), []string{"-i"}},
		{"fish", "rc", "dolmen completion fish | source\nfunction fish_prompt; echo 'ready> '; end\n",
			[]string{"--no-config", "-C", "source rc", "-i"}},
	} {
		path, missing := exec.LookPath(shell.name)
		if missing == nil && shell.name == "bash" {
			_, missing = os.Stat(bashCompletion)
		}
		for typed, want := range map[string]string{
			"dolmen vers\t":   "Dolmen Version: ",
			"dolmen --vers\t": "Dolmen Version: ",
			"dolmen --version --storage-engine=mem\t":  "Dolmen Version: ",
			"dolmen ctl version --deb\t":               "API version: ",
			"dolmen --version --data-dir only-direc\t": "only-directory",
		} {
			t.Run(shell.name+" "+typed, func(t *testing.T) {
				if missing != nil {
					t.Skip(missing)
				}
				home := t.TempDir()
				require.NoError(t, os.WriteFile(filepath.Join(home, shell.file), []byte(shell.settings), 0o600))
				require.NoError(t, os.Mkdir(filepath.Join(home, "only-directory"), 0o700))
				term := commandtest.OpenTerminal(t, 200, 50)
				cmd := exec.Command(path, shell.args...)
				cmd.Dir = home
				cmd.Env = []string{
					"PATH=" + bin + ":" + os.Getenv("PATH"), "HOME=" + home, "ZDOTDIR=" + home, "TERM=xterm",
					programVariable + "=1", "GORACE=atexit_sleep_ms=0",
				}
				term.Start(cmd)
				require.NoError(t, term.TTY.Close())
				term.WaitFor("ready> ")
				term.SendKeys(typed + "; exit\n")
				screen := term.WaitFor("until it ends")
				_ = cmd.Wait() // its status is that of the call
				require.Contains(t, screen, want)
			})
		}
	}
}

// TestStartOnTerminal: the start of a real member shows no log line but the unusual ones, which a
// slow machine may cause.
func TestStartOnTerminal(t *testing.T) {
	term := commandtest.OpenTerminal(t, 200, 50)
	cmd := exec.Command(os.Args[0], "--listen-peer-urls=http://127.0.0.1:0",
		"--listen-client-urls=http://127.0.0.1:0", "--advertise-client-urls=http://localhost:2379")
	cmd.Dir, cmd.Env = t.TempDir(), append(os.Environ(), programVariable+"=1", "GORACE=atexit_sleep_ms=0")
	term.Start(cmd)
	screen := term.WaitFor("ctl put greeting hello")
	require.NoError(t, cmd.Process.Kill())
	require.Error(t, cmd.Wait())

	require.Contains(t, screen, " is ready. In another terminal, type: ")
	require.NotContains(t, screen, "production")
	require.Less(t, strings.Count(screen, "\tinfo\t"), 5, screen)
}

// TestTopInWindow: a page stays within a small window, and q ends the program and gives the
// terminal back.
func TestTopInWindow(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		hot := make([]telemetry.NameStats, 10)
		_ = json.NewEncoder(w).Encode(telemetry.TopPage{
			Member: "a",
			Report: &telemetry.Report{Seconds: 50, Prefixes: hot, Clients: hot},
		})
	}))
	defer server.Close()
	const width, height = 40, 6
	term := commandtest.OpenTerminal(t, width, height)
	before, err := unix.IoctlGetTermios(int(term.TTY.Fd()), unix.TCGETS)
	require.NoError(t, err)
	cmd := exec.Command(os.Args[0], "top", "--endpoints", server.URL)
	cmd.Env = append(os.Environ(), programVariable+"=1", "GORACE=atexit_sleep_ms=0")
	term.Start(cmd)
	screen := term.WaitFor("\x1b[?7h")
	term.SendKeys("q")
	require.NoError(t, cmd.Wait())
	after, err := unix.IoctlGetTermios(int(term.TTY.Fd()), unix.TCGETS)
	require.NoError(t, err)
	require.Equal(t, before, after)
	require.Contains(t, screen, "KEYS BELOW")
	require.Less(t, strings.Count(screen, "\n"), height)
	require.Less(t, strings.Index(screen, "\x1b[?7l"), strings.Index(screen, "KEYS BELOW"),
		"longer lines end at the edge")
}

func TestHelpOnTerminal(t *testing.T) {
	term := commandtest.OpenTerminal(t, 200, 50)
	cmd := exec.Command(os.Args[0], "--help")
	cmd.Env = append(os.Environ(), programVariable+"=1", "GORACE=atexit_sleep_ms=0")
	term.Start(cmd)
	screen := term.WaitFor("--help | more")
	require.NoError(t, cmd.Wait())
	require.Contains(t, screen, "  --backup-to ")
	require.NotContains(t, screen, "  --wal-dir ")
}
