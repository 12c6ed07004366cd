package harness

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/tests/harness/proc"
)

const (
	startDeadline = 60 * time.Second // a race-enabled binary on two busy cores
	stopDeadline  = 30 * time.Second
)

const (
	// ReadyLine is what a member of either kind logs when it serves clients.
	ReadyLine = "ready to serve client requests"

	raceLine = "WARNING: DATA RACE"
	bindLine = "address already in use"
)

var errPortTaken = errors.New("a picked port was taken by another process")

// Member runs the processes of one member of Dolmen or etcd, one after the other. The test fails if
// a process reports a data race. Only the test's goroutine may start and end them.
//
// A Server is a Member whose command line the harness writes. A test uses a Member directly if it
// needs a command line or a network of its own.
type Member struct {
	Name string
	// MayEnd is true if the process may end by itself, as that of a removed member does. Otherwise
	// the test fails if it ends without a call of Kill, Stop, Wait or an Await.
	MayEnd bool
	// Timeout limits a stop and each wait for a line. 0 selects half a minute and a minute.
	Timeout time.Duration

	tb        testing.TB
	runs      []*proc.Process
	isRunning bool
}

// NewMember returns a member that does not run yet. It is killed when the test ends, so create its
// directory first. Its logs are kept if the test has failed.
func NewMember(tb testing.TB, name string) *Member {
	m := &Member{Name: name, tb: tb}
	tb.Cleanup(m.cleanup)
	return m
}

// URLFlags returns the flags of a member that listens at two URLs and advertises them.
func URLFlags(client, peer string) []string {
	return []string{
		"--listen-client-urls=" + client, "--advertise-client-urls=" + client,
		"--listen-peer-urls=" + peer, "--initial-advertise-peer-urls=" + peer,
	}
}

// Launch starts a command that is or execs the member, and does not wait for it. The variables of
// cmd.Env are added to proc.PlainEnvironment.
func (m *Member) Launch(cmd *exec.Cmd) {
	m.tb.Helper()
	if m.isRunning {
		m.tb.Fatalf("start %s: it still runs; Kill or Stop it first", m.Name)
	}

	// A race is fatal at once, where the log still shows what led to it.
	cmd.Env = slices.Concat(proc.PlainEnvironment(), []string{QuickExit + " halt_on_error=1"}, cmd.Env)
	p, err := proc.Start(cmd)
	require.NoError(m.tb, err, "start %s", m.Name)
	m.runs, m.isRunning = append(m.runs, p), true
}

// Await waits until the member is ready. After an error the process is gone.
func (m *Member) Await() error {
	m.tb.Helper()
	err := m.AwaitLog(ReadyLine)
	if err != nil && !errors.Is(err, os.ErrDeadlineExceeded) && strings.Contains(m.Log(), bindLine) {
		return errPortTaken
	}
	return err
}

// AwaitLog waits until the current run has logged a text. After an error the process is gone.
func (m *Member) AwaitLog(text string) error {
	m.tb.Helper()
	_, err := m.Process().AwaitText(cmp.Or(m.Timeout, startDeadline), text)
	if err != nil {
		m.markEnded()
	}
	return err
}

// Wait waits until the process ends by itself. It returns an error unless the exit status is 0.
func (m *Member) Wait() error {
	m.tb.Helper()
	err := m.Process().Wait()
	m.markEnded()
	return err
}

// Kill sends SIGKILL if the member runs, and waits until the process is gone.
func (m *Member) Kill() {
	m.tb.Helper()
	if !m.isRunning {
		return
	}
	m.Process().Kill()
	m.markEnded()
}

// Stop sends SIGTERM if the member runs. The test fails if the process does not end in time.
func (m *Member) Stop() {
	m.tb.Helper()
	if !m.isRunning {
		return
	}
	if err := m.Process().Stop(cmp.Or(m.Timeout, stopDeadline)); err != nil {
		m.tb.Errorf("%s %v", m.Name, err)
	}
	m.markEnded()
}

// IsRunning reports whether the test expects the process to run. See Died.
func (m *Member) IsRunning() bool { return m.isRunning }

// Died reports whether the process ended without being told to, and the last lines it printed.
func (m *Member) Died() (last string, died bool) {
	if !m.isRunning || !m.Process().HasEnded() {
		return "", false
	}
	return m.Process().Output.Tail(shownLines), true
}

// Process returns the current or last run. There must be one.
func (m *Member) Process() *proc.Process { return m.runs[len(m.runs)-1] }

// Pid returns the process ID of the current run.
func (m *Member) Pid() int { return m.Process().Pid() }

// Log returns the output of the current or last run.
func (m *Member) Log() string {
	if len(m.runs) == 0 {
		return ""
	}
	return m.Process().Output.String()
}

// AllLogs returns the output of all runs, in their order.
func (m *Member) AllLogs() string {
	var all strings.Builder
	for _, p := range m.runs {
		all.WriteString(p.Output.String())
	}
	return all.String()
}

// markEnded records that the process is gone, and fails the test if it has reported a data race.
func (m *Member) markEnded() {
	m.tb.Helper()
	m.isRunning = false
	if _, report, found := strings.Cut(m.Log(), raceLine); found {
		m.tb.Errorf("%s has a data race:%s", m.Name, report)
	}
}

func (m *Member) cleanup() {
	if last, died := m.Died(); died && !m.MayEnd {
		m.tb.Errorf("%s ended by itself; its last lines:\n%s", m.Name, last)
	}
	m.Kill()
	if !m.tb.Failed() || len(m.runs) == 0 {
		return
	}

	// A test may have many members, so only the files have more.
	const lines = 5
	m.tb.Logf("the log of %s ends with\n%s", m.Name, m.Process().Output.Tail(lines))
	for i, p := range m.runs {
		keepLog(m.tb, fmt.Sprintf("%s-%d", m.Name, i+1), p)
	}
}
