package daemon

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io"
	"math"
	"net/url"
	"os"
	"path/filepath"
	"runtime/debug"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"

	"github.com/dolmen-io/dolmen/internal/base/machine"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/server"
	"github.com/dolmen-io/dolmen/internal/server/start"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/testkit/commandtest"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// fakeMember is a member that does what the test says.
type fakeMember struct {
	ready, done chan struct{}
	err         error
	stopped     int
	stopErr     error
	reloaded    *config.Config
	reloadErr   error
	isFileValid bool
	advertised  []url.URL
}

func newFakeMember() *fakeMember {
	return &fakeMember{ready: make(chan struct{}), done: make(chan struct{})}
}

func (m *fakeMember) Ready() <-chan struct{} { return m.ready }
func (m *fakeMember) Done() <-chan struct{}  { return m.done }
func (m *fakeMember) Err() error             { return m.err }

func (m *fakeMember) AdvertisedURLs() []url.URL { return m.advertised }

func (m *fakeMember) ReportConfigFile(err error) { m.isFileValid = err == nil }

func (m *fakeMember) CheckRestart(ctx context.Context, cfg *config.Config) error {
	return server.Check(ctx, cfg, server.CheckOptions{})
}

func (m *fakeMember) ReportWaitingSettings([]config.Change) {}

func (m *fakeMember) Reload(cfg *config.Config) error {
	if m.reloadErr == nil {
		m.reloaded = cfg
	}
	return m.reloadErr
}

func (m *fakeMember) RemoveNext(context.Context, func(membership.Member) bool) error {
	return membership.ErrShrunk
}

func (m *fakeMember) Stop(context.Context) error {
	m.stopped++
	return m.stopErr
}

// opens returns the opener of this member, or one that fails.
func opens(m runningMember, err error) opener {
	return func(context.Context, *config.Config, *zap.Logger) (runningMember, error) { return m, err }
}

// invocation is a program in an empty directory, and what it has printed.
type invocation struct {
	program
	out, errs *bytes.Buffer
}

func invoke(t *testing.T, name string, args ...string) *invocation {
	c := commandtest.New(t, name, args...)
	return &invocation{out: &c.Out, errs: &c.Errs, program: program{
		Process:     &c.Process,
		tools:       Tools{List: func() string { return "\nthe commands\n" }, Suggest: func() string { return "" }},
		path:        "bin/" + name,
		newTriggers: func() reloadTriggers { return reloadTriggers{} },
		open:        opens(nil, errors.New("must not be opened")),
	}}
}

// lines decodes stderr, each line of which must be a JSON object with etcd's four keys.
func (i *invocation) lines(t *testing.T) []map[string]any {
	var all []map[string]any
	for line := range strings.Lines(i.errs.String()) {
		var decoded map[string]any
		require.NoError(t, json.Unmarshal([]byte(line), &decoded), line)
		for _, key := range []string{"level", "ts", "caller", "msg"} {
			require.Contains(t, decoded, key)
		}
		all = append(all, decoded)
	}
	return all
}

func (i *invocation) messages(t *testing.T) []string {
	var all []string
	for _, line := range i.lines(t) {
		all = append(all, line["level"].(string)+" "+line["msg"].(string))
	}
	return all
}

func TestHelp(t *testing.T) {
	v := invoke(t, "dolmen", "--help")
	require.Equal(t, command.Outcome{}, v.run())
	require.Regexp(t, `(?s)^Usage:\n  dolmen COMMAND\n  dolmen \[flags]\n\nthe commands\n.*ctl put greeting hello\n.*`+
		`\nCommon flags:\n  --name 'default'\n.*  --backup-to .*\nMember:\n  --wal-dir `, v.out.String())
	require.Empty(t, v.errs.String(), "all of it goes through a pipe")
	v = invoke(t, "etcd", "--help")
	require.Equal(t, command.Outcome{}, v.run())
	require.Contains(t, v.out.String(), "  etcdctl put greeting hello\n")
	require.Contains(t, v.out.String(), "\nMember:\n  --name 'default'\n")
	require.NotContains(t, v.out.String(), "the commands")
}

