package archiving

import (
	"context"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/storage"
	"github.com/dolmen-io/dolmen/internal/backup/writer"
	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/base/machine"
	"github.com/dolmen-io/dolmen/internal/base/release"
	"github.com/dolmen-io/dolmen/internal/config/live"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// Job archives the entries of a Spooler while the settings name a target.
type Job struct {
	Config
	SpoolerConfig
	spooler *Spooler

	// current is nil without a target. If the target is set or removed while the member runs,
	// current changes only when the goroutine of Run has noticed that. After the start, only that
	// goroutine stores it. Any goroutine may load it.
	current atomic.Pointer[activeArchive]

	// reloaded signals that the settings have changed. It buffers one signal.
	reloaded chan struct{}
}

// activeArchive has the parts that exist only while there is a target.
type activeArchive struct {
	spool         *writer.Spool
	archiver      *writer.Archiver
	restoreTester *writer.RestoreTester
}

// NewJob prepares the continuous backup of a starting member. It starts no goroutines.
func NewJob(s *Spooler, c Config) *Job {
	j := &Job{Config: c, SpoolerConfig: s.SpoolerConfig, spooler: s, reloaded: make(chan struct{}, 1)}
	if spool := s.Spool(); spool != nil {
		j.open(spool)
	}
	return j
}

// open creates the archiver and the restore tester for a spool, and stores them in j.current. It
// starts no goroutines: the method archive does that.
func (j *Job) open(spool *writer.Spool) {
	archiver := writer.NewArchiver(writer.ArchiverConfig{
		Logger:          j.Logger,
		Member:          j.Member,
		Spool:           spool,
		Files:           j.Disk.FileSystem(),
		Dir:             datadir.BackupDir(j.Flags.DataDir),
		OpenTarget:      OpenTarget,
		CreateTarget:    func(b *live.Backup) error { return storage.MakeDir(b.To) },
		IsBesideData:    func(b *live.Backup) bool { return storage.IsOnFileSystemOf(b.To, j.Flags.DataDir) },
		Settings:        j.Settings,
		Random:          rand.Uint32,
		AskMembers:      j.askMembers,
		OtherRecipients: j.OtherRecipients,
		OtherKeeps:      j.OtherKeeps,
		Clock:           j.Clock,
		Members:         j.Roster.All,
		WasRemoved:      j.WasRemoved,
		Header: archive.SegmentHeader{
			Cluster: j.ClusterID,
			Member:  j.MemberID,
			Program: release.Version(),
		},
	})
	j.current.Store(&activeArchive{spool, archiver, j.newRestoreTester(archiver)})
}

// Run archives while the settings name a target, and waits for new settings while they name none.
// It returns when ctx ends.
func (j *Job) Run(ctx context.Context) error {
	for {
		// If a reload has removed the target during the start, archive only empties the spool.
		if j.hasTarget() || j.current.Load() != nil {
			j.archive(ctx)
		}

		select {
		case <-ctx.Done():
			return nil
		case <-j.reloaded:
		}
	}
}

// targetClockDoubt is the uncertainty of a reading of the target's clock. Servers report whole
// seconds, and a network file system may report a cached time.
const targetClockDoubt = 2 * time.Second

// ReadTargetClock compares the clock of the backup's target with that of this machine. The error is
// errors.ErrUnsupported without a target.
func (j *Job) ReadTargetClock(ctx context.Context) (archive.ClockReading, error) {
	c := j.current.Load()
	if c == nil {
		return archive.ClockReading{}, errors.ErrUnsupported
	}

	start := time.Now()
	targetTime, err := c.archiver.ReadClock(ctx)
	halfTrip := time.Since(start) / 2 // the target has read its clock at about half of the time
	return archive.ClockReading{Ahead: targetTime.Sub(start.Add(halfTrip)), Doubt: halfTrip + targetClockDoubt}, err
}

// archive runs the backup until ctx ends or the settings name no target. In the second case it also
// empties the spool.
func (j *Job) archive(ctx context.Context) {
	if j.current.Load() == nil {
		// The target was set while the member runs. The spool gets no entries from the raft log, so
		// it begins with the entry that is applied next.
		spool := j.spooler.openSpool(nil, 0)
		j.spooler.current.Store(spool)
		j.open(spool)
	}

	active := j.current.Load()
	running, cancel := context.WithCancel(context.Background())
	var goroutines sync.WaitGroup
	stop := func() {
		cancel()
		goroutines.Wait()
	}
	defer stop()
	goroutines.Go(func() { j.RunPart(running, "spool changes for the backup", active.spool.Run) })
	goroutines.Go(func() { j.RunPart(running, "write the backup", active.archiver.Run) })
	goroutines.Go(func() { j.RunPart(running, "run test restores", active.restoreTester.Run) })

	for j.hasTarget() {
		select {
		case <-ctx.Done():
			return // keep the spool: the applier still adds entries, and ArchiveRest archives them
		case <-j.reloaded:
		}
	}

	// The settings name no target any more. Stop the goroutines before their spool is cleared.
	stop()
	j.current.Store(nil)
	j.spooler.current.Store(nil)
	active.spool.Clear()
}

// Reload wakes Run and archive after the settings have changed.
func (j *Job) Reload() {
	chans.Wake(j.reloaded)
}

// restTimeout limits how long ArchiveRest delays the stop of the member.
const restTimeout = 5 * time.Second

// ArchiveRest archives the changes that are not in the archive yet when the member stops. The
// applier and Run must have ended.
func (j *Job) ArchiveRest() {
	c := j.current.Load()
	if c == nil {
		return
	}

	c.spool.Sync()
	ctx, cancel := context.WithTimeout(context.Background(), restTimeout)
	defer cancel()
	if err := c.archiver.ArchiveRest(ctx); err != nil {
		j.Logger.Warn("the last changes before the stop are not in the backup yet", zap.Error(err))
	}
}

// Status returns the content of /backup/status. Without a target, only IsOutvoted can be set.
func (j *Job) Status() (s protocol.BackupStatus) {
	if c := j.current.Load(); c != nil {
		s = c.archiver.Status(time.Now())
		s.TestRestore = c.restoreTester.Status()
		s.AddSourceLag(j.SourceLag())
	}
	s.IsOutvoted = j.IsOutvoted()
	return s
}

// ListedStatus is Status with a listing of the archive, which may take seconds.
func (j *Job) ListedStatus(ctx context.Context) protocol.BackupStatus {
	s := j.Status()
	if c := j.current.Load(); c != nil {
		s.Listing = c.archiver.List(ctx, s.Cluster)
	}
	return s
}

// ErrNoTarget is the error of TakeFull if there is no target.
var ErrNoTarget = errors.New("this member has no target for backups; set --backup-to")

// TakeFull archives a full snapshot, and returns its description for the response of /backup/now.
func (j *Job) TakeFull(ctx context.Context) (protocol.TakenFull, error) {
	c := j.current.Load()
	if c == nil {
		return protocol.TakenFull{}, ErrNoTarget
	}

	full, err := c.archiver.TakeFull(ctx)
	if err != nil {
		return protocol.TakenFull{}, err
	}
	return writer.DescribeFull(full), nil
}

const (
	// A test restore may use the member's memory budget divided by testRestoreMemoryShare, in
	// addition to it. A restore needs the key index, but no caches.
	testRestoreMemoryShare = 2

	// minTestRestoreMemory is the least memory for a test restore. The restore of a few keys needs
	// that much.
	minTestRestoreMemory = 256 << 20
)

// newRestoreTester returns a restore tester for the archive of an archiver. The restore tester
// periodically restores the archive as a test, while the member runs.
func (j *Job) newRestoreTester(archiver *writer.Archiver) *writer.RestoreTester {
	return writer.NewRestoreTester(writer.RestoreTesterConfig{
		Logger:      j.Logger,
		Program:     j.Flags.Program,
		Files:       j.Disk.FileSystem(),
		Dir:         datadir.BackupDir(j.Flags.DataDir),
		Settings:    j.Settings,
		Archive:     archiver.Replayable,
		IsLeader:    j.Member.IsLeader,
		AskMembers:  j.askMembers,
		AskContacts: j.askContacts,
		DataBytes:   j.State.QuotaBytes,
		FreeBytes:   j.roomForTestRestore,
		MemoryBytes: max(j.Flags.MemoryBudget/testRestoreMemoryShare, minTestRestoreMemory),
		Random:      rand.Float64,
		FreeMemory:  func() int64 { return machine.ReadFreeMemory(os.DirFS("/")) },
	})
}

// roomForTestRestore returns how many bytes a test restore may write. It leaves more
// space free than spoolLimit does, so that a test restore never makes the spool drop changes that
// are not archived yet.
func (j *Job) roomForTestRestore() int64 {
	space, err := j.Disk.Space()
	if err != nil {
		return math.MaxInt64 // the system does not report the free space
	}
	return space.Free - 3*space.Reserve
}

// askMembers returns the reports of the other members about the backup and its test restores. If
// some members do not answer, it returns the reports of the others and an error that says why the
// reports are missing. It sets Member and Leads in each report from this member's own knowledge.
func (j *Job) askMembers(ctx context.Context) ([]writer.MemberReport, error) {
	return j.askForReports(ctx, j.Roster.Partners())
}

// askContacts is askMembers, but a learner leaves out the learners to which it is not connected.
func (j *Job) askContacts(ctx context.Context) ([]writer.MemberReport, error) {
	return j.askForReports(ctx, j.Roster.Contacts())
}

func (j *Job) askForReports(
	ctx context.Context, members []membership.Member,
) (reports []writer.MemberReport, err error) {
	defer j.Peers.CloseIdleConnections()
	for _, other := range members {
		report := writer.MemberReport{}
		if requestErr := j.Peers.BackupReport(ctx, other, &report); requestErr != nil {
			err = errors.Join(err, fmt.Errorf("member %s: %w", other.Name, requestErr))
			continue
		}
		report.Member, report.Leads = other.ID, other.ID == j.Leader()
		reports = append(reports, report)
	}
	return reports, err
}

// Report returns this member's response to askMembers of another member.
func (j *Job) Report() (r writer.MemberReport) {
	if c := j.current.Load(); c != nil {
		r = c.archiver.Report()
		r.TestRestore = c.restoreTester.Status()
	}
	return r
}
