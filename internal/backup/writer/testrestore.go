package writer

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/config/live"
	"github.com/dolmen-io/dolmen/internal/protocol"
)

// RestoreTesterConfig configures a RestoreTester.
type RestoreTesterConfig struct {
	Logger *zap.Logger

	// Program is the path of a program with the command "backup verify", empty if there is none.
	Program string

	// Dir is a directory in Files for the last result, and for the temporary files of a restore.
	Files files.System
	Dir   string

	// Settings returns the current settings, which can change at run time.
	Settings func() *live.Backup

	// Archive returns the URL of the archive without secrets, and the point ID of its newest state,
	// see Archiver.Replayable. The ID is empty while a test restore is not possible.
	Archive func() (target, newest string)

	// IsLeader reports whether the member leads.
	IsLeader func() bool

	// AskMembers returns the reports of the other members. The error names the members that do not
	// answer.
	AskMembers func(context.Context) ([]MemberReport, error)

	// AskContacts is AskMembers for the time in which no test restore is due. It may leave out
	// members, so that learners need not ask each other.
	AskContacts func(context.Context) ([]MemberReport, error)

	// DataBytes returns the size of the member's data. FreeBytes returns how many bytes a restore
	// may still write to the disk of Dir. That number is negative if the disk is already too full.
	DataBytes, FreeBytes func() int64

	// MemoryBytes limits the memory of a restore. FreeMemory returns how many bytes the member and
	// the restore together can still allocate.
	MemoryBytes int64
	FreeMemory  func() int64

	// Random returns a number from 0 to 1. It varies the pauses, so that members do not begin at
	// the same moment.
	Random func() float64
}

// MemberReport is a member's report to the other members about its backup and about test restores.
type MemberReport struct {
	// Target is the URL of the archive without secrets, empty without a backup. Newest is the name
	// of the newest segment that the member has seen there.
	Target string `json:"target,omitempty"`
	Newest string `json:"newest,omitempty"`

	// LacksEntries is true if the member lacks the entries that the archive needs next.
	LacksEntries bool `json:"lacks-entries,omitempty"`

	TestRestore protocol.TestRestoreStatus `json:"drill"`

	// Member is the ID of the member, and Leads says whether it is the leader. The member that
	// receives the report sets them.
	Member uint64 `json:"-"`
	Leads  bool   `json:"-"`
}

// RestoreTester runs test restores: it restores the archive when a test restore is due and no other
// member has to run it. Run does all the work. Status may be called from any goroutine.
type RestoreTester struct {
	RestoreTesterConfig

	// pause postpones the next test restore. Only the goroutine of Run uses it.
	pause pause

	// leftover is set if the process of the last test restore was killed and did not end at once.
	// It is closed when that process ends. Only the goroutine of Run uses it.
	leftover <-chan struct{}

	// mu guards status.
	mu     sync.Mutex
	status protocol.TestRestoreStatus
}

// NewRestoreTester returns a RestoreTester. It reads the last result from its file, so that the
// next test restore does not begin too early after a restart.
func NewRestoreTester(c RestoreTesterConfig) *RestoreTester {
	d := &RestoreTester{RestoreTesterConfig: c}
	path := filepath.Join(c.Dir, resultFile)
	last, err := files.ReadJSON[record](c.Files, path)
	if err != nil {
		c.Logger.Warn("could not read the result of the last test restore of the backup; the next one comes earlier",
			zap.Error(fmt.Errorf("read %s: %w", path, err)))
	}
	d.status.TestRestoreResult, d.pause = last.TestRestoreResult, last.pause
	return d
}

const (
	// checkInterval is how often a member checks whether a test restore is due. If test restores
	// are frequent, it is the interval between test restores divided by checkShare.
	checkInterval = 10 * time.Minute
	checkShare    = 10

	// retryInterval is how long to wait after a test restore that has failed or was ended early,
	// because it takes as much work as a successful one.
	retryInterval = 24 * time.Hour
)

// Run runs a test restore whenever one is due, until ctx ends.
func (d *RestoreTester) Run(ctx context.Context) error {
	for deadline.Sleep(ctx, d.choosePause()) {
		d.step(ctx, time.Now())
	}
	return nil
}