func TestRefusals(t *testing.T) {
	tests := []struct {
		name   string
		args   []string
		status int
		errs   string // a line, or the beginning of the error of the last JSON line
	}{
		{"dolmen", []string{"--nonsense"}, 2, "flag provided but not defined: -nonsense\n"},
		{"dolmen", []string{"--listen-client-urls", "x"}, 2,
			"invalid value \"x\" for flag -listen-client-urls: URL scheme must be http, https, unix, or unixs: x\n"},
		{"dolmen", []string{"--heartbeat-interval", "0"}, 1, "--heartbeat-interval must be >0 (set to 0ms)"},
		{"dolmen", []string{"--feature-gates", "Nothing=true"}, 2,
			"invalid value \"Nothing=true\" for flag -feature-gates: unrecognized feature gate: Nothing\n"},
		{"dolmen", []string{"--log-level", "loud"}, 1, `--log-level: unrecognized level: "loud"`},
		{"dolmen", []string{"--log-outputs", "absent/x.log"}, 1,
			"log output: open absent/x.log: no such file or directory"},
		{"dolmen", []string{"--config-file", "absent.yml"}, 1, "open absent.yml: no such file or directory"},
	}
	for _, tt := range tests {
		t.Run(tt.name+" "+strings.Join(tt.args, " "), func(t *testing.T) {
			v := invoke(t, tt.name, tt.args...)
			require.Equal(t, command.Outcome{Status: tt.status}, v.run())
			require.Empty(t, v.out.String())
			if strings.HasSuffix(tt.errs, "\n") {
				require.Equal(t, tt.errs, v.errs.String())
				return
			}
			lines := v.lines(t)
			last := lines[len(lines)-1]
			require.Equal(t, "failed to verify flags", last["msg"])
			require.True(t, strings.HasPrefix(last["error"].(string), tt.errs), last["error"])
		})
	}
}

func TestFileURL(t *testing.T) {
	v := invoke(t, "dolmen", "--config-file", "f.yml")
	require.NoError(t, os.WriteFile("f.yml", []byte("listen-peer-urls: x"), 0o600))
	require.Equal(t, command.Outcome{Status: 1}, v.run())
	require.Equal(t,
		"unexpected error setting up listen-peer-urls: URL scheme must be http, https, unix, or unixs: x\n",
		v.errs.String())
}

func TestShadowedVariable(t *testing.T) {
	v := invoke(t, "etcd", "--name", "a")
	v.Environ = []string{"ETCD_NAME=b"}
	require.Equal(t, command.Outcome{Status: 1}, v.run())
	lines := v.lines(t)
	last := lines[len(lines)-1]
	require.Equal(t, "fatal", last["level"])
	require.Equal(t, "ETCD_NAME", last["environment-variable"])
}

func TestAdvertiseMissing(t *testing.T) {
	v := invoke(t, "etcd", "--listen-client-urls", "http://127.0.0.1:1")
	require.Equal(t, command.Outcome{Status: 1}, v.run())
	messages := v.messages(t)
	require.Equal(t, []string{"warn failed to verify flags", "warn advertise client URLs are not set"},
		messages[len(messages)-2:])
}

// TestRunUntilSignal is a normal life. No line of it is an error, and the signal is the outcome.
func TestRunUntilSignal(t *testing.T) {
	v := invoke(t, "etcd", "--name", "a")
	signals := make(chan os.Signal)
	v.StopSignals = func() <-chan os.Signal { return signals }
	m := newFakeMember()
	v.open = func(_ context.Context, cfg *config.Config, lg *zap.Logger) (runningMember, error) {
		require.Equal(t, "a.etcd", cfg.DataDir)
		require.Equal(t, "a=http://localhost:2380", cfg.InitialCluster)
		close(m.ready)
		return m, nil
	}
	ended := make(chan command.Outcome)
	go func() { ended <- v.run() }()
	signals <- syscall.SIGTERM
	require.Equal(t, command.Outcome{Signal: syscall.SIGTERM}, <-ended)
	require.Equal(t, 1, m.stopped)
	messages := v.messages(t)
	require.Equal(t, "info received signal; shutting down", messages[len(messages)-1])
	require.Contains(t, messages, "info Initialize and start etcd server")
	for _, message := range messages {
		require.NotRegexp(t, "^(error|fatal) ", message)
	}
}

