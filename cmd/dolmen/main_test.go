package main

import (
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"github.com/cockroachdb/datadriven"
	"github.com/spf13/cobra"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/testkit/commandtest"
	"github.com/dolmen-io/dolmen/internal/testkit/embedtest"
	"github.com/dolmen-io/dolmen/internal/tools/command"
	"github.com/dolmen-io/dolmen/internal/tools/command/online"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// endVariable makes this test binary end as exitProcess ends a program: by the signal it names, or
// with status 3.
const endVariable = "DOLMEN_TEST_END"

// programVariable makes this test binary the program itself.
const programVariable = "DOLMEN_TEST_PROGRAM"

func TestMain(m *testing.M) {
	if os.Getenv(programVariable) != "" {
		main()
	}
	how, set := os.LookupEnv(endVariable)
	if !set {
		if signal.Ignored(syscall.SIGINT) { // in a script's background job; children would inherit it
			signal.Notify(make(chan os.Signal, 1), syscall.SIGINT)
		}
		os.Exit(m.Run())
	}
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, syscall.SIGINT, syscall.SIGTERM)
	o := command.Outcome{Status: 3}
	switch how {
	case "term":
		o.Signal = syscall.SIGTERM
	case "int":
		o.Signal = syscall.SIGINT
	}
	exitProcess(o, signals)
}

func TestFinish(t *testing.T) {
	end := func(how string) syscall.WaitStatus {
		child := exec.Command(os.Args[0])
		child.Env = append(os.Environ(), endVariable+"="+how)
		var exit *exec.ExitError
		require.ErrorAs(t, child.Run(), &exit)
		return exit.Sys().(syscall.WaitStatus)
	}
	require.Equal(t, 3, end("status").ExitStatus())
	require.Equal(t, syscall.SIGTERM, end("term").Signal())
	require.Equal(t, syscall.SIGINT, end("int").Signal())
}

// TestFinishWithSignalIgnored: a process whose parent had it ignore the signal ends all the same.
func TestFinishWithSignalIgnored(t *testing.T) {
	child := exec.Command("sh", "-c", `trap "" INT; exec "$0"`, os.Args[0])
	child.Env = append(os.Environ(), endVariable+"=int")
	var exit *exec.ExitError
	require.ErrorAs(t, child.Run(), &exit)
	require.Equal(t, 128+int(syscall.SIGINT), exit.ExitCode())
}

// TestCommands runs commands in this process: each file is a list of them with what they print and
// how they end.
func TestCommands(t *testing.T) {
	datadriven.RunTest(t, "testdata/commands", func(t *testing.T, d *datadriven.TestData) string {
		v := commandtest.New(t, "dolmen", strings.Fields(d.Input)...)
		for _, arg := range d.CmdArgs {
			makeFixture(t, arg.Key)
		}
		return runAndRender(v)
	})
}

// makeFixture makes something to look at in the working directory.
func makeFixture(t *testing.T, what string) {
	t.Helper()
	member := filepath.Join("default.etcd", "member")
	segment := filepath.Join(member, "wal", "0000000000000000-0000000000000000.wal")
	switch what {
	case "member": // that was killed before its engine was flushed
		require.NoError(t, os.MkdirAll(member, 0o700))
		require.NoError(t, os.WriteFile(filepath.Join(member, "FORMAT"),
			[]byte(`{"product":"dolmen","format":1,"engine":"pebble"}`), 0o600))
		require.NoError(t, writeLog(t, filepath.Join(member, "wal")).Close())
	case "running":
		log := writeLog(t, filepath.Join(member, "wal"))
		require.NoError(t, os.WriteFile(filepath.Join(member, "FORMAT"),
			[]byte(`{"product":"dolmen","format":1,"engine":"pebble"}`), 0o600))
		t.Cleanup(func() { require.NoError(t, log.Close()) })
	case "damaged":
		content, err := os.ReadFile(segment)
		require.NoError(t, err)
		content[110] ^= 1
		require.NoError(t, os.WriteFile(segment, content, 0o600))
	case "torn":
		require.NoError(t, os.Truncate(segment, 140))
	case "newer":
		require.NoError(t, os.WriteFile(filepath.Join(member, "FORMAT"),
			[]byte(`{"product":"dolmen","format":4,"engine":"pebble"}`), 0o600))
	default:
		t.Fatalf("nothing is prepared for %q", what)
	}
}

