package integration

import (
	"bytes"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// runCommand is everything that can be seen of a command that was run without a server.
func runCommand(t *testing.T, env []string, path string, args ...string) string {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), path, args...)
	cmd.Env = append(append(cmd.Environ(), harness.QuickExit), env...)
	var out, errs bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &errs
	var exit *exec.ExitError
	if err := cmd.Run(); err != nil && !errors.As(err, &exit) {
		t.Fatal(err)
	}
	text := regexp.MustCompile(`(?m)^\{"level":"warn".*\n`).ReplaceAllString(errs.String(), "LOG\n")
	text = regexp.MustCompile(`"(ts|stacktrace)":"[^"]*"`).ReplaceAllString(text, `"$1":""`)
	return out.String() + "stderr: " + text + cmd.ProcessState.String()
}

// linkAs returns our program under another name, as a link gives it.
func linkAs(t *testing.T, name string) string {
	t.Helper()
	program, err := harness.DolmenPath()
	must(t, err)
	link := filepath.Join(t.TempDir(), name)
	must(t, os.Symlink(program, link))
	return link
}

// TestOwnCtlExplainsAndRefuses: every help text, the global flags and what is said of wrong
// arguments are etcdctl's. As "dolmen ctl" it has its own name, one command more, and scripts for
// shells that are our program's.
func TestOwnCtlExplainsAndRefuses(t *testing.T) {
	t.Parallel()
	etcdctl, err := harness.EtcdctlPath()
	must(t, err)
	dolmen, err := harness.DolmenPath()
	must(t, err)
	commands := []string{
		"", "help", "options", "version", "--help", "help lease", "help lease grant",
		"get", "put", "del", "txn", "compaction", "alarm", "alarm disarm", "alarm list", "defrag", "endpoint",
		"endpoint health",
		"endpoint status", "endpoint hashkv", "move-leader", "watch", "lease", "lease grant", "lease revoke",
		"lease timetolive",
		"lease list", "lease keep-alive", "member", "member add", "member remove", "member update", "member list",
		"member promote",
		"snapshot", "snapshot save", "make-mirror", "lock", "elect", "auth", "auth enable", "auth disable",
		"auth status", "user",
		"user add", "user delete", "user get", "user list", "user passwd", "user grant-role", "user revoke-role",
		"role", "role add",
		"role delete", "role get", "role list", "role grant-permission", "role revoke-permission",
		"check", "check perf",
		"check datascale", "downgrade", "downgrade validate", "downgrade enable", "downgrade cancel",
	}
	own := regexp.MustCompile(`dolmen ctl`)
	named := linkAs(t, "etcdctl")
	compare := func(env []string, args ...string) {
		t.Helper()
		want := runCommand(t, env, etcdctl, args...)
		if got := runCommand(t, env, named, args...); got != want {
			t.Errorf("%v %v\netcdctl\n%s\ndolmen called etcdctl\n%s", env, args, want, got)
		}
		got := own.ReplaceAllString(runCommand(t, env, dolmen, append([]string{"ctl"}, args...)...), "etcdctl")
		if got != want {
			t.Errorf("%v %v\netcdctl\n%s\ndolmen ctl\n%s", env, args, want, got)
		}
	}
	for _, command := range commands {
		args := strings.Fields(command)
		if len(args) > 0 && !strings.HasPrefix(args[0], "-") && args[0] != "help" {
			args = append(args, "--help")
		}
		compare(nil, args...)
	}
	for _, wrong := range []string{
		"nonsense", "gett a", "ge", "lea", "get", "put", "get --nonsense", "-w nonsense get a", "--user",
		"watch", "watch --",
		"watch a --", "lease grant", "lease grant 1 2", "lease revoke zz", "member add", "compaction", "del",
		"move-leader", "snapshot save",
		"role grant-permission r x k", "completion tcsh", "--dial-timeout=x get a", "--cert=absent --key=absent get a",
		"--command-timeout=1s --endpoints=127.0.0.1:1 get a",
	} {
		compare(nil, strings.Fields(wrong)...)
	}
	// etcdctl prints the help of a group and succeeds. "dolmen ctl" fails, so that a script
	// notices.
	if want, got := runCommand(t, nil, etcdctl, "lease", "nonsense"),
		runCommand(t, nil, named, "lease", "nonsense"); got != want {
		t.Errorf("etcdctl\n%s\ndolmen called etcdctl\n%s", want, got)
	}
	if got := runCommand(t, nil, dolmen, "ctl", "lease",
		"nonsense"); !strings.Contains(got, `dolmen ctl lease has no command "nonsense"`) ||
		!strings.Contains(got, "exit status 2") {
		t.Error(got)
	}
	// A variable and its flag: etcdctl refuses both, and "dolmen ctl" takes the flag.
	both := []string{"ETCDCTL_WRITE_OUT=json"}
	if want, got := runCommand(t, both, etcdctl, "get", "a", "-w", "nonsense"),
		runCommand(t, both, named, "get", "a", "-w", "nonsense"); got != want {
		t.Errorf("etcdctl\n%s\ndolmen called etcdctl\n%s", want, got)
	}
	if want, got := runCommand(t, nil, dolmen, "ctl", "get", "a", "-w", "nonsense"),
		runCommand(t, both, dolmen, "ctl", "get", "a", "-w", "nonsense"); got != want {
		t.Errorf("without the variable\n%s\nwith it\n%s", want, got)
	}
	// Settings from the environment, good and bad.
	compare([]string{"ETCDCTL_WRITE_OUT=nonsense"}, "get", "a")
	compare([]string{"ETCDCTL_ENDPOINTS=127.0.0.1:1", "ETCDCTL_COMMAND_TIMEOUT=1s"}, "get", "a")
	compare([]string{"ETCDCTL_WATCH_RANGE_END=b"}, "watch")
	compare([]string{"ETCDCTL_WATCH_KEY=a"}, "watch", "b")
	for _, shell := range []string{"bash", "zsh", "fish", "powershell"} {
		if runCommand(t, nil, named, "completion", shell) != runCommand(t, nil, etcdctl, "completion", shell) {
			t.Errorf("the script for %s is not etcdctl's", shell)
		}
	}
}