func TestReadyIsTold(t *testing.T) {
	v := invoke(t, "etcd")
	m := newFakeMember()
	v.open = opens(m, nil)
	close(m.ready)
	reader, writer := io.Pipe()
	v.Stderr = io.MultiWriter(writer, v.errs)
	ended := make(chan command.Outcome)
	go func() {
		ended <- v.run()
		writer.Close()
	}()
	commandtest.WaitFor(t, reader, "successfully notified init daemon")
	close(m.done)
	go io.Copy(io.Discard, reader)
	require.Equal(t, command.Outcome{}, <-ended, "a member that ends without an error was removed")
}

func TestMemberFails(t *testing.T) {
	v := invoke(t, "etcd")
	m := newFakeMember()
	m.err = errors.New("disk on fire")
	close(m.done)
	v.open = opens(m, nil)
	require.Equal(t, command.Outcome{Status: 1}, v.run())
	messages := v.messages(t)
	require.Equal(t, "fatal member failed", messages[len(messages)-1])
}

func TestSignalWhileOpening(t *testing.T) {
	for _, opens := range []bool{false, true} {
		v := invoke(t, "etcd")
		signals := make(chan os.Signal, 1)
		v.StopSignals = func() <-chan os.Signal { return signals }
		m := newFakeMember()
		m.stopErr = errors.New("too slow")
		v.open = func(ctx context.Context, _ *config.Config, _ *zap.Logger) (runningMember, error) {
			signals <- syscall.SIGINT
			<-ctx.Done()
			if opens {
				return m, nil
			}
			return nil, ctx.Err()
		}
		require.Equal(t, command.Outcome{Signal: syscall.SIGINT}, v.run())
		require.Equal(t, opens, m.stopped == 1)
	}
}

func TestBootstrapFails(t *testing.T) {
	v := invoke(t, "etcd")
	require.Equal(t, command.Outcome{Status: 1}, v.run())
	lines := v.lines(t)
	require.Equal(t, "the member cannot start", lines[len(lines)-2]["msg"])
	require.NotContains(t, lines[len(lines)-2], "stacktrace")
	require.Equal(t, "discovery failed", lines[len(lines)-1]["msg"], "etcd's word for everything")
	require.Equal(t, "must not be opened", lines[len(lines)-1]["error"])

	v = invoke(t, "etcd")
	v.open = opens(nil, errors.New("--initial-cluster has no member named include"))
	require.Equal(t, command.Outcome{Status: 1}, v.run())
	messages := v.messages(t)
	require.Equal(t, "fatal discovery failed", messages[len(messages)-1], "words in the error decide nothing")

	v = invoke(t, "etcd")
	v.open = opens(nil, start.ErrRegistryFull)
	require.Equal(t, command.Outcome{Status: 1}, v.run())
	messages = v.messages(t)
	require.Equal(t, []string{"warn failed to bootstrap; discovery token was already used",
		"warn do not reuse discovery token; generate a new one to bootstrap a cluster"}, messages[len(messages)-2:])
}

func TestDataDir(t *testing.T) {
	tests := []struct {
		holds []string
		want  string // the last line, or the error
	}{
		{[]string{"member", "fixtures"}, "server has already been initialized"},
		{[]string{"member", "stray"}, "found invalid file under data directory"},
		{[]string{"proxy"}, "v2 http proxy has already been deprecated in 3.6"},
		{[]string{"proxy", "member"}, "invalid datadir; both member and proxy directories exist"},
	}
	for _, tt := range tests {
		v := invoke(t, "etcd", "--data-dir", "d")
		for _, name := range tt.holds {
			require.NoError(t, os.MkdirAll(filepath.Join("d", name), 0o700))
		}
		require.Equal(t, command.Outcome{Status: 1}, v.run())
		require.Contains(t, v.errs.String(), tt.want)
	}
	v := invoke(t, "etcd", "--data-dir", "file")
	require.NoError(t, os.WriteFile("file", nil, 0o600))
	require.Equal(t, command.Outcome{Status: 1}, v.run())
	require.Contains(t, v.errs.String(), "data directory cannot be used")
}