// writeLog makes a log with two entries, which stays open.
func writeLog(t *testing.T, dir string) *wal.Log {
	t.Helper()
	require.NoError(t, os.MkdirAll(filepath.Dir(dir), 0o700))
	log, err := wal.Create(zap.NewNop(), dir, wal.Metadata{NodeID: 0xa, ClusterID: 0xb},
		wal.Options{UnsafeNoFsync: true})
	require.NoError(t, err)
	put, err := proto.Marshal(&etcdserverpb.InternalRaftRequest{
		Put: &etcdserverpb.PutRequest{Key: []byte("k"), Value: []byte("v")},
	})
	require.NoError(t, err)
	one := uint64(1)
	require.NoError(t, log.Append(&raftpb.HardState{Term: &one, Vote: new(uint64(0xa)), Commit: new(uint64(2))},
		[]*raftpb.Entry{
			{Index: &one, Term: &one}, {Index: new(uint64(2)), Term: &one, Data: put},
		}))
	return log
}

// runAndRender runs the program and renders all that can be seen of it.
func runAndRender(c *commandtest.Call) string {
	o := run(&c.Process)
	var text strings.Builder
	text.WriteString(c.Out.String())
	if c.Errs.Len() > 0 {
		fmt.Fprintf(&text, "-- stderr\n%s", c.Errs.String())
	}
	fmt.Fprintf(&text, "-- exit %d\n", o.Status)
	return text.String()
}

func TestVersion(t *testing.T) {
	for _, arg := range []string{"--version", "version"} {
		v := commandtest.New(t, "dolmen", arg)
		require.Equal(t, command.Outcome{}, run(&v.Process))
		require.Regexp(t,
			`^etcd Version: 3\.7\.5\nGit SHA: \S+\nGo Version: go\S+\nGo OS/Arch: \w+/\w+\nDolmen Version: [1-9]\S+\n$`,
			v.Out.String())
	}
}

// TestProgramOfEtcd: the first argument may name a program of etcd, as in a manifest for an image
// with an entry point.
func TestProgramOfEtcd(t *testing.T) {
	for name, want := range map[string]string{
		"etcd --version":                "etcd Version: 3.7.5\n",
		"/usr/local/bin/etcd --version": "etcd Version: 3.7.5\n",
		"etcdutl version":               "etcdutl version: 3.7.5\n",
	} {
		v := commandtest.New(t, "dolmen", strings.Fields(name)...)
		require.Equal(t, command.Outcome{}, run(&v.Process), name)
		require.Contains(t, v.Out.String(), want)
	}
}

// TestMisunderstood: under the name etcd there are only etcd's commands. Under the name dolmen, the
// error for wrong arguments suggests the command line that was probably meant.
func TestMisunderstood(t *testing.T) {
	for _, tc := range []struct {
		name, args string
		status     int
		errs       string
	}{
		{"etcd", "help", 1, `"help\" is not a valid flag`},
		{"etcd", "version", 1, `"version\" is not a valid flag`},
		{"etcd", "ctl", 1, `"ctl\" is not a valid flag`},
		{"etcd", "check", 1, `"check\" is not a valid flag`},
		{"etcd", "completion bash", 1, `"completion\" is not a valid flag`},
		{"dolmen", "etcd check", 1, `"check\" is not a valid flag`},
		{"etcd", "gateway start --nonsense", 1,
			"Error: unknown flag: --nonsense\nSee 'etcd gateway start --help'.\n"},
		{"etcd", "--endpoints=10.0.0.1:2379 get a", 2, "flag provided but not defined: -endpoints\n"},
		{"dolmen", "--endpoints=10.0.0.1:2379 get a$b", 2,
			"flag provided but not defined: -endpoints; \"get\" is a command of dolmen ctl; type:\n  dolmen ctl --endpoints=10.0.0.1:2379 get 'a$b'\n"},
		{"dolmen", "server --discovery-user=root:secret --discovery-password secret --name=a", 2,
			"Error: a member needs no command; type:\n  dolmen '--discovery-user=***' --discovery-password '***' --name=a\n"},
		{"dolmen", "get a --user=root:secret", 2,
			"Error: \"get\" is a command of dolmen ctl; type:\n  dolmen ctl get a '--user=***'\n"},
		{"dolmen", "restore a.db --name=a", 2, "type:\n  dolmen snapshot restore a.db --name=a\nTo bring back keys"},
		{"dolmen", "backup restore", 2, "type:\n  dolmen snapshot restore FILE|TARGET\nTo"},
		{"dolmen", "get /app/storage-secret-name", 2, "dolmen ctl get /app/storage-secret-name"},
		{"dolmen", "put user age-secret-name", 2, "dolmen ctl put user age-secret-name"},
		{"dolmen", "restore s3://id:se/cret@bucket/a", 2, "dolmen snapshot restore 's3://***@bucket/a'"},
		{"dolmen", "user add root:secret", 2,
			"Error: \"user\" is a command of dolmen ctl; type:\n  dolmen ctl user ...\n"},
		{"dolmen", "--user root:secret get a", 2,
			"flag provided but not defined: -user; \"get\" is a command of dolmen ctl; type:\n  dolmen ctl --user '***' get a\n"},
	} {
		t.Run(tc.name+" "+tc.args, func(t *testing.T) {
			v := commandtest.New(t, tc.name, strings.Fields(tc.args)...)
			require.Equal(t, command.Outcome{Status: tc.status}, run(&v.Process))
			require.Empty(t, v.Out.String())
			if strings.HasSuffix(tc.errs, "\n") {
				require.Equal(t, tc.errs, v.Errs.String())
				return
			}
			require.Contains(t, v.Errs.String(), tc.errs)
		})
	}
}

