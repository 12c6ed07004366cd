package server

import (
	"context"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"os"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/api/httpapi"
	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/storage"
	"github.com/dolmen-io/dolmen/internal/backup/writer"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/config/live"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/files"
	"github.com/dolmen-io/dolmen/internal/machine"
	"github.com/dolmen-io/dolmen/internal/member"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/alarm"
)

// archiving runs the continuous backup of a member while --backup-to names a target. The flag can
// change at run time. It implements writer.Member.
type archiving struct {
	member *Member

	// current is nil without a target. If the target is set or removed while the member runs,
	// current changes only when the goroutine of run has noticed that. After the start, only that
	// goroutine stores it. Any goroutine may load it.
	current atomic.Pointer[activeArchive]

	clock *archive.TrustedClock

	// reloaded signals that the settings have changed. It buffers one signal.
	reloaded chan struct{}

	logTime time.Time // when the raft log was last written before this start

	// revision is the revision of the store after the last recorded turn, 0 if it is not known.
	// Only the applier uses it.
	revision int64
}

// activeArchive has the parts that exist only while there is a target.
type activeArchive struct {
	spool    *writer.Spool
	archiver *writer.Archiver
	driller  *writer.Driller
}

// newArchiving prepares the continuous backup of a starting member. If there is a target, it opens
// the spool, which keeps applied entries on the disk until they are archived. Otherwise it empties
// the spool of an earlier run. In both cases it removes the files left by a drill, which is a test
// restore of the archive.
//
// logged has the entries of the raft log. applied is the index up to which the engine has applied
// them, and logTime is when the log was last written. hasNetwork is false only in tests.
func newArchiving(m *Member, logged []*raftpb.Entry, logTime time.Time, applied uint64, hasNetwork bool) *archiving {
	a := &archiving{member: m, reloaded: make(chan struct{}, 1), logTime: logTime, clock: &archive.TrustedClock{}}
	if !hasNetwork {
		a.clock = archive.NewLocalClock() // tests without a network compare no clocks
	}

	fsys, dir := m.disk.FileSystem(), datadir.BackupDir(m.cfg.DataDir)
	if !files.Exists(fsys, dir) && !a.isEnabled() {
		return a // there is nothing to open and nothing to remove
	}

	if err := writer.RemoveScratch(fsys, dir); err != nil {
		m.lg.Warn("could not remove the files left by a backup drill; remove them by hand", zap.String("path", dir),
			zap.Error(err))
	}

	if a.isEnabled() {
		a.open(logged, applied)
	} else {
		// The spool is left from a run that had a target. It is opened only to remove its
		// entries, so it needs neither the raft log nor the applied index.
		a.openSpool(nil, 0).Clear()
	}
	return a
}

func (a *archiving) settings() *live.Backup { return &a.member.settings.live.Load().Backup }
func (a *archiving) isEnabled() bool        { return a.settings().To != "" }

// open creates the spool, the archiver and the driller, and stores them in a.current. From then on
// the applier adds entries to the spool. open starts no goroutines: the method archive does that.
//
// At a member's start, logged has the entries of the raft log, and applied is the index up to which
// the engine has applied them. If the target is set later, they are nil and 0.
func (a *archiving) open(logged []*raftpb.Entry, applied uint64) {
	m, spool := a.member, a.openSpool(logged, applied)
	archiver := writer.NewArchiver(writer.ArchiverConfig{
		Logger:          m.lg,
		Member:          a,
		Spool:           spool,
		Files:           m.disk.FileSystem(),
		Dir:             datadir.BackupDir(m.cfg.DataDir),
		OpenTarget:      openBackupTarget,
		CreateTarget:    func(b *live.Backup) error { return storage.MakeDir(b.To) },
		IsBesideData:    func(b *live.Backup) bool { return storage.IsOnFileSystemOf(b.To, m.cfg.DataDir) },
		Settings:        a.settings,
		Random:          rand.Uint32,
		AskMembers:      a.askMembers,
		OtherRecipients: m.shared.recipients,
		Clock:           a.clock,
		Members:         m.appliedMembers,
		WasRemoved:      m.wasRemoved,
		Header: archive.SegmentHeader{
			Cluster: m.id.Cluster,
			Member:  m.id.Member,
			Program: httpapi.ReadDolmenVersion().Dolmen,
		},
	})
	a.current.Store(&activeArchive{spool, archiver, a.newDriller(archiver)})
}

