package archiving

import (
	"sync/atomic"
	"time"

	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/writer"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/config/live"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/state"
)

// Disk is the disk of a member's data directory.
type Disk interface {
	FileSystem() files.System
	Space() (files.Space, error)
}

// SpoolerConfig gives a Spooler access to a member.
type SpoolerConfig struct {
	Logger *zap.Logger
	State  *state.State
	Disk   Disk
	Clock  *archive.TrustedClock

	// Flags are those of the start, with the memory budget in use. Settings returns the present
	// settings of the backup.
	Flags    *config.Config
	Settings func() *live.Backup

	LogTime  time.Time    // when the raft log was last written before this start
	AwaitLog func() error // see writer.SpoolOptions
}

func (c *SpoolerConfig) hasTarget() bool { return c.Settings().To != "" }

// Spooler keeps the applied entries in the spool of the backup, while --backup-to names a target. A
// Job takes them from there.
type Spooler struct {
	SpoolerConfig

	// current is nil without a target. After the start, only the goroutine of Job.Run stores it.
	// Any goroutine may load it.
	current atomic.Pointer[writer.Spool]

	// revision is the revision of the store after the last recorded turn, 0 if it is not known.
	// Only the applier uses it.
	revision int64

	// installed is the last entry that has installed a standby's copy. Only the applier uses it.
	installed state.Entry
}

// OpenSpooler prepares the continuous backup of a starting member. If there is a target, it opens
// the spool, which keeps applied entries on the disk until they are archived. Otherwise it empties
// the spool of an earlier run. In both cases it removes the files left by a test restore.
//
// logged has the entries of the raft log.
func OpenSpooler(c SpoolerConfig, logged []*raftpb.Entry) *Spooler {
	s := &Spooler{SpoolerConfig: c}

	fsys, dir := s.Disk.FileSystem(), datadir.BackupDir(s.Flags.DataDir)
	if !files.Exists(fsys, dir) && !s.hasTarget() {
		return s // there is nothing to open and nothing to remove
	}

	if err := writer.RemoveScratch(fsys, dir); err != nil {
		s.Logger.Warn("could not remove the files left by a test restore; remove them by hand", zap.String("path", dir),
			zap.Error(err))
	}

	if s.hasTarget() {
		s.current.Store(s.openSpool(logged, s.State.Applied().Index))
	} else {
		// The spool is left from a run that had a target. It is opened only to remove its
		// entries, so it needs neither the raft log nor the applied index.
		s.openSpool(nil, 0).Clear()
	}
	return s
}

// Spool returns the spool, or nil without a target.
func (s *Spooler) Spool() *writer.Spool { return s.current.Load() }

// openSpool opens the spool, which keeps applied log entries on the disk until they are archived.
// The arguments are those of writer.OpenSpool.
func (s *Spooler) openSpool(logged []*raftpb.Entry, applied uint64) *writer.Spool {
	return writer.OpenSpool(writer.SpoolOptions{
		Files:    s.Disk.FileSystem(),
		Dir:      datadir.BackupDir(s.Flags.DataDir),
		Logger:   s.Logger,
		Limit:    s.spoolLimit,
		Clock:    s.Clock,
		LogTime:  s.LogTime,
		AwaitLog: s.AwaitLog,
		Settings: writer.SpoolSettings{
			MinTTL:      s.Flags.MinLeaseTTL(),
			MaxLearners: s.Flags.MaxLearners,
		},
	}, logged, applied)
}

// spoolLimit returns how many bytes the spool may have. When the disk is nearly full, the limit is
// 0: the backup then has a gap, but the spool does not fill the disk, which would make the member
// refuse writes.
func (s *Spooler) spoolLimit() int64 {
	if space, err := s.Disk.Space(); err == nil && (space.Free < 2*space.Reserve || space.LacksInodes()) {
		return 0
	}
	return s.Settings().Backlog
}