// TestEveryCommandExplainsItself: a newcomer finds in the help of each command what it does, and an
// example.
func TestEveryCommandExplainsItself(t *testing.T) {
	root := newRootCommand(&commandtest.New(t, "dolmen").Process)
	var check func(cmd *cobra.Command)
	check = func(cmd *cobra.Command) {
		if cmd.Hidden || cmd.Name() == "help" {
			return
		}
		require.NotEmpty(t, cmd.Short, cmd.CommandPath())
		require.Contains(t, cmd.Example, cmd.CommandPath())
		for _, child := range cmd.Commands() {
			check(child)
		}
	}
	check(root)
}

// TestCompletion: dolmen ctl prints the same script as dolmen. TestScripts of package completion
// checks what is in it.
func TestCompletion(t *testing.T) {
	for _, shell := range []string{"bash", "zsh", "fish", "powershell"} {
		v := commandtest.New(t, "dolmen", "completion", shell)
		require.Equal(t, command.Outcome{}, run(&v.Process))
		script, _, status := runProgram("", online.CtlName, "completion", shell)
		require.Zero(t, status)
		require.Equal(t, v.Out.String(), script, "a shell knows one program")
	}
}

// runProgram runs this test binary as the program, in an environment without settings of its own.
func runProgram(stdin string, args ...string) (stdout, stderr string, status int) {
	cmd := exec.Command(os.Args[0], args...)
	// With the race detector a process waits a second at its end unless it is told not to.
	cmd.Env = append(os.Environ(), programVariable+"=1", "GORACE=atexit_sleep_ms=0")
	cmd.Stdin = strings.NewReader(stdin)
	var out, errs strings.Builder
	cmd.Stdout, cmd.Stderr = &out, &errs
	if err := cmd.Run(); err != nil && cmd.ProcessState == nil {
		return "", err.Error(), -1
	}
	return out.String(), errs.String(), cmd.ProcessState.ExitCode()
}

// TestCtl runs etcdctl's commands as the program runs them, since they use its streams and end it.
// The log of the client is left out: how many lines it has depends on the time that a command
// takes.
func TestCtl(t *testing.T) {
	datadriven.RunTest(t, "testdata/ctl", func(_ *testing.T, d *datadriven.TestData) string {
		stdout, stderr, status := runProgram("", append([]string{online.CtlName}, strings.Fields(d.Input)...)...)
		if stderr != "" {
			stdout += "-- stderr\n" + regexp.MustCompile(`(?m)^\{"level".*\n`).ReplaceAllString(stderr, "")
		}
		return stdout + fmt.Sprintf("-- exit %d\n", status)
	})
}

// TestHelpOfCtl: the help of a command of dolmen ctl is found like that of others.
func TestHelpOfCtl(t *testing.T) {
	help, _, status := runProgram("", "help", online.CtlName, "lease", "grant")
	require.Zero(t, status)
	require.Contains(t, help, "dolmen ctl lease grant <ttl> [flags]")
}

