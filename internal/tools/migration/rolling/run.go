package rolling

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/client/remote"
)

// pollInterval is the time between two calls of ReadCluster while the run waits for a change.
const pollInterval = 200 * time.Millisecond

// Progress says how far a joining member has come. A member first receives the data of the others,
// counted in bytes, and then the changes made meanwhile, counted in entries of the raft log.
type Progress struct {
	Name        string
	Done, Total int64
	Bytes       bool
}

func progressOf(seen *Cluster, name string, m *remote.Member) Progress {
	if m.Received > 0 {
		return Progress{name, m.Received, seen.leaderSize(), true}
	}
	return Progress{Name: name, Done: int64(m.Applied), Total: int64(seen.Members.HighestIndex())}
}

// Runner executes the steps of a task.
type Runner struct {
	Plan   *Plan
	Task   *Task
	Client *Client

	// ErrorTimeout is how long an error may last before Run returns it. A cluster needs some time
	// after each change. It is also how long a joining member may make no progress before Print
	// reports the stall.
	ErrorTimeout time.Duration

	// Print is called with a line before each step, and with a line for each failure that does not
	// stop the run.
	Print func(line string)

	// Progress is called with the progress of a joining member. It may be nil.
	Progress func(Progress)

	lastLine string
	compared map[uint64]bool // IDs of voters whose data was compared and equal
	cleared  map[string]bool // names of members whose clear command has run

	// stall is the time without progress, while the run waits for a joining member.
	stall struct {
		since     time.Time // zero if the run is not waiting
		progress  Progress  // of the member at that time
		isPrinted bool      // whether Print was called to say that the stall is long
	}

	failingSince time.Time // when the present series of errors began; zero if there is none
}

// Run executes steps until the task is done. After an error it tries again. It gives up if a retry
// cannot help, if errors last longer than ErrorTimeout, or if ctx ends. The cluster then stays as
// the last step left it, and another run continues from there.
func (r *Runner) Run(ctx context.Context) error {
	r.compared, r.cleared = map[uint64]bool{}, map[string]bool{}
	for {
		s, err := r.runStep(ctx)
		if ctx.Err() != nil {
			return ctx.Err()
		}
		if err != nil {
			if isFinal(err) {
				return err
			}
			if timedOut := r.recordFailure(); timedOut {
				return err
			}
			deadline.Sleep(ctx, pollInterval)
			continue
		}

		if s.Action == Done {
			return nil
		}
		r.failingSince = time.Time{} // a success ends the series of errors
		if s.Action == Await {
			deadline.Sleep(ctx, pollInterval)
		}
	}
}

// recordFailure records that a step has failed. It reports whether the present series of errors has
// lasted longer than ErrorTimeout.
func (r *Runner) recordFailure() (timedOut bool) {
	if r.failingSince.IsZero() {
		r.failingSince = time.Now()
		return false
	}
	return time.Since(r.failingSince) > r.ErrorTimeout
}

// isFinal reports whether a retry cannot help.
func isFinal(err error) bool {
	var failed *CommandError
	var blocked *BlockedError
	return errors.As(err, &failed) || errors.As(err, &blocked) && blocked.final || remote.NeedsOtherLogin(err)
}

// runStep reads the state of the cluster, chooses the task's next step, and executes it. For an
// Await, it only checks the progress of the joining member, and does not wait. It returns the
// chosen step, which the caller must ignore if there is an error.
//
// An Add or a Remove requires that the data of all voters that answer has been compared. If it has
// not, runStep only compares the data, and returns the step without executing it. The cluster can
// change during the comparison, which may take minutes. So the next call chooses the step anew.
func (r *Runner) runStep(ctx context.Context) (Step, error) {
	seen, err := r.Client.ReadCluster(ctx)
	if err != nil {
		return Step{}, err
	}

	s, err := r.Task.NextStep(seen)
	if err != nil {
		return s, err
	}

	if (s.Action == Add || s.Action == Remove) && r.hasUncomparedVoter(seen) {
		return s, r.compareVoters(ctx, seen)
	}
	if s.Action == Await {
		return s, r.trackProgress(seen, s)
	}

	r.stall.since = time.Time{} // the run is not waiting

	// A step that is retried after an error is printed only once.
	if line := s.String(); line != r.lastLine && s.Action != Done {
		r.lastLine = line
		r.Print(line)
	}

	if err := r.executeStep(ctx, seen, s); err != nil {
		return s, err
	}
	r.Task.RecordStep(s)
	return s, nil
}

