package daemon

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io"
	"os"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/engine/engines"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/server"
	"github.com/dolmen-io/dolmen/internal/telemetry"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// logLine is a line of the log, as far as these tests look at it.
type logLine struct {
	Level, Msg, Error, Address string
	Changed                    []string
	NeedsRestart               []string `json:"needs-restart"`
}

// runningProgram is a program that runs with the file conf.yml.
type runningProgram struct {
	t       *testing.T
	lines   chan logLine
	clock   chan time.Time
	signals chan os.Signal
	ended   chan command.Outcome
}

// startWithFile runs a member with a configuration file. SIGHUP is the real one, and the clock the
// test's.
func startWithFile(t *testing.T, open opener, text string) *runningProgram {
	// The channel holds far more lines than a test logs, so that logging never waits for the test.
	f := &runningProgram{
		t:       t,
		lines:   make(chan logLine, 100_000),
		clock:   make(chan time.Time),
		signals: make(chan os.Signal),
		ended:   make(chan command.Outcome, 1),
	}
	v := invoke(t, "etcd", "--config-file=conf.yml")
	f.write(text)
	v.open = open
	v.StopSignals = func() <-chan os.Signal { return f.signals }
	v.newTriggers = func() reloadTriggers { return reloadTriggers{notifyHangups(), f.clock} }
	reader, writer := io.Pipe()
	v.Stderr = writer
	go func() {
		for scanner := bufio.NewScanner(reader); scanner.Scan(); {
			var line logLine
			if json.Unmarshal(scanner.Bytes(), &line) == nil {
				f.lines <- line
			}
		}
	}()
	go func() { f.ended <- v.run() }()
	return f
}

func (p *runningProgram) write(text string) {
	p.t.Helper()
	require.NoError(p.t, os.WriteFile("conf.yml", []byte(text), 0o600))
}

// awaitLine returns the next line with a message.
func (p *runningProgram) awaitLine(message string) logLine {
	p.t.Helper()
	timeout := time.After(time.Minute)
	for {
		select {
		case line := <-p.lines:
			if line.Msg == message {
				return line
			}
		case <-timeout:
			p.t.Fatalf("no line %q", message)
		}
	}
}

// tickClock has the member look at its file. The second tick is taken when the first look is over.
func (p *runningProgram) tickClock(times int) {
	for range times {
		p.clock <- time.Time{}
	}
}

func (p *runningProgram) stop() {
	p.t.Helper()
	p.signals <- syscall.SIGTERM
	require.Equal(p.t, command.Outcome{Signal: syscall.SIGTERM}, <-p.ended)
}

const (
	reloadedLine = "reloaded the configuration file"
	refusedLine  = "cannot reload the configuration file; nothing has changed"
)

// TestReload changes the file of a member that serves a client.
func TestReload(t *testing.T) {
	const always = loopbackMember + "audit-log: audit.log\naudit-policy: block\n"
	f := startWithFile(t, newOpener(nil), always+"audit-level: none\n")
	client, err := clientv3.New(clientv3.Config{
		Endpoints: []string{f.awaitLine("serving client traffic insecurely; this is strongly discouraged!").Address},
		Logger:    zap.NewNop(),
	})
	require.NoError(t, err)
	defer client.Close()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	put := func(key string) {
		t.Helper()
		_, err := client.Put(ctx, key, "")
		require.NoError(t, err)
	}
	two := func() error {
		_, err := client.Txn(ctx).Then(clientv3.OpGet("a"), clientv3.OpGet("b")).Commit()
		return err
	}
	put("before")
	require.NoError(t, two())
	require.NoFileExists(t, "audit.log")

	f.write(always + "log-level: debug\naudit-level: write\nmax-txn-ops: 1\nsnapshot-count: 5\n")
	require.NoError(t, syscall.Kill(os.Getpid(), syscall.SIGHUP))
	line := f.awaitLine(reloadedLine)
	require.Equal(t, []string{"max-txn-ops: 128 -> 1", "log-level: info -> debug", "audit-level: none -> write"},
		line.Changed)
	require.Equal(t, []string{"snapshot-count: 10000 -> 5"}, line.NeedsRestart)
	awaitRestart := func() []string {
		members, err := remote.NewClient(&remote.Access{Endpoints: client.Endpoints()})
		require.NoError(t, err)
		defer members.Close()
		var page protocol.StatusPage
		require.NoError(t, members.GetJSON(ctx, members.URLs[0]+protocol.StatusPath, &page))
		return page.AwaitRestart
	}
	require.Equal(t, []string{"snapshot-count"}, awaitRestart())
	put("audited")
	require.Equal(t, "debug", f.awaitLine("request stats").Level)
	require.ErrorContains(t, two(), "too many operations in txn request")

	f.write(always + "log-level: loud\n")
	f.tickClock(2)
	require.Contains(t, f.awaitLine(refusedLine).Error, `unrecognized level: "loud"`)
	put("still audited")

	f.write(always + "audit-level: none\naudit-rules: [kept/=write]\n")
	f.tickClock(2)
	line = f.awaitLine(reloadedLine)
	require.Equal(t, []string{
		"max-txn-ops: 1 -> 128", "log-level: debug -> info", "audit-level: write -> none",
		`audit-rules: "" -> kept/=write`,
	}, line.Changed)
	require.Empty(t, line.NeedsRestart)
	require.Empty(t, awaitRestart())
	put("after")
	put("kept/1")
	require.NoError(t, two())
	f.stop()

	text, err := os.ReadFile("audit.log")
	require.NoError(t, err)
	var keys []string
	for line := range strings.Lines(string(text)) {
		var audited struct {
			Event      string
			Operations []struct{ Key string }
		}
		require.NoError(t, json.Unmarshal([]byte(line), &audited))
		if audited.Event != "" {
			keys = append(keys, audited.Event)
			continue
		}
		keys = append(keys, audited.Operations[0].Key)
	}
	require.Equal(t, []string{"settings", "audited", "still audited", "settings", "kept/1", "stop"}, keys)
}