// TestHelpOfGroups: a command that has only others below it explains itself however it is asked.
func TestHelpOfGroups(t *testing.T) {
	for _, group := range []string{"snapshot", "migrate", "mirror", "wal", "gateway", "grpc-proxy"} {
		want := commandtest.New(t, "dolmen", "help", group)
		require.Equal(t, command.Outcome{}, run(&want.Process))
		require.Contains(t, want.Out.String(), "dolmen "+group)
		for _, flag := range []string{"--help", "-h"} {
			got := commandtest.New(t, "dolmen", group, flag)
			require.Equal(t, command.Outcome{}, run(&got.Process), "%s %s: %s", group, flag, got.Errs.String())
			require.Equal(t, want.Out.String(), got.Out.String())
		}
	}
}

// TestCtlEndsBySignal: a signal ends a command at once, unlike a member.
func TestCtlEndsBySignal(t *testing.T) {
	cmd := exec.Command(os.Args[0], online.CtlName, "txn", "-i")
	cmd.Env = append(os.Environ(), programVariable+"=1")
	_, err := cmd.StdinPipe() // nothing comes through it
	require.NoError(t, err)
	stdout, err := cmd.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, cmd.Start())
	commandtest.WaitFor(t, stdout, "compares:")
	require.NoError(t, cmd.Process.Signal(syscall.SIGINT))
	var exit *exec.ExitError
	require.ErrorAs(t, cmd.Wait(), &exit)
	require.Equal(t, syscall.SIGINT, exit.Sys().(syscall.WaitStatus).Signal())
}

func TestCtlCompletes(t *testing.T) {
	v := commandtest.New(t, "dolmen", cobra.ShellCompRequestCmd, "ctl", "lease", "g")
	require.Equal(t, command.Outcome{}, run(&v.Process))
	require.Contains(t, v.Out.String(), "grant\tCreates leases\n")
}

// TestCtlForms: etcdctl's commands take --json, before the command or after it, and a
// list of endpoints as people write one.
func TestCtlForms(t *testing.T) {
	endpoint := embedtest.Start(t).Endpoints()[0]
	t.Setenv("ETCDCTL_ENDPOINTS", strings.TrimPrefix(endpoint, "http://")+", "+endpoint+" ,")
	for _, tc := range []struct{ args, want string }{
		{"ctl put a b --json", `{"header":{`},
		{"ctl --json get a", `"kvs":[{"key":"YQ=="`},
		{"ctl get a", "a\nb\n"},
	} {
		out, errs, status := runProgram("", strings.Fields(tc.args)...)
		require.Zero(t, status, errs)
		require.Contains(t, out, tc.want, tc.args)
	}
}

// TestCtlFlagsWin: a flag wins over its variable in the environment, which etcdctl refuses with a
// stack trace.
func TestCtlFlagsWin(t *testing.T) {
	t.Setenv("ETCDCTL_ENDPOINTS", "127.0.0.1:1")
	t.Setenv("ETCDCTL_WRITE_OUT", "nonsense")
	t.Setenv("ETCDCTL_COMMAND_TIMEOUT", "x")
	out, errs, status := runProgram("", "ctl", "--endpoints", embedtest.Start(t).Endpoints()[0], "put", "a", "b", "-w",
		"json", "--command-timeout=10s")
	require.Zero(t, status, errs)
	require.Contains(t, out, `{"header":{`)
	require.NotContains(t, errs, "stacktrace")
}

// TestClientFlagsFirst: etcdctl's global flags may precede a command, but those of a member may
// not.
func TestClientFlagsFirst(t *testing.T) {
	for given, want := range map[string]string{
		"--endpoints=x status --json":         "status --json --endpoints=x",
		"--endpoints x --user u cluster help": "cluster help --endpoints x --user u",
		"--endpoints=x ctl put -- k -1":       "ctl put --endpoints=x -- k -1",
		"--endpoints=x get k":                 "--endpoints=x get k",
		"--name status":                       "--name status",
		"--help":                              "--help",
	} {
		c := commandtest.New(t, "dolmen", strings.Fields(given)...)
		moveClientFlags(&c.Process)
		require.Equal(t, want, strings.Join(c.Args, " "))
	}
}