// hasUncomparedVoter reports whether a voter answers whose data was not compared yet.
func (r *Runner) hasUncomparedVoter(seen *Cluster) bool {
	return slices.ContainsFunc(seen.Members, func(m remote.Member) bool {
		return !m.IsLearner && m.Answers && !r.compared[m.ID]
	})
}

// compareVoters compares the data of the voters that answer. If it is equal, compareVoters records
// these voters in r.compared.
func (r *Runner) compareVoters(ctx context.Context, seen *Cluster) error {
	ctx, cancel := context.WithTimeout(ctx, time.Duration(r.Plan.Timeout))
	defer cancel()
	if err := r.Client.compareHashes(ctx, seen); err != nil {
		return err
	}

	// compareHashes has covered exactly the voters that answer. A voter that was compared earlier
	// and is silent now has to be compared again when it is back.
	for _, m := range seen.Members {
		r.compared[m.ID] = !m.IsLearner && m.Answers
	}
	return nil
}

// trackProgress reports the progress of a member that was started and has not caught up yet. It
// returns an error if the member has made no progress for the timeout of the plan. The timeout is
// long, because progress is not always visible. Only Dolmen reports the bytes of a snapshot that it
// receives, and only at its peer URL. A member of etcd, or one whose peer URL this machine cannot
// reach, shows no progress until it serves clients.
func (r *Runner) trackProgress(seen *Cluster, s Step) error {
	m := seen.findMember(&s.Member) // not nil: only a member of the cluster is awaited
	progress := progressOf(seen, s.Member.Name, m)
	// progress.Done counts received bytes or applied entries. It is 0 while the member reports
	// neither, and there is then nothing to show.
	if r.Progress != nil && progress.Done > 0 {
		r.Progress(progress)
	}

	// The timeout starts when the wait begins, and again after each progress.
	if r.stall.since.IsZero() || progress.Done != r.stall.progress.Done {
		r.stall.since, r.stall.progress, r.stall.isPrinted = time.Now(), progress, false
	}

	limit, stalledFor := time.Duration(r.Plan.Timeout), time.Since(r.stall.since)
	if stalledFor <= limit {
		// Tell the user once why the run is still waiting. ErrorTimeout only serves as the delay of
		// that message.
		if stalledFor > r.ErrorTimeout && !r.stall.isPrinted {
			r.stall.isPrinted = true
			r.Print(fmt.Sprintf("%s: so far %s; giving up after %v", s, describeStall(m, r.ErrorTimeout), limit))
		}
		return nil
	}

	return &BlockedError{
		Problem: fmt.Sprintf("%s does not come up: %s", s.Member.Name, describeStall(m, limit)),
		Remedy: fmt.Sprintf(
			"check its log; its directory may still have old data. Run `%s` to continue, or add --lost %s to remove the member and add it again",
			r.Task.Command, s.Member.Name),
		final: true,
	}
}

// executeStep carries out one step. For Start and Stop it runs the member's command from the plan.
// For Add, Remove, Promote and HandOver it sends a request to the cluster. Other steps do nothing.
//
// Before an Add, the member's clear command runs, unless it has succeeded in an earlier attempt. A
// failed Stop is only a warning, because the member has already been removed from the cluster.
func (r *Runner) executeStep(ctx context.Context, seen *Cluster, s Step) error {
	m, limit := &s.Member, time.Duration(r.Plan.Timeout)
	settings := r.Client.joinEnvironment(m, seen)
	switch s.Action {
	case Start:
		return runCommand(ctx, m, "start", m.Start, settings, limit)
	case Stop:
		if err := runCommand(ctx, m, "stop", m.Stop, settings, limit); err != nil {
			r.Print(fmt.Sprintf("warning: %v\n%s is no longer a member; make sure that it does not start again", err,
				m.Name))
		}
		return nil
	case Remove:
		delete(r.cleared, m.Name) // before it joins again, its data must be cleared again
	case Add:
		if m.Clear != "" && !r.cleared[m.Name] {
			if err := runCommand(ctx, m, "clear", m.Clear, settings, limit); err != nil {
				return err
			}
			r.cleared[m.Name] = true
		}
	}

	// Add and Remove were only prepared above. Like Promote and HandOver, they are requests to the
	// cluster.
	return r.Client.changeCluster(ctx, s)
}

// CommandError says that a command of the plan has failed.
type CommandError struct {
	Name, Purpose, Command, Output string
	Err                            error
}

// Error names the command and has the end of its output.
func (e *CommandError) Error() string {
	text := fmt.Sprintf("the %s command of %s failed: %v: %s", e.Purpose, e.Name, e.Err, e.Command)
	if e.Output != "" {
		text += "\nits output ends with\n" + e.Output
	}
	return text
}

