package writer

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/config/live"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

const week = 7 * 24 * time.Hour

// testerMember is a member whose program is a script. The others are asked directly.
type testerMember struct {
	*RestoreTester
	others   []*testerMember
	leads    bool
	down     bool
	newest   string
	free     int64 // on the disk
	memory   int64 // that is free
	settings live.Backup
	logs     *observer.ObservedLogs
}

// succeed is a script that reports a restore. It writes down its arguments and its environment.
const succeed = `echo "$@" >>"$0.args"; env >"$0.env"
echo '{"revision":7,"time":"2026-12-20T14:03:05Z","compared_with":"lines/l/full/1"}'`

func newMember(t *testing.T, script string) *testerMember {
	dir := t.TempDir()
	program := filepath.Join(dir, "program")
	require.NoError(t, os.WriteFile(program, []byte("#!/bin/sh\n"+script+"\n"), 0o700))
	core, logs := observer.New(zap.InfoLevel)
	m := &testerMember{
		newest:   "l.7.0",
		free:     1 << 30,
		memory:   2 << 30,
		settings: live.Backup{VerifyEvery: week},
		logs:     logs,
	}
	m.RestoreTester = NewRestoreTester(RestoreTesterConfig{
		Logger:      zap.New(core),
		Program:     program,
		Files:       files.OS(),
		Dir:         dir,
		Settings:    func() *live.Backup { return &m.settings },
		Archive:     func() (string, string) { return "file:///backups", m.newest },
		IsLeader:    func() bool { return m.leads },
		AskMembers:  m.askOthers,
		AskContacts: m.askOthers,
		DataBytes:   func() int64 { return 1 << 20 },
		FreeBytes:   func() int64 { return m.free },
		MemoryBytes: 1 << 30,
		Random:      func() float64 { return 0 },
		FreeMemory:  func() int64 { return m.memory },
	})
	return m
}

func (m *testerMember) askOthers(context.Context) (reports []MemberReport, err error) {
	for _, o := range m.others {
		if o.down {
			err = errors.New("connection refused")
			continue
		}
		reports = append(reports, MemberReport{Target: "file:///backups", TestRestore: o.Status()})
	}
	return reports, err
}

// whileRunning returns a function with one result during a test restore, and another one before and
// after it.
func (m *testerMember) whileRunning(during, otherwise int64) func() int64 {
	return func() int64 {
		if m.Status().Running {
			return during
		}
		return otherwise
	}
}

// read returns what the program has written to a file beside it.
func (m *testerMember) read(t *testing.T, end string) string {
	text, err := os.ReadFile(m.Program + end)
	if !errors.Is(err, os.ErrNotExist) {
		require.NoError(t, err)
	}
	return string(text)
}

// TestFollowerRestores: one follower restores each week, and the others learn of it.
func TestFollowerRestores(t *testing.T) {
	leader, first, second := newMember(t, succeed), newMember(t, succeed), newMember(t, succeed)
	all := []*testerMember{leader, first, second}
	leader.leads = true
	leader.others, first.others, second.others = []*testerMember{first, second}, []*testerMember{leader, second},
		[]*testerMember{leader, first}
	first.settings.S3.Region = "a region"
	testRestores := func() int {
		return strings.Count(leader.read(t, ".args")+first.read(t, ".args")+second.read(t, ".args"), "\n")
	}
	now := time.Now()
	for range 3 {
		for _, m := range all {
			m.newest = ""
			m.step(t.Context(), now)
		}
		require.Zero(t, testRestores(), "there are no two full snapshots")
	}
	for before := range 3 {
		for range 3 {
			for _, m := range all {
				m.newest = "l.7.0"
				m.step(t.Context(), now)
				require.False(t, m.Status().Running)
			}
			require.Equal(t, before+1, testRestores())
		}
		now = now.Add(8 * 24 * time.Hour)
	}
	require.Empty(t, leader.read(t, ".args"))
	for _, m := range all {
		s := m.Status()
		require.Empty(t, s.Failure+s.Skipped)
		require.Equal(t, int64(7), s.Verified.Revision)
		require.WithinDuration(t, now.Add(-8*24*time.Hour), s.Verified.At, time.Minute)
	}
	require.Contains(t, first.read(t, ".args"),
		"backup verify --json --at=l.7.0 --scratch-dir="+filepath.Join(first.Dir, scratchDir))
	require.Contains(t, first.read(t, ".args"), "--backup-s3-region=a region")
	require.Contains(t, first.read(t, ".args"), " -- file:///backups\n")
	require.Contains(t, first.read(t, ".env"), "GOMAXPROCS=1\n")
	require.Contains(t, first.read(t, ".env"), "GOMEMLIMIT=")
	require.NoDirExists(t, filepath.Join(first.Dir, scratchDir))
	require.Equal(t, leader.Status().Verified.Revision,
		NewRestoreTester(leader.RestoreTesterConfig).Status().Verified.Revision,
		"it is remembered over a restart")
}