// RecordTurn adds the entries of one turn of the applier to the spool of the backup. entries must
// not be empty. Each entry gets the revision of the store after it, or 0 if that is unknown.
// RecordTurn does nothing if the backup has no target. It must not block, because the applier calls
// it.
//
// isTimely reports whether an entry has only just been committed. See writer.Turn.Late.
func (s *Spooler) RecordTurn(
	entries []*raftpb.Entry, result *state.ApplyResult, now time.Time, isTimely func(*raftpb.Entry) bool,
) {
	spool := s.current.Load()
	if spool == nil {
		return
	}

	turn := writer.Turn{Entries: entries, Revisions: make([]int64, len(entries)), Time: now}

	// Match the outcomes to the entries: both are in the same order, but some entries have no
	// outcome. s.revision carries the revision from one entry to the next, also across turns.
	outcomes := result.Outcomes
	for i, e := range entries {
		hasOutcome := len(outcomes) > 0 && outcomes[0].Result.Index == e.GetIndex()
		switch {
		case hasOutcome:
			s.revision = outcomes[0].Result.Revision
			outcomes = outcomes[1:]
		case len(e.GetData()) > 0:
			// The entry is a membership change, whose outcome has no index and no revision. Or it
			// is a request without an ID, which old versions of etcd wrote, and has no outcome.
			s.revision = 0 // unknown
		default: // an empty entry, which raft appends for a new leader, keeps the revision
		}
		turn.Revisions[i] = s.revision
	}

	// The revision after the last entry is always known, because it is that of the new view. This
	// covers a membership change, which is always the last entry of its turn.
	s.revision = result.View.KV.CurrentRevision()
	turn.Revisions[len(entries)-1] = s.revision

	for i, e := range entries {
		if !isTimely(e) {
			turn.Late = i + 1
		}
	}
	spool.Add(turn)
}

// CopyInstalling notes the entry that installs a standby's copy. The applier calls it before
// StateReplaced.
func (s *Spooler) CopyInstalling(e *state.Entry) { s.installed = *e }

// StateReplaced tells the spool of new data. After a snapshot from another member, it lacks
// entries. After a standby's copy it has them all, and the archive still needs the earlier ones.
// The applier calls StateReplaced, so it must not wait.
func (s *Spooler) StateReplaced(v *state.View, now time.Time) {
	spool, e := s.current.Load(), s.installed
	if spool == nil {
		return
	}

	s.revision = v.KV.CurrentRevision()
	if e.Index != v.Applied.Index {
		spool.Skip(v.Applied.Index)
		return
	}
	logged := &raftpb.Entry{Index: &e.Index, Term: &e.Term, Data: e.Data}
	spool.Add(writer.Turn{Entries: []*raftpb.Entry{logged}, Revisions: []int64{s.revision}, Time: now})
}

// Log is the raft log of a member. consensus.Node implements it.
type Log interface {
	Checkpoint(index, term uint64, members *raftpb.ConfState, keep uint64)
	Release(index, keep uint64)
}

// CutLog truncates the raft log after a flush of the engine. index is the last entry that the
// engine has durably applied, and term and members belong to this entry. keep is the number of
// entries before index that stay in memory, for members that lag.
//
// With a backup, the log must still keep the entries that are neither archived nor in a file of the
// spool. So CutLog frees only their memory now, and truncates the log when the spool has written
// them. If the spool has lost entries, the log does not wait for them.
func (s *Spooler) CutLog(log Log, index, term uint64, members *raftpb.ConfState, keep uint64) {
	truncate := func() { log.Checkpoint(index, term, members, keep) }
	if spool := s.current.Load(); spool != nil {
		log.Release(index, keep)
		spool.CallWhenDurable(index, truncate)
		return
	}
	truncate()
}

// Close closes the spool, if there is one.
func (s *Spooler) Close() error {
	if spool := s.current.Load(); spool != nil {
		return spool.Close()
	}
	return nil
}