// choosePause returns how long to wait before the next step. The time is random, so that members do
// not begin at the same moment.
func (d *RestoreTester) choosePause() time.Duration {
	interval := checkInterval
	if every := d.Settings().VerifyEvery; every > 0 {
		interval = min(interval, every/checkShare)
	}
	return time.Duration(float64(interval) * (0.5 + d.Random()))
}

// step runs a test restore if one is due and it is this member's task. The leader leaves test
// restores to a follower, if one uses the same archive. If an obstacle prevents a test restore that
// is due, step records it in the status.
func (d *RestoreTester) step(ctx context.Context, now time.Time) {
	every := d.Settings().VerifyEvery
	target, pointID := d.Archive()
	if every == 0 || target == "" {
		d.setObstacle("") // test restores are off or there is no archive, so clear any earlier obstacle
		return
	}

	// Adopt the other members' results first, because their test restores postpone the next one
	// too.
	ask := d.AskContacts
	if pointID != "" && !now.Before(d.dueAt(every)) {
		ask = d.AskMembers
	}
	others, askErr := ask(ctx) // askErr names the members that do not answer
	d.adoptResults(target, others)

	if pointID == "" || now.Before(d.dueAt(every)) {
		d.setObstacle("") // the archive allows no test restore yet, or none is due
		return
	}

	mustRun, obstacle := d.decideTestRestore(target, others, askErr, now)
	d.setObstacle(obstacle)
	if mustRun && d.claim(ctx) {
		d.try(ctx, target, pointID, now)
	}
}

// decideTestRestore decides whether this member has to run a test restore that is due. others are
// the reports of the other members, and askErr names the members that did not answer.
//
// If mustRun is false, obstacle says what prevents the test restore, for display in the status. It
// is empty if nothing is wrong: another member is running the test restore, or is expected to run
// it.
func (d *RestoreTester) decideTestRestore(
	target string, others []MemberReport, askErr error, now time.Time,
) (mustRun bool, obstacle string) {
	if now.Before(d.pause.RetryAt) {
		return false, d.pause.Reason
	}

	// The leader runs no test restore if a follower has the same target, because that follower can
	// run it. The leader then shows the obstacle of the first such follower, if it has one.
	follower := slices.IndexFunc(others, func(r MemberReport) bool { return r.Target == target })
	if follower >= 0 && d.IsLeader() {
		return false, others[follower].TestRestore.Skipped
	}
	if slices.ContainsFunc(others, func(r MemberReport) bool { return r.TestRestore.Running }) {
		return false, "" // another member runs the test restore
	}

	if own := d.findObstacle(); own != "" {
		return false, own
	}
	if askErr != nil {
		return false, "another member does not answer, and two must not restore at the same time: " +
			strings.ReplaceAll(askErr.Error(), "\n", "; ")
	}
	return true, ""
}

// dueAt returns when the next test restore is due. every is the interval between successful test
// restores.
func (d *RestoreTester) dueAt(every time.Duration) time.Time {
	last := d.Status().TestRestoreResult
	if last.Failure != "" {
		every = min(every, retryInterval)
	}
	return last.Ended.Add(every)
}

// claim reports whether this member may run the test restore now. It first sets its own status to
// running, and then asks the other members whether one of them is running. So if two members begin
// at the same moment, at least one of them sees the other and gives up.
func (d *RestoreTester) claim(ctx context.Context) bool {
	d.change(func(s *protocol.TestRestoreStatus) { s.Running = true })
	others, err := d.AskMembers(ctx)
	if err == nil && !slices.ContainsFunc(others, func(r MemberReport) bool { return r.TestRestore.Running }) {
		return true
	}

	d.change(func(s *protocol.TestRestoreStatus) { s.Running = false })
	return false
}