func (e *CommandError) Unwrap() error { return e.Err }

const (
	// maxOutput is how much of the end of a failed command's output is shown, in bytes.
	maxOutput = 2 << 10
	// stopTimeout is how long a command may take to end after it was told to.
	stopTimeout = 5 * time.Second
)

// runCommand runs a command of the plan, for at most limit. purpose is the command's name in the
// plan, such as "start". The command gets the member's settings in its environment and on its
// standard input, from which it can pass them to another machine. If the command fails, the error
// is a *CommandError.
//
// The command may start a member that outlives this program. So the command's output goes to a
// file, which unlike a pipe needs no reader. The command also runs in its own session, so that a
// signal that interrupts this program does not reach the member.
func runCommand(
	ctx context.Context, m *PlannedMember, purpose, command string, settings []string, limit time.Duration,
) (err error) {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()

	// The input is a file, so that it is complete before the command starts. A pipe would be filled
	// after the start. If this process were killed meanwhile, the command would start the member
	// without its settings.
	in, err := newUnnamedFile(strings.Join(settings, "\n") + "\n")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, in.Close()) }()
	out, err := newUnnamedFile("")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, out.Close()) }()

	cmd := exec.CommandContext(ctx, "/bin/sh", "-c", command)
	cmd.Stdin, cmd.Stdout, cmd.Stderr = in, out, out
	// The ETCD_ variables of this process must not become settings of the member.
	cmd.Env = append(slices.DeleteFunc(os.Environ(), func(v string) bool { return strings.HasPrefix(v, "ETCD_") }),
		settings...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGTERM) } // the whole process group
	cmd.WaitDelay = stopTimeout

	if err := cmd.Run(); err != nil {
		// ctx also ends if the run is interrupted. This text is then wrong, but Run discards the
		// error and reports the interruption.
		if ctx.Err() != nil {
			err = fmt.Errorf("it did not end within %v: %w", limit, err)
		}
		return &CommandError{Name: m.Name, Purpose: purpose, Command: command, Output: outputTail(out), Err: err}
	}
	return nil
}

// newUnnamedFile returns a temporary file with this content, positioned at its beginning. The file
// disappears when the last process closes it.
func newUnnamedFile(content string) (*os.File, error) {
	f, err := os.CreateTemp("", "dolmen-migrate-")
	if err != nil {
		return nil, err
	}

	err = os.Remove(f.Name())
	if err == nil {
		_, err = f.WriteAt([]byte(content), 0)
	}
	if err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return f, nil
}

// outputTail returns the last maxOutput bytes of a command's output, for the error.
func outputTail(out *os.File) string {
	end, err := out.Seek(0, io.SeekEnd)
	if err != nil {
		return ""
	}
	text := make([]byte, min(end, maxOutput))
	n, err := out.ReadAt(text, end-int64(len(text)))
	if err != nil && !errors.Is(err, io.EOF) {
		return ""
	}
	return strings.TrimSpace(string(text[:n]))
}

// joinEnvironment returns the settings of a member that joins the cluster, as the environment
// variables that both Dolmen and etcd read.
func (c *Client) joinEnvironment(m *PlannedMember, seen *Cluster) []string {
	var cluster []string
	for _, other := range seen.Members {
		// A member has no name in the cluster before its first start.
		name := other.Name
		if planned := findMemberAt(c.plan.allMembers(), other.PeerURLs); name == "" && planned != nil {
			name = planned.Name
		}
		for _, u := range other.PeerURLs {
			cluster = append(cluster, name+"="+u)
		}
	}

	// etcd joins only if the setting has all members. It compares their URLs, and not their names.
	for _, replica := range seen.Replicas {
		for _, u := range replica.PeerURLs {
			cluster = append(cluster, fmt.Sprintf("%x=%s", replica.ID, u))
		}
	}

	join := func(urls []string) string { return strings.Join(urls, ",") }
	return []string{
		"ETCD_NAME=" + m.Name,
		"ETCD_INITIAL_CLUSTER=" + join(cluster),
		"ETCD_INITIAL_CLUSTER_STATE=existing",
		"ETCD_INITIAL_ADVERTISE_PEER_URLS=" + join(m.PeerURLs),
		"ETCD_LISTEN_PEER_URLS=" + join(m.ListenPeerURLs),
		"ETCD_ADVERTISE_CLIENT_URLS=" + join(m.ClientURLs),
		"ETCD_LISTEN_CLIENT_URLS=" + join(m.ListenClientURLs),
	}
}
