package online

import (
	"cmp"
	"fmt"
	"html"
	"net"
	neturl "net/url"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"

	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// leadToConsole opens an address with a one-time key in the user's browser. If there is none, it
// prints how to reach the console from another machine. The caller must call the result when the
// console ends.
func (c *consoleCall) leadToConsole(console *neturl.URL, withKey string) (end func()) {
	if program := findBrowser(c.Environ, runtime.GOOS); program != "" && c.Terminal && !c.noBrowser {
		remove, err := openBrowser(program, withKey, c.Environ)
		if err == nil {
			return remove
		}
		fmt.Fprintln(c.Stderr, "Cannot open a browser:", err)
	}
	if tunnel := describeTunnel(console, c.Environ); tunnel != "" && c.url == "" {
		fmt.Fprintf(c.Stdout, "To reach it from another machine, first run there:\n  %s\n", tunnel)
	}
	return func() {}
}

// findBrowser returns the program that opens an address in the user's browser, "" if the user does
// not sit at this machine's screen. system is a value of runtime.GOOS.
func findBrowser(environ []string, system string) string {
	has := func(name string) bool { return command.Getenv(environ, name) != "" }
	switch {
	case has("BROWSER"):
		return command.Getenv(environ, "BROWSER")
	case has("SSH_CONNECTION"):
		return ""
	case system == "darwin":
		return "open"
	case has("DISPLAY") || has("WAYLAND_DISPLAY"):
		return "xdg-open"
	}
	return ""
}

// openBrowser starts the browser program, and makes it open an address. The address has a secret
// one-time key, so it must not be on the command line, which all users of the machine can read.
// The browser instead gets a private file that redirects to the address. remove deletes that file,
// and the caller must call it when the console ends.
func openBrowser(program, address string, environ []string) (remove func(), err error) {
	dir, err := os.MkdirTemp("", "dolmen-console-")
	if err != nil {
		return nil, err
	}
	// An error is ignored, because the key in the file is useless once the console has ended.
	remove = func() { _ = os.RemoveAll(dir) }

	file := filepath.Join(dir, "open.html")
	page := fmt.Sprintf(
		`<!doctype html><meta http-equiv="refresh" content="0; url=%[1]s"><a href="%[1]s">Dolmen console</a>`,
		html.EscapeString(address))
	browser := exec.Command(program, file)
	browser.Env = environ
	if err = os.WriteFile(file, []byte(page), 0o600); err == nil {
		err = browser.Start()
	}
	if err != nil {
		remove()
		return nil, err
	}
	go func() { _ = browser.Wait() }() // if the browser fails, the user still has the printed address
	return remove, nil
}

// describeTunnel returns the command with which a user reaches a console on loopback from another
// machine. It returns "" for other addresses.
func describeTunnel(address *neturl.URL, environ []string) string {
	if ip := net.ParseIP(address.Hostname()); !ip.IsLoopback() && address.Hostname() != "localhost" {
		return ""
	}
	machine, _ := os.Hostname() // empty after an error
	// SSH_CONNECTION has the address and the port of the client, and then those of this machine.
	if connection := strings.Fields(command.Getenv(environ, "SSH_CONNECTION")); len(connection) == 4 {
		machine = connection[2]
	}
	return fmt.Sprintf("ssh -L %s:%s %s", address.Port(), address.Host, cmp.Or(machine, "HOST"))
}