// TestReloadLooksTwice: a file that changes is left alone until it is the same at two looks, and is
// reloaded once.
func TestReloadLooksTwice(t *testing.T) {
	var log bytes.Buffer
	lg, err := telemetry.NewLogger(telemetry.LogOptions{Level: "info", Outputs: []string{"stderr"}, Stderr: &log})
	require.NoError(t, err)
	was := content{text: "max-txn-ops: 1"}
	running, _, err := config.FromFile(config.File{Path: "conf.yml", Text: was.text}, engines.DescribeAll())
	require.NoError(t, err)
	m := newFakeMember()
	r := &reloader{lg: lg, member: m, running: running, lastSeen: was, lastTried: was}
	for _, step := range []struct {
		file    content
		refuses error    // what the member says
		want    []string // lines, by what they tell
	}{
		{was, nil, nil},
		{content{text: "max-txn-ops: 2"}, nil, nil},
		{content{text: "max-txn-ops: 23"}, nil, nil},
		{content{text: "max-txn-ops: 23"}, nil, []string{"max-txn-ops: 1 -> 23"}},
		{content{text: "max-txn-ops: 23"}, nil, nil},
		{content{failure: "gone"}, nil, nil},
		{content{failure: "gone"}, nil, []string{"gone"}},
		{content{failure: "gone"}, nil, nil},
		{content{text: "max-txn-ops: 4"}, nil, nil},
		{content{text: "max-txn-ops: 4"}, errors.New("no room"), []string{"no room"}},
		{content{text: "log-level: error"}, nil, nil},
		// while it still can
		{content{text: "log-level: error"}, nil, []string{"max-txn-ops: 23 -> 128", "log-level: info -> error"}},
	} {
		log.Reset()
		m.reloadErr = step.refuses
		r.reloadIfChanged(step.file)
		var got []string
		for text := range strings.Lines(log.String()) {
			var line logLine
			require.NoError(t, json.Unmarshal([]byte(text), &line))
			if got = append(got, line.Changed...); line.Error != "" {
				got = append(got, line.Error)
			}
		}
		require.Equal(t, step.want, got, step.file)
	}
	require.Equal(t, "error", m.reloaded.Log.Level)
	require.False(t, lg.Core().Enabled(zap.InfoLevel))
}

// TestHangupWithoutFile: a member that has flags says that there is nothing to reload, and one at a
// terminal leaves SIGHUP alone.
func TestHangupWithoutFile(t *testing.T) {
	for _, terminal := range []bool{false, true} {
		v := invoke(t, "etcd")
		v.Terminal = terminal
		m, sent, asked := newFakeMember(), make(chan os.Signal), false
		v.open = opens(m, nil)
		v.newTriggers = func() reloadTriggers { asked = true; return reloadTriggers{hangups: sent} }
		if terminal {
			close(m.done)
			require.Equal(t, command.Outcome{}, v.run())
			require.False(t, asked)
			continue
		}
		ended := make(chan command.Outcome)
		go func() { ended <- v.run() }()
		sent <- syscall.SIGHUP
		sent <- syscall.SIGHUP // the first one has been answered
		close(m.done)
		require.Equal(t, command.Outcome{}, <-ended)
		require.Contains(t, v.errs.String(), "there is nothing to reload")
	}
}

