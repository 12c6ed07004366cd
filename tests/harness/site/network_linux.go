package site

import (
	"context"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/dolmen-io/dolmen/tests/harness/proc"
)

// Network is the path of a network namespace.
type Network string

// NewNetwork creates a network with only a loopback device. It lasts until remove is called.
func NewNetwork() (n Network, remove func(), err error) {
	holder, err := Namespaces("--net").Hold("ip link set lo up")
	if err != nil {
		return "", nil, err
	}
	return Network(fmt.Sprintf("/proc/%d/ns/net", holder.Pid())), holder.Kill, nil
}

// Network returns the network of the machine.
func (m *Machine) Network() Network { return Network(filepath.Join(root, m.Name, "net")) }

// Command returns a command that has the network and host name of the machine, but the files of
// the test. It does not appear in the script.
func (m *Machine) Command(ctx context.Context, words ...string) *exec.Cmd {
	return m.Network().Command(ctx, append([]string{"--uts=" + filepath.Join(root, m.Name, "uts")}, words...)...)
}

// Command returns a command that runs words in the network.
func (n Network) Command(ctx context.Context, words ...string) *exec.Cmd {
	return exec.CommandContext(ctx, "nsenter", append([]string{"--net=" + string(n)}, words...)...)
}

// Run runs commands of sh in the network. They must all succeed.
func (n Network) Run(tb testing.TB, format string, args ...any) {
	tb.Helper()
	script := fmt.Sprintf(format, args...)
	out, err := n.Command(tb.Context(), "sh", "-ec", script).CombinedOutput()
	require.NoError(tb, err, "%s\n%s", script, out)
}

// Dial connects from the network to an IP address.
func (n Network) Dial(ctx context.Context, network, address string) (conn net.Conn, err error) {
	err = n.enter(func() error {
		conn, err = new(net.Dialer).DialContext(ctx, network, address)
		return err
	})
	return conn, err
}

// Start is proc.Start in the network, for a command whose root directory or user rules out Command.
func (n Network) Start(cmd *exec.Cmd) (p *proc.Process, err error) {
	err = n.enter(func() error {
		p, err = proc.Start(cmd)
		return err
	})
	return p, err
}

// enter moves the calling thread into the network while f runs.
func (n Network) enter(f func() error) error {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	home, err := os.Open("/proc/thread-self/ns/net")
	if err != nil {
		return err
	}
	defer home.Close()
	target, err := os.Open(string(n))
	if err != nil {
		return err
	}
	defer target.Close()

	if err := unix.Setns(int(target.Fd()), unix.CLONE_NEWNET); err != nil {
		return fmt.Errorf("enter %s: %w", n, err)
	}
	defer func() {
		if err := unix.Setns(int(home.Fd()), unix.CLONE_NEWNET); err != nil {
			panic(fmt.Errorf("leave %s: %w", n, err)) // other goroutines would run in it
		}
	}()
	return f()
}
