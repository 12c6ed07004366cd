package online

import (
	"bytes"
	neturl "net/url"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/tools/command"
)

func TestFindBrowser(t *testing.T) {
	for _, c := range []struct{ environ, system, want string }{
		{"", "linux", ""},
		{"", "darwin", "open"},
		{"DISPLAY=:0", "linux", "xdg-open"},
		{"WAYLAND_DISPLAY=w", "linux", "xdg-open"},
		{"DISPLAY=:0 SSH_CONNECTION=a", "linux", ""},
		{"SSH_CONNECTION=a BROWSER=b", "darwin", "b"},
	} {
		require.Equal(t, c.want, findBrowser(strings.Fields(c.environ), c.system), c)
	}
}

// TestOpenBrowser: the browser gets the key in a private file, and not on its command line.
func TestOpenBrowser(t *testing.T) {
	program, told := filepath.Join(t.TempDir(), "browser"), filepath.Join(t.TempDir(), "told")
	require.NoError(t, syscall.Mkfifo(told, 0o600))
	require.NoError(t, os.WriteFile(program, []byte("#!/bin/sh\nprintf %s \"$*\" >\"$TOLD\"\n"), 0o700))
	var out bytes.Buffer
	c := &consoleCall{
		Process: &command.Process{
			Stdout:   &out,
			Stderr:   &out,
			Terminal: true,
			Environ:  []string{"BROWSER=" + program, "TOLD=" + told},
		},
	}
	end := c.leadToConsole(&neturl.URL{Host: "127.0.0.1:41"}, "http://127.0.0.1:41/?key=K")
	require.Empty(t, out.String())
	file, err := os.ReadFile(told) // waits for the browser
	require.NoError(t, err)
	page, err := os.ReadFile(string(file))
	require.NoError(t, err)
	require.Contains(t, string(page), "url=http://127.0.0.1:41/?key=K")
	info, err := os.Stat(string(file))
	require.NoError(t, err)
	require.Zero(t, info.Mode()&0o077)
	end()
	require.NoFileExists(t, string(file))
}

// TestTunnel: without a browser, a console on loopback prints the command for a tunnel.
func TestTunnel(t *testing.T) {
	const tunnel = "  ssh -L 41:127.0.0.1:41 192.0.2.2\n"
	for _, c := range []struct {
		call       *consoleCall
		host, want string
	}{
		{&consoleCall{}, "127.0.0.1:41", "(?s)^Cannot open a browser: .*" + tunnel},
		{&consoleCall{noBrowser: true}, "127.0.0.1:41", "^To reach it .*\n" + tunnel},
		{&consoleCall{noBrowser: true}, "node1:41", "^$"},
		{&consoleCall{noBrowser: true, url: "http://localhost/console/"}, "localhost", "^$"},
	} {
		var out bytes.Buffer
		environ := []string{"SSH_CONNECTION=192.0.2.1 5 192.0.2.2 22", "BROWSER=" + filepath.Join(t.TempDir(), "none")}
		c.call.Process = &command.Process{Stdout: &out, Stderr: &out, Terminal: true, Environ: environ}
		c.call.leadToConsole(&neturl.URL{Host: c.host}, "")()
		require.Regexp(t, c.want, out.String())
	}
}