// TestLoneMember: without followers the leader restores.
func TestLoneMember(t *testing.T) {
	m := newMember(t, succeed)
	m.leads = true
	m.settings.VerifyEvery = 0
	m.step(t.Context(), time.Now())
	require.Nil(t, m.Status().Verified)
	m.settings.VerifyEvery = week
	m.step(t.Context(), time.Now())
	require.NotNil(t, m.Status().Verified)
}

// TestFailure: an archive that cannot be restored is reported until a later test restore succeeds,
// a day later at the latest.
func TestFailure(t *testing.T) {
	m := newMember(t, `[ -e "$0.sound" ] || { echo "Error: segment 7 is damaged" >&2; exit 1; }; `+succeed)
	sound := func() { require.NoError(t, os.WriteFile(m.Program+".sound", nil, 0o600)) }
	sound()
	now := time.Now()
	m.step(t.Context(), now)
	require.Empty(t, m.Status().Failure)
	require.NoError(t, os.Remove(m.Program+".sound"))
	now = now.Add(8 * 24 * time.Hour)
	m.step(t.Context(), now)
	require.Equal(t, "segment 7 is damaged", m.Status().Failure)
	require.NotNil(t, m.Status().Verified, "that of the week before")
	require.Len(t, m.logs.FilterLevelExact(zap.ErrorLevel).All(), 1)
	sound()
	m.step(t.Context(), now.Add(time.Hour))
	require.NotEmpty(t, m.Status().Failure)
	m.step(t.Context(), now.Add(25*time.Hour))
	require.Empty(t, m.Status().Failure)
}

// TestObstacles: a test restore that cannot take place is reported with the reason, and logged
// once.
func TestObstacles(t *testing.T) {
	for reason, prepare := range map[string]func(*testerMember){
		"runs inside another program":    func(m *testerMember) { m.Program = "" },
		"do not have the private key":    func(m *testerMember) { m.settings.Recipients = "age1x" },
		"the disk has 1.0 MiB left":      func(m *testerMember) { m.free = 1 << 20 },
		"1.0 GiB of memory are free":     func(m *testerMember) { m.memory = 1 << 30 },
		"another member does not answer": func(m *testerMember) { m.others = []*testerMember{{down: true}} },
		"start the program: ":            func(m *testerMember) { m.Program += " that is missing" },
		"a gap before its newest full snapshot": func(m *testerMember) {
			require.NoError(t, os.WriteFile(m.Program, []byte("#!/bin/sh\necho '{}'"), 0o700))
		},
		"has put the newest full snapshot in doubt": func(m *testerMember) {
			script := "#!/bin/sh\n" + `echo '{"compared_with":"lines/l/full/1","suspect":true}'`
			require.NoError(t, os.WriteFile(m.Program, []byte(script), 0o700))
		},
		"by a signal (signal: killed), perhaps": func(m *testerMember) {
			require.NoError(t, os.WriteFile(m.Program, []byte("#!/bin/sh\nkill -9 $$"), 0o700))
		},
		"no route to the target": func(m *testerMember) {
			require.NoError(t, os.WriteFile(m.Program,
				[]byte("#!/bin/sh\necho 'Error: no route to the target' >&2; exit ${"+protocol.TestRestoreVariable+
					":+75}"),
				0o700))
		},
		"the process of the last test restore hangs": func(m *testerMember) { m.leftover = make(chan struct{}) },
	} {
		t.Run(reason, func(t *testing.T) {
			m := newMember(t, succeed)
			prepare(m)
			for range 3 {
				m.step(t.Context(), time.Now())
				require.Contains(t, m.Status().Skipped, reason)
			}
			require.Len(t, m.logs.FilterMessage("the test restore of the backup is skipped").All(), 1)
			require.Zero(t, m.Status().TestRestoreResult.Ended)
		})
	}
}