// openSpool opens the spool, which keeps applied log entries on the disk until they are archived.
// The arguments are those of writer.OpenSpool.
func (a *archiving) openSpool(logged []*raftpb.Entry, applied uint64) *writer.Spool {
	return writer.OpenSpool(writer.SpoolOptions{
		Files:   a.member.disk.FileSystem(),
		Dir:     datadir.BackupDir(a.member.cfg.DataDir),
		Logger:  a.member.lg,
		Limit:   a.spoolLimit,
		Clock:   a.clock,
		LogTime: a.logTime,
		Settings: writer.SpoolSettings{
			MinTTL:      minTTL(a.member.cfg.ElectionTimeout),
			MaxLearners: a.member.cfg.MaxLearners,
		},
	}, logged, applied)
}

// spoolLimit returns how many bytes the spool may have. When the disk is nearly full, the limit is
// 0: the backup then has a gap, but the spool does not fill the disk, which would make the member
// refuse writes.
func (a *archiving) spoolLimit() int64 {
	if space, err := a.member.disk.Space(); err == nil && space.Free < 2*space.Reserve {
		return 0
	}
	return a.settings().Backlog
}

// run archives while the settings name a target, and waits for new settings while they name none.
// It returns when ctx ends.
func (a *archiving) run(ctx context.Context) error {
	for {
		if a.isEnabled() {
			a.archive(ctx)
		}

		select {
		case <-ctx.Done():
			return nil
		case <-a.reloaded:
		}
	}
}

// targetClockDoubt is the uncertainty of a reading of the target's clock. Servers report whole
// seconds, and a network file system may report a cached time.
const targetClockDoubt = 2 * time.Second