// TestLogFormat is the table of names, terminals and flags.
func TestLogFormat(t *testing.T) {
	tests := []struct {
		name     string
		terminal bool
		args     []string
		json     bool
	}{
		{"dolmen", true, nil, false},
		{"dolmen", false, nil, true},
		{"dolmen", true, []string{"--log-outputs=stderr," + filepath.Join(t.TempDir(), "log")}, true},
		{"dolmen", true, []string{"--log-format=json"}, true},
		{"dolmen", false, []string{"--log-format=console"}, false},
		{"etcd", true, nil, true},
		{"etcd", true, []string{"--log-format=console"}, false},
	}
	for _, tt := range tests {
		v := invoke(t, tt.name, tt.args...)
		v.Terminal = tt.terminal
		v.run()
		require.Equal(t, tt.json, strings.HasPrefix(v.errs.String(), "{"), tt)
	}
}

// TestQuietLog: at a level above gRPC's own nothing is written of a start.
func TestQuietLog(t *testing.T) {
	for _, level := range []string{"error", "fatal"} {
		v := invoke(t, "dolmen", "--log-level="+level)
		m := newFakeMember()
		close(m.done)
		v.open = opens(m, nil)
		require.Equal(t, command.Outcome{}, v.run())
		require.Empty(t, v.errs.String())
	}
}

func TestRotationByFlags(t *testing.T) {
	v := invoke(t, "etcd", "--log-outputs=a.log", "--enable-log-rotation")
	require.Equal(t, command.Outcome{Status: 1}, v.run())
	require.Empty(t, v.errs.String())
	content, err := os.ReadFile("a.log")
	require.NoError(t, err)
	require.Contains(t, string(content), "discovery failed")
}

func TestMemoryLimit(t *testing.T) {
	group := machine.Memory{Total: 64 << 30, Limit: 4000 << 20}
	shares := machine.Budget{BlockCache: 200 << 20, MemTables: 100 << 20}
	for _, test := range []struct {
		name    string
		malloc  bool
		has     machine.Memory
		environ []string
		want    int64
	}{
		{"caches outside the heap", true, group, []string{"GOMEMLIMITS=1", "GOMEMLIMIT="}, 3300 << 20},
		{"caches inside the heap", false, group, nil, 3600 << 20},
		{"given", true, group, []string{"A=b", "GOMEMLIMIT=1GiB"}, 0},
		{"unknown", true, machine.Memory{}, nil, 0},
		{"little", true, machine.Memory{Total: 100 << 20}, nil, 64 << 20},
	} {
		t.Run(test.name, func(t *testing.T) {
			require.Equal(t, test.want, memoryLimit(shares, test.malloc, test.has, test.environ))
		})
	}
}

// TestTrimmerEnds fails if the goroutine outlives the function that ends it.
func TestTrimmerEnds(t *testing.T) {
	synctest.Test(t, func(*testing.T) { runUntilEnded(machine.NewTrimmer().Run)() })
}

func TestSettleMemory(t *testing.T) {
	before := debug.SetMemoryLimit(-1)
	defer debug.SetMemoryLimit(before)
	core, logs := observer.New(zap.InfoLevel)
	tuneMemory(config.Default(), machine.Memory{Total: 16 << 30}, []string{"GOMEMLIMIT=9GiB"}, zap.New(core))
	require.Equal(t, before, debug.SetMemoryLimit(-1), "Go has read the variable")
	require.Empty(t, logs.All())
	tuneMemory(config.Default(), machine.Memory{Total: 16 << 30}, nil, zap.New(core))
	limit := debug.SetMemoryLimit(-1)
	require.Less(t, limit, int64(16<<30))
	require.NotEqual(t, int64(math.MaxInt64), limit)
	require.EqualValues(t, limit, logs.All()[0].ContextMap()["limit"])
}