// TestReloadChecksTLSFiles: the file names a new certificate and the old key.
func TestReloadChecksTLSFiles(t *testing.T) {
	dir, ca := t.TempDir(), servertest.NewAuthority(t, "ca")
	oldCert, key := ca.Issue("a", nil).WriteFiles(dir, "old")
	newCert, newKey := ca.Issue("a", nil).WriteFiles(dir, "new")
	text := "listen-client-urls: https://127.0.0.1:1\nadvertise-client-urls: https://127.0.0.1:1\n" +
		"client-transport-security:\n  key-file: " + key + "\n  cert-file: "
	running, _, err := config.FromFile(config.File{Path: "conf.yml", Text: text + oldCert}, engines.DescribeAll())
	require.NoError(t, err)
	m := newFakeMember()
	lg := &telemetry.Logger{Logger: zap.NewNop(), Level: zap.NewAtomicLevel()}
	r := &reloader{lg: lg, member: m, running: running}

	r.reload(content{text: text + newCert})
	require.False(t, m.isFileValid)

	require.NoError(t, os.Rename(newKey, key))
	r.checkNextStart()
	require.True(t, m.isFileValid)
}

// loopbackMember begins the file of a member on ports that the system chooses.
const loopbackMember = `
name: a
listen-client-urls: http://127.0.0.1:0
advertise-client-urls: http://127.0.0.1:0
listen-peer-urls: http://127.0.0.1:0
initial-advertise-peer-urls: http://127.0.0.1:0
initial-cluster: a=http://127.0.0.1:0
`

// TestReloadKeepsQuotaAboveData: a slip in the quota must not stop the writes.
func TestReloadKeepsQuotaAboveData(t *testing.T) {
	f := startWithFile(t, newOpener(nil), loopbackMember+"quota-backend-bytes: 8G\n")
	client, err := clientv3.New(clientv3.Config{
		Endpoints: []string{f.awaitLine("serving client traffic insecurely; this is strongly discouraged!").Address},
		Logger:    zap.NewNop(),
	})
	require.NoError(t, err)
	defer client.Close()
	_, err = client.Put(t.Context(), "a", strings.Repeat("x", 100_000))
	require.NoError(t, err)

	for text, reason := range map[string]error{
		"quota-backend-bytes: 8K": server.ErrQuotaTooLow, "quota-backend-byte: 8G": config.ErrSlip,
	} {
		f.write(loopbackMember + text)
		f.tickClock(2)
		require.Contains(t, f.awaitLine(refusedLine).Error, reason.Error())
	}

	f.write(loopbackMember + "quota-backend-bytes: 1G")
	f.tickClock(2)
	f.awaitLine(reloadedLine)
	f.stop()
}

// TestReloadNoticesLostDataDir: only the running member knows where its data is.
func TestReloadNoticesLostDataDir(t *testing.T) {
	f := startWithFile(t, newOpener(nil), loopbackMember+"data-dir: elsewhere/data\n")
	f.awaitLine("notifying init daemon")

	f.write(loopbackMember)
	f.tickClock(2)
	line := f.awaitLine("a restart would fail with the settings in the configuration file")
	require.Contains(t, line.Error, "set data-dir to elsewhere/data again")
	f.stop()
}

// TestReloadEndsForce follows an installer that takes force-new-cluster back without a restart.
func TestReloadEndsForce(t *testing.T) {
	f := startWithFile(t, newOpener(nil), loopbackMember+"force-new-cluster: true\n")
	f.awaitLine("notifying init daemon")
	record := datadir.ForceRecordPath(datadir.MemberDir("a.etcd"))
	require.FileExists(t, record)

	f.write(loopbackMember + "force-new-cluster: false\n")
	f.tickClock(2)
	require.Empty(t, f.awaitLine(reloadedLine).NeedsRestart)
	require.NoFileExists(t, record)

	// The setting has to wait for the next start, which obeys it.
	f.write(loopbackMember + "force-new-cluster: true\n")
	f.tickClock(2)
	require.Equal(t, []string{"force-new-cluster: false -> true"}, f.awaitLine(reloadedLine).NeedsRestart)
	f.stop()
}