// try runs one test restore: it restores a state from the archive, and compares it with the
// members' data. target is the URL of the archive, and pointID names the state. try saves the
// result in the status and in resultFile. If the test restore is canceled or skipped, the previous
// result stays.
//
// began is the time at which the test restore counts as begun. Its end is recorded as began plus
// the duration of the restore.
//
// The caller must have set the status to running with claim. try clears that when it returns.
func (d *RestoreTester) try(ctx context.Context, target, pointID string, began time.Time) {
	defer d.change(func(s *protocol.TestRestoreStatus) { s.Running = false })

	// Postpone the next test restore on disk before the restore begins. Otherwise a test restore
	// that gets the member killed would begin again after each restart.
	d.pause = pause{RetryAt: began.Add(retryInterval), Reason: interrupted}
	d.saveResult(d.Status().TestRestoreResult) // the file gets d.pause beside the unchanged result

	restoreBegan := time.Now()
	restored, err := d.restore(ctx, target, pointID) // restored is nil after an error
	took := time.Since(restoreBegan)
	d.pause = pause{} // the member has survived the test restore

	result := protocol.TestRestoreResult{Target: target, Ended: began.Add(took), Verified: restored}
	var skipped skipError
	switch {
	case ctx.Err() != nil: // canceled: the member stops, or the backup was turned off
		result = d.Status().TestRestoreResult
	case errors.As(err, &skipped): // the test restore says nothing about the archive
		d.pause = pause{RetryAt: result.Ended.Add(retryInterval), Reason: skipped.Error()}
		d.setObstacle(skipped.Error())
		result = d.Status().TestRestoreResult
	case err != nil:
		// A failure keeps the state that an earlier test restore has verified.
		result.Failure, result.Verified = err.Error(), d.Status().Verified
		d.Logger.Error("the backup could not be restored, or differs from the members' data; "+
			"see docs/runbook.md#dolmenbackupunsound", zap.String("target", target), zap.Error(err))
	default:
		result.Verified.At = result.Ended
		d.Logger.Info("a test restore of the backup matches the members' data", zap.String("target", target),
			zap.Int64("revision", restored.Revision), zap.Duration("took", took))
	}

	d.saveResult(result)
}

// Status returns this member's view of the test restores in its cluster.
func (d *RestoreTester) Status() protocol.TestRestoreStatus {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.status
}

// change calls f, which may change the status, with the lock held.
func (d *RestoreTester) change(f func(*protocol.TestRestoreStatus)) {
	d.mu.Lock()
	defer d.mu.Unlock()
	f(&d.status)
}

// setObstacle records why no test restore takes place although one is due, and logs each new
// reason. An empty reason means that there is no obstacle.
func (d *RestoreTester) setObstacle(reason string) {
	if reason != "" && reason != d.Status().Skipped {
		d.Logger.Warn("the test restore of the backup is skipped", zap.String("reason", reason))
	}
	d.change(func(s *protocol.TestRestoreStatus) { s.Skipped = reason })
}

// pause postpones the next test restore after one that could not be completed. It is also stored in
// a file: if a test restore takes so much memory that the system kills the member, the next test
// restore must not begin right after the restart.
type pause struct {
	RetryAt time.Time `json:"retry_at,omitzero"`
	Reason  string    `json:"skipped,omitempty"`
}

// record is the content of the file for the last result.
type record struct {
	protocol.TestRestoreResult
	pause
}

// resultFile is in RestoreTesterConfig.Dir.
const resultFile = "verified.json"

// saveResult sets the result in the status, and writes it to the file together with the pause.
func (d *RestoreTester) saveResult(r protocol.TestRestoreResult) {
	d.change(func(s *protocol.TestRestoreStatus) { s.TestRestoreResult = r })
	if err := files.WriteJSON(d.Files, filepath.Join(d.Dir, resultFile), record{r, d.pause}); err != nil {
		d.Logger.Warn(
			"could not save the result of a test restore; after a restart the next one runs earlier",
			zap.Error(err))
	}
}

// adoptResults updates this member's test restore result with newer ones from the other members,
// because a test restore by any member counts for the cluster. target is the URL of the current
// archive. Results for other archives are dropped, even this member's own. A changed result is
// saved in the status and in resultFile.
func (d *RestoreTester) adoptResults(target string, others []MemberReport) {
	newest := d.Status().TestRestoreResult
	if newest.Target != target {
		newest = protocol.TestRestoreResult{Target: target}
		d.pause = pause{} // the pause followed a test restore of the other archive
	}

	// The newest test restore may have failed, so the newest verified state can come from another
	// member.
	for _, o := range others {
		r := o.TestRestore.TestRestoreResult
		if r.Target != target {
			continue
		}
		if r.Ended.After(newest.Ended) {
			newest.Ended, newest.Failure = r.Ended, r.Failure
		}
		if r.Verified != nil && (newest.Verified == nil || r.Verified.At.After(newest.Verified.At)) {
			newest.Verified = r.Verified
		}
	}

	if newest != d.Status().TestRestoreResult {
		d.saveResult(newest)
	}
}