// TestKilledMember: a member that was killed during a test restore waits a day for the next one.
func TestKilledMember(t *testing.T) {
	m := newMember(t, `cp "${0%/*}/`+resultFile+`" "$0.killed"; `+succeed)
	now := time.Now()
	m.step(t.Context(), now)
	require.NotNil(t, m.Status().Verified)
	require.NoError(t, os.Rename(m.Program+".killed", filepath.Join(m.Dir, resultFile)))
	restarted := NewRestoreTester(m.RestoreTesterConfig)
	for range 2 {
		restarted.step(t.Context(), now.Add(time.Hour))
		require.Nil(t, restarted.Status().Verified)
		require.Equal(t, interrupted, restarted.Status().Skipped)
	}
	restarted.step(t.Context(), now.Add(25*time.Hour))
	require.NotNil(t, restarted.Status().Verified)
	require.Empty(t, restarted.Status().Skipped)
}

// TestOneAtATime: a member leaves the restore to another one, also if both begin at the same
// moment.
func TestOneAtATime(t *testing.T) {
	first, second := newMember(t, succeed), newMember(t, succeed)
	first.others, second.others = []*testerMember{second}, []*testerMember{first}
	second.status.Running = true
	first.step(t.Context(), time.Now())
	require.Nil(t, first.Status().Verified)
	require.False(t, first.claim(t.Context()))
	require.False(t, first.Status().Running)
	second.status.Running = false
	require.True(t, first.claim(t.Context()))
	require.False(t, second.claim(t.Context()))
}

// TestLimits ends a restore that takes too much, and one whose member stops.
func TestLimits(t *testing.T) {
	slowtest.Skip(t)
	const endless = `echo $$ >"$0.pid"; exec tail -f /dev/null`
	requireEnded := func(t *testing.T, m *testerMember) {
		if pid := strings.TrimSpace(m.read(t, ".pid")); pid != "" { // it may have been ended before it wrote that
			require.NoDirExists(t, filepath.Join("/proc", pid))
		}
		require.NoDirExists(t, filepath.Join(m.Dir, scratchDir))
		require.False(t, m.Status().Running)
	}
	for _, c := range []struct {
		name, skipped string
		limit         func(*testerMember)
	}{
		{"memory", "of memory", func(m *testerMember) { m.MemoryBytes = 1 }},
		{"memory of the member", "memory ran low", func(m *testerMember) {
			m.FreeMemory = m.whileRunning(1<<20, m.memory)
		}},
		{"disk", "too full", func(m *testerMember) { m.FreeBytes = m.whileRunning(-1, m.free) }},
	} {
		t.Run(c.name, func(t *testing.T) {
			if c.name == "memory" && privateBytes(os.Getpid()) == 0 {
				t.Skip("this system does not report the private memory of a process")
			}
			m := newMember(t, endless)
			c.limit(m)
			m.step(t.Context(), time.Now())
			require.Contains(t, m.Status().Skipped, c.skipped)
			requireEnded(t, m)
		})
	}
	t.Run("stop", func(t *testing.T) {
		m := newMember(t, endless)
		ctx, stop := context.WithCancel(t.Context())
		m.FreeBytes = func() int64 {
			if m.Status().Running {
				stop()
			}
			return m.free
		}
		m.step(ctx, time.Now())
		require.Empty(t, m.Status().Skipped+m.Status().Failure)
		requireEnded(t, m)
	})
}

// TestRestoreTesterRuns: it restores by itself, and ends.
func TestRestoreTesterRuns(t *testing.T) {
	m := newMember(t, succeed)
	m.settings.VerifyEvery = time.Second
	ctx, stop := context.WithCancel(t.Context())
	ended := make(chan error, 1)
	go func() { ended <- m.Run(ctx) }()
	require.Eventually(t, func() bool { return m.Status().Verified != nil }, time.Minute, 10*time.Millisecond)
	stop()
	require.NoError(t, <-ended)
}

// TestDamagedResult: a file that cannot be read is no obstacle.
func TestDamagedResult(t *testing.T) {
	m := newMember(t, succeed)
	require.NoError(t, os.WriteFile(filepath.Join(m.Dir, resultFile), []byte("{"), 0o600))
	d := NewRestoreTester(m.RestoreTesterConfig)
	require.Equal(t, 1, m.logs.Len())
	d.step(t.Context(), time.Now())
	require.NotNil(t, d.Status().Verified)
}

// TestHeadWriter keeps the beginning only.
func TestHeadWriter(t *testing.T) {
	w := &headWriter{}
	for i := range 2 * maxOutput {
		n, err := fmt.Fprintf(w, "%d", i%10)
		require.NoError(t, err)
		require.Equal(t, 1, n)
	}
	require.Equal(t, strings.Repeat("0123456789", maxOutput)[:maxOutput], w.text.String())
}
