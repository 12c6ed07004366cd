package site

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/tests/harness/proc"
)

// Namespaces is a set of new namespaces, as flags of unshare.
type Namespaces string

const (
	// OwnMounts hides the file systems that a process mounts, and ends them with it. Many systems
	// give it to every user, see CanMount.
	OwnMounts Namespaces = "--map-root-user --mount"
	// rootMounts is OwnMounts for root. Without a user namespace, it can also mount block devices.
	rootMounts Namespaces = "--mount"
	// OwnProcesses has its own mounts and processes, which all end with the first one.
	OwnProcesses Namespaces = "--mount --pid --fork --mount-proc --kill-child"
	// Isolated also has its own network. A site needs it.
	Isolated = "--net " + OwnProcesses
)

// insideVariable has the Namespaces of a test process that was started again in them.
const insideVariable = "DOLMEN_TEST_NAMESPACES"

// Wrap returns a command line that runs words in the namespaces.
func (n Namespaces) Wrap(words ...string) []string {
	return slices.Concat([]string{"unshare"}, strings.Fields(string(n)), words)
}

// Command returns a command that runs words in the namespaces.
func (n Namespaces) Command(ctx context.Context, words ...string) *exec.Cmd {
	words = n.Wrap(words...)
	cmd := exec.CommandContext(ctx, words[0], words[1:]...)
	proc.EndWithParent(cmd)
	return cmd
}

// reenter is Command for words that run this test program, in which isInside then is true.
func (n Namespaces) reenter(t *testing.T, words []string) *exec.Cmd {
	cmd := n.Command(t.Context(), words...)
	cmd.Env = append(os.Environ(), insideVariable+"="+string(n))
	return cmd
}

func (n Namespaces) isInside() bool { return os.Getenv(insideVariable) == string(n) }

// Reenter returns a command that runs this test program Isolated, with other arguments.
func Reenter(t *testing.T, args ...string) *exec.Cmd {
	// The shell is the first process of the namespace, which has to reap orphans.
	return Isolated.reenter(t, append([]string{"sh", "-c", `"$@"; exit $?`, "sh", os.Args[0]}, args...))
}

// IsInside reports whether Reenter has started this process.
func IsInside() bool { return Isolated.isInside() }

// CanMount reports whether a process with OwnMounts can mount a file system. If not, it logs why.
func CanMount(t *testing.T) bool {
	t.Helper()
	out, err := OwnMounts.tryMount(t.Context())
	if err != nil {
		t.Logf("this system gives a process no mounts of its own, so the test does without: %v %s", err, out)
	}
	return err == nil
}

func (n Namespaces) tryMount(ctx context.Context) (output []byte, err error) {
	return n.Command(ctx, "mount", "-t", "tmpfs", "none", "/mnt").CombinedOutput()
}

// HasRootMounts reports whether WithOwnMounts has started this process with the privileges of root.
func HasRootMounts() bool { return rootMounts.isInside() }

// WithOwnMounts runs the calling test again in a process with mounts of its own, and calls f there.
// If the system does not allow that, it calls f here, with false.
func WithOwnMounts(t *testing.T, f func(canMount bool)) {
	t.Helper()
	if inside := HasRootMounts() || OwnMounts.isInside(); inside || !CanMount(t) {
		f(inside)
		return
	}

	namespaces := OwnMounts
	if _, err := rootMounts.tryMount(t.Context()); err == nil {
		namespaces = rootMounts
	}
	cmd := namespaces.reenter(t, append(slices.Clone(os.Args), "-test.run=^"+t.Name()+"$", "-test.v"))
	if testing.Verbose() {
		cmd.Stdout, cmd.Stderr = os.Stdout, os.Stderr // a long run shows how it goes
	}
	p, err := proc.Start(cmd)
	require.NoError(t, err)
	require.NoError(t, p.Wait(), "in a process with mounts of its own:\n%s", &p.Output)
}

// Hold creates the namespaces and runs a script of sh in them, whose arguments begin with $0. They
// last until the caller kills the returned process, and are found in its directory in /proc.
func (n Namespaces) Hold(script string, args ...string) (*proc.Process, error) {
	const prepared = "the namespaces are prepared"
	words := append([]string{"sh", "-ec", script + "; echo " + prepared + "; exec sleep infinity"}, args...)
	p, err := proc.Start(n.Command(context.Background(), words...))
	if err != nil {
		return nil, err
	}
	if _, err := p.AwaitText(commandTimeout, prepared); err != nil {
		return nil, fmt.Errorf("%v: %w: %s", p, err, &p.Output)
	}
	return p, nil
}