// readTargetClock compares the clock of the backup's target with that of this machine. The error is
// errors.ErrUnsupported without a target.
func (a *archiving) readTargetClock(ctx context.Context) (archive.ClockReading, error) {
	c := a.current.Load()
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
func (a *archiving) archive(ctx context.Context) {
	if a.current.Load() == nil {
		// The target was set while the member runs. The spool gets no entries from the raft log, so
		// it begins with the entry that is applied next.
		a.open(nil, 0)
	}

	active := a.current.Load()
	goroutines := newGroup()
	defer goroutines.stop()
	a.member.life.startPart(&goroutines, "spool of the backup", active.spool.Run)
	a.member.life.startPart(&goroutines, "backup", active.archiver.Run)
	a.member.life.startPart(&goroutines, "drills of the backup", active.driller.Run)

	for a.isEnabled() {
		select {
		case <-ctx.Done():
			return // keep the spool: the applier still adds entries, and archiveRest archives them
		case <-a.reloaded:
		}
	}

	// The settings name no target any more. Stop the goroutines before their spool is cleared.
	goroutines.stop()
	a.current.Store(nil)
	active.spool.Clear()
}

// reload wakes run and archive after the settings have changed.
func (a *archiving) reload() {
	member.Wake(a.reloaded)
}

// record adds the entries of one turn of the applier to the spool of the backup. entries must not
// be empty. Each entry gets the revision of the store after it, or 0 if that is unknown. record
// does nothing if the backup has no target. It must not block, because the applier calls it.
func (a *archiving) record(entries []*raftpb.Entry, result *state.ApplyResult, now time.Time) {
	active := a.current.Load()
	if active == nil {
		return
	}

	turn := writer.Turn{Entries: entries, Revisions: make([]int64, len(entries)), Time: now}

	// Match the outcomes to the entries: both are in the same order, but some entries have no
	// outcome. a.revision carries the revision from one entry to the next, also across turns.
	outcomes := result.Outcomes
	for i, e := range entries {
		hasOutcome := len(outcomes) > 0 && outcomes[0].Result.Index == e.GetIndex()
		switch {
		case hasOutcome:
			a.revision = outcomes[0].Result.Revision
			outcomes = outcomes[1:]
		case len(e.GetData()) > 0:
			// The entry is a membership change, whose outcome has no index and no revision. Or it
			// is a request without an ID, which old versions of etcd wrote, and has no outcome.
			a.revision = 0 // unknown
		default: // an empty entry, which raft appends for a new leader, keeps the revision
		}
		turn.Revisions[i] = a.revision
	}

	// The revision after the last entry is always known, because it is that of the new view. This
	// covers a membership change, which is always the last entry of its turn.
	a.revision = result.View.KV.CurrentRevision()
	turn.Revisions[len(entries)-1] = a.revision
	active.spool.Add(turn)
}

// skip tells the spool that a snapshot from another member has replaced the data, so that the
// entries up to index are never applied here. The applier calls skip, so it must not wait.
func (a *archiving) skip(index uint64) {
	if c := a.current.Load(); c != nil {
		c.spool.Skip(index)
	}
}

// restTimeout limits how long archiveRest delays the stop of the member.
const restTimeout = 5 * time.Second

// archiveRest archives the changes that are not in the archive yet when the member stops. The
// applier and run must have ended.
func (a *archiving) archiveRest() {
	c := a.current.Load()
	if c == nil {
		return
	}

	c.spool.Sync()
	ctx, cancel := context.WithTimeout(context.Background(), restTimeout)
	defer cancel()
	if err := c.archiver.ArchiveRest(ctx); err != nil {
		a.member.lg.Warn("the last changes before the stop are not in the backup yet", zap.Error(err))
	}
}

// close closes the spool, if there is one.
func (a *archiving) close() error {
	if c := a.current.Load(); c != nil {
		return c.spool.Close()
	}
	return nil
}

// status returns the content of /backup/status. It is empty without a target.
func (a *archiving) status() writer.Status {
	if c := a.current.Load(); c != nil {
		s := c.archiver.Status(time.Now())
		s.Drill = c.driller.Status()
		return s
	}
	return writer.Status{}
}

// errNoBackup is the error of takeFull if there is no target.
var errNoBackup = errors.New("this member has no target for backups; set --backup-to")

// takeFull archives a full snapshot, and returns its description for the response of /backup/now.
func (a *archiving) takeFull(ctx context.Context) (any, error) {
	c := a.current.Load()
	if c == nil {
		return nil, errNoBackup
	}

	full, err := c.archiver.TakeFull(ctx)
	if err != nil {
		return nil, err
	}
	return writer.DescribeFull(full), nil
}

// cutLog truncates the raft log after a flush of the engine. index is the last entry that the
// engine has durably applied, and term and members belong to this entry. keep is the number of
// entries before index that stay in memory, for members that lag.
//
// With a backup, the log must still keep the entries that are neither archived nor in a file of the
// spool. So cutLog frees only their memory now, and truncates the log when the spool has written
// them. If the spool has lost entries, the log does not wait for them.
func (a *archiving) cutLog(index, term uint64, members *raftpb.ConfState, keep uint64) {
	log := a.member.cons
	truncate := func() { log.Checkpoint(index, term, members, keep) }
	if c := a.current.Load(); c != nil {
		log.Release(index, keep)
		c.spool.CallWhenDurable(index, truncate)
		return
	}
	truncate()
}

// IsLeader implements writer.Member.
func (a *archiving) IsLeader() bool { return a.member.requests.role.IsLeader() }

// IsAlone implements writer.Member.
func (a *archiving) IsAlone() bool { return len(a.member.otherMembers()) == 0 }

// IsCorrupt implements writer.Member.
func (a *archiving) IsCorrupt() bool {
	return a.member.storage.state.Alarms().IsRaised(a.member.id.Member, alarm.Corrupt)
}

// AwaitCommitted implements writer.Member.
func (a *archiving) AwaitCommitted(ctx context.Context) error {
	return a.member.requests.reader.ReadIndex(ctx)
}

// AppendEntry implements writer.Member. It appends a request for the alarms, which changes nothing.
func (a *archiving) AppendEntry(ctx context.Context) error {
	return a.member.requests.proposer.Commit(ctx,
		&pb.InternalRaftRequest{Alarm: &pb.AlarmRequest{Action: pb.AlarmRequest_GET}})
}

// Snapshot implements writer.Member. It returns all data of the member for a full snapshot in the
// archive.
func (a *archiving) Snapshot(ctx context.Context) (*writer.Snapshot, error) {
	s, err := a.member.serving.backups.OpenPositioned(ctx)
	if err != nil {
		return nil, err
	}
	return &writer.Snapshot{
		ReadCloser: s.ReadCloser,
		Index:      s.Applied.Index,
		Term:       s.Applied.Term,
		Revision:   s.Revision,
		Compacted:  s.Compacted,
	}, nil
}

// HashKV implements writer.Member. The result says for which entry and revision the checksum is.
func (a *archiving) HashKV(ctx context.Context) (archive.Check, error) {
	v := a.member.storage.state.AcquireView()
	defer v.Release()
	h, err := v.KV.HashCurrent(ctx)
	return archive.Check{Index: v.Applied.Index, Revision: h.Revision, Compacted: max(h.Compacted, 0), Hash: h.Sum}, err
}

const (
	// A drill may use the member's memory budget divided by drillMemoryShare, in addition to it. A
	// restore needs the key index, but no caches.
	drillMemoryShare = 2

	// minDrillMemory is the least memory for a drill. The restore of a few keys needs that much.
	minDrillMemory = 256 << 20
)

// newDriller returns a driller for the archive of an archiver. The driller periodically restores
// the archive as a test, while the member runs.
func (a *archiving) newDriller(archiver *writer.Archiver) *writer.Driller {
	m := a.member
	return writer.NewDriller(writer.DrillConfig{
		Logger:      m.lg,
		Program:     m.cfg.Program,
		Files:       m.disk.FileSystem(),
		Dir:         datadir.BackupDir(m.cfg.DataDir),
		Settings:    a.settings,
		Archive:     archiver.Replayable,
		IsLeader:    a.IsLeader,
		AskMembers:  a.askMembers,
		DataBytes:   func() int64 { _, inUse := m.storage.databaseSizes(); return inUse },
		FreeBytes:   a.roomForDrill,
		MemoryBytes: max(m.settings.memory.Total/drillMemoryShare, minDrillMemory),
		Random:      rand.Float64,
		FreeMemory:  func() int64 { return machine.ReadFreeMemory(os.DirFS("/")) },
	})
}

// roomForDrill returns how many bytes the restore of a drill may write. It leaves more space free
// than spoolLimit does, so that a drill never makes the spool drop changes that are not archived
// yet.
func (a *archiving) roomForDrill() int64 {
	space, err := a.member.disk.Space()
	if err != nil {
		return math.MaxInt64 // the system does not report the free space
	}
	return space.Free - 3*space.Reserve
}

// askMembers returns the reports of the other members about the backup and its drills. If some
// members do not answer, it returns the reports of the others and an error that says why the
// reports are missing. It sets Member and Leads in each report from this member's own knowledge.
func (a *archiving) askMembers(ctx context.Context) (reports []writer.DrillReport, err error) {
	defer a.member.peering.client.CloseIdleConnections()
	for _, other := range a.member.otherMembers() {
		report := writer.DrillReport{}
		if requestErr := a.member.peering.client.BackupReport(ctx, other, &report); requestErr != nil {
			err = errors.Join(err, fmt.Errorf("member %s: %w", other.Name, requestErr))
			continue
		}
		report.Member, report.Leads = other.ID, other.ID == a.member.cons.Status().Lead
		reports = append(reports, report)
	}
	return reports, err
}

// report returns this member's response to askMembers of another member. It is empty without a
// target.
func (a *archiving) report() writer.DrillReport {
	c := a.current.Load()
	if c == nil {
		return writer.DrillReport{}
	}
	r := writer.DrillReport{Drill: c.driller.Status()}
	r.Target, r.Newest = c.archiver.Known()
	return r
}

// openBackupTarget returns the target of the continuous backup that the settings name. It makes no
// connection.
func openBackupTarget(b *live.Backup) (archive.Target, error) {
	o := storage.Options{
		Endpoint:         b.S3.Endpoint,
		Region:           b.S3.Region,
		PathStyle:        b.S3.PathStyle,
		ServerEncryption: b.S3.Encryption,
		CAFile:           b.S3.CAFile,
		Recipients:       writer.SplitRecipients(b.Recipients),
	}
	if b.S3.Credentials == config.BackupCredentialsInstance {
		o.Credentials = storage.InstanceCredentials
	}

	t, err := storage.Open(b.To, o)
	if err != nil {
		return nil, fmt.Errorf("--backup-to: %w", err)
	}
	return t, nil
}

// hasBackupTimeout is how long hasBackup waits for an answer of the target.
const hasBackupTimeout = 10 * time.Second

// hasBackup reports whether the target of the backup has data of a cluster. It returns false if b
// names no target.
//
// hasBackup is for a machine that is about to found a cluster, and so knows of no earlier archive.
// If the target's directory is missing, hasBackup assumes that the target is new, and creates the
// directory. So a volume that is not mounted causes an error only if the system lists its mount, or
// if the parent is missing too. The target is accessed through calls, because a share may hang.
func hasBackup(ctx context.Context, b *live.Backup, calls *storage.Calls) (bool, error) {
	if b.To == "" {
		return false, nil
	}
	if err := calls.Await(ctx, func(context.Context) error { return storage.MakeDir(b.To) }); err != nil {
		return false, err
	}

	t, err := openBackupTarget(b)
	if err != nil {
		return false, err
	}

	ctx, cancel := storage.WithSilenceLimit(ctx, hasBackupTimeout)
	defer cancel()
	return archive.HasLine(ctx, storage.NewBounded(t, calls)) // a line is a timeline of a cluster
}

// checkBackupTarget returns an error if the address of the target or one of its settings is
// malformed. It does not look for credentials and certificates, because a member must start without
// them: the archiver reads them later, and retries until it succeeds.
func checkBackupTarget(b *live.Backup) error {
	_, err := openTargetOffline(b)
	return err
}

// openTargetOffline returns a target without credentials and certificates. Only its name is usable.
// It returns nil if the settings name no target.
func openTargetOffline(b *live.Backup) (archive.Target, error) {
	if b.To == "" {
		return nil, nil
	}
	syntax := *b

	// Instance credentials are not fetched before the first request.
	syntax.S3.CAFile, syntax.S3.Credentials = "", config.BackupCredentialsInstance
	return openBackupTarget(&syntax)
}
