// Package wal is the durable raft log of a member, in the format and directory layout of etcd's
// write-ahead log. It can be opened after any crash, and refuses a damaged log. etcd can read its
// logs, and it can read etcd's.
//
// A log is a directory of segments, named after their sequence number and the index of their first
// entry:
//
//	member/wal/0000000000000000-0000000000000000.wal   crc, metadata, checkpoint 0, entries, hard states ...
//	member/wal/0000000000000001-00000000000186a3.wal   crc, metadata, hard state, entries, checkpoints ...
//	member/wal/0.tmp                                   the preallocated next segment, if files cannot be unnamed
//
// A record is preceded by its length in eight bytes and aligned to eight bytes. Its checksum covers
// its data and the checksum of the record before, and so everything before it in the log.
//
// Records are only appended. The type LogicalLog computes which entries the log has after all its
// records: an entry replaces all earlier entries from its index on, and an installed snapshot
// replaces everything.
//
// A crash may leave an incomplete record at the end. Open cuts it off, because it was never synced,
// and so never acknowledged to another member. Any other unreadable record is damage, and Open
// fails with an error that names the file. A member must not start without entries that it has
// acknowledged, because the cluster could then lose committed writes.
//
// A starting member usually reads the log from the segment that has the entry of its last
// checkpoint. It does not notice damage in the segments that it skips. Log.Scrub finds damage in the
// other segments while the log is open.
package wal

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus"
	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/server/v3/storage/wal/walpb"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/base/files"
)

// Errors that Create and Open wrap. Other errors come from the file system.
var (
	// ErrExists means that the directory already holds a log.
	ErrExists = errors.New("a raft log exists already")

	// ErrOccupied means that the directory for a new log holds something else.
	ErrOccupied = errors.New("the directory for the raft log is not empty; choose another one or clear it")

	// ErrCorrupt means that a part of the log is missing or was changed after it was written.
	ErrCorrupt = errors.New("the raft log is damaged")

	// ErrLocked means that another process uses the log.
	ErrLocked = errors.New("the raft log is in use by another process; stop that first")

	// ErrNoCheckpoint means that the log begins after the engine's applied index, or ends before
	// it.
	ErrNoCheckpoint = errors.New("the raft log does not fit the engine")
)

// withAdvice adds advice for the operator to an error about the content of a log.
func withAdvice(err error) error {
	switch {
	case errors.Is(err, ErrCorrupt):
		return fmt.Errorf("%w; %s", err, files.LogAdvice)
	case errors.Is(err, ErrNoCheckpoint):
		return fmt.Errorf("%w; %s", err, files.ReplaceAdvice)
	}
	return err
}

// DefaultSegmentBytes is etcd's SegmentSizeBytes (storage/wal/wal.go, v3.7.3).
const DefaultSegmentBytes = 64 * 1000 * 1000

// Metadata identifies the member and the cluster that the log belongs to. It is written at the head
// of each segment, as etcd's etcdserverpb.Metadata.
type Metadata struct{ NodeID, ClusterID uint64 }

// Options configures a log.
type Options struct {
	// Files is the file system that the log is on; nil is that of the operating system.
	Files files.System

	// SegmentBytes is the size at which a segment ends; 0 is DefaultSegmentBytes.
	SegmentBytes int64

	// Inline creates spare segments and deletes released ones within the calls that need it, and
	// not on separate goroutines. This makes a simulation reproducible.
	Inline bool

	// UnsafeNoFsync skips syncs, so the operating system decides when data reaches the disk. A
	// crash of the machine then loses acknowledged writes.
	UnsafeNoFsync bool

	// Thread leaves the writes that are synced to a thread of their own, where that is possible. It
	// saves CPU time, and changes no system call on the files; see files.Syncer.
	Thread bool

	// MaxWALs is the number of segments to keep. If there are more, the log deletes released
	// segments, oldest first. It never deletes segments that a restart needs. 0 keeps all segments.
	MaxWALs uint

	// Retain keeps released segments for a while (see files.Retainer), for programs that copy the
	// directory while the log is open. Open then reads only the segments that it needs.
	Retain bool

	// Copies detects such programs. It may be nil.
	Copies *files.CopyDetector

	// Copied says that the directory is a copy that was made while the log was open. The end of
	// such a copy can have holes. So Open uses only the records before the first unsound one. They
	// include everything that was acknowledged when the copying began.
	Copied bool

	// Reached is an index that the log or the engine had reached before. If both end earlier, Open
	// fails with ErrCorrupt.
	Reached uint64
}

// withDefaults returns the options with Files and SegmentBytes set.
func (o Options) withDefaults() Options {
	if o.Files == nil {
		o.Files = files.OS()
	}
	o.SegmentBytes = cmp.Or(o.SegmentBytes, DefaultSegmentBytes)
	return o
}

// Checkpoint is the index and the term of an entry. It records that the engine has durably applied
// all entries up to this one, so that a start needs only the following entries. In etcd's format it
// is a snapshot record.
type Checkpoint struct{ Index, Term uint64 }

// Restored is the content that Open has read from a log.
type Restored struct {
	Metadata   Metadata
	HardState  *raftpb.HardState // nil if the log has none
	Checkpoint Checkpoint        // the newest checkpoint that is not above the engine's applied index
	Entries    []*raftpb.Entry   // the entries after the checkpoint, without a gap
}

// Term returns the term of the entry at an index. It knows only the entry of the checkpoint and
// Entries; found is false for all others.
func (r *Restored) Term(index uint64) (term uint64, found bool) {
	switch last := r.Checkpoint.Index + uint64(len(r.Entries)); {
	case index == r.Checkpoint.Index:
		return r.Checkpoint.Term, true
	case index < r.Checkpoint.Index, index > last:
		return 0, false
	}
	return r.Entries[index-r.Checkpoint.Index-1].GetTerm(), true
}

// Log is an open raft log. It has no lock: its methods must be called one at a time, except
// those whose comments allow any goroutine.
type Log struct {
	dir      string
	appender *appender

	// hs is the newest hard state, or nil if the log has none. raiseCommit raises its commit index
	// before a checkpoint or a snapshot is written.
	hs *raftpb.HardState

	// committed is the commit index of the last successful Append or Install, or the one that Open
	// has read. Any goroutine may read it.
	committed atomic.Uint64

	// checkpointed is the index of the last successful Checkpoint.
	checkpointed uint64

	// failed is the error of the first failed write, and is never reset. The content on disk is
	// unknown from then on.
	failed error

	purger *purger
}

// Exist reports whether dir holds a log. It returns false if a crash has interrupted Create.
func Exist(fsys files.System, dir string) bool {
	entries, err := fsys.ReadDir(dir)
	return err == nil && slices.ContainsFunc(entries, func(e fs.DirEntry) bool {
		return strings.HasSuffix(e.Name(), ".wal")
	})
}

// Create makes a new log in dir, whose parent must exist, and opens it. A crash leaves either the
// whole log or none. Create fails with ErrExists if there is a log, and with ErrOccupied if dir
// holds other files than those of an interrupted Create.
func Create(lg *zap.Logger, dir string, md Metadata, opts Options) (*Log, error) {
	l, err := createLog(lg, dir, md, opts.withDefaults())
	if err != nil {
		return nil, fmt.Errorf("create raft log %s: %w", dir, err)
	}
	return l, nil
}

// createLog makes a new log in dir and opens it, as described at Create. The defaults must already
// be filled into opts.
func createLog(lg *zap.Logger, dir string, md Metadata, opts Options) (*Log, error) {
	fsys := opts.Files
	if Exist(fsys, dir) {
		return nil, ErrExists
	}
	if err := checkEmptyDir(fsys, dir); err != nil {
		return nil, err
	}

	data, err := proto.Marshal(&etcdserverpb.Metadata{NodeID: &md.NodeID, ClusterID: &md.ClusterID})
	if err != nil {
		return nil, fmt.Errorf("encode metadata: %w", err)
	}

	if err := fsys.Mkdir(dir, files.DirMode); err != nil && !errors.Is(err, fs.ErrExist) {
		return nil, err
	}
	a := newAppender(lg, dir, data, 0, opts)
	// Every log begins with a checkpoint at index 0.
	if err := a.beginSegment(0, 0, &walpb.Snapshot{Index: new(uint64), Term: new(uint64)}); err != nil {
		return nil, errors.Join(err, a.close(withoutSync))
	}

	// The new directory is not durable until its parent is synced.
	if err := files.SyncParent(fsys, dir); err != nil {
		return nil, errors.Join(err, a.close(withoutSync))
	}
	return newLog(a, nil, opts), nil
}

// Open opens the log in dir and reads it from the newest checkpoint that is not above applied, the
// index that the engine has applied. It cuts off a record at the end that a crash has torn, and
// keeps a copy of the segment as it was, with the suffix ".broken". It fails with ErrCorrupt,
// ErrLocked or ErrNoCheckpoint. Restored.Metadata identifies the owner of the log. Open does not
// check it; a caller that knows its own identity must compare.
func Open(lg *zap.Logger, dir string, applied uint64, opts Options) (*Log, *Restored, error) {
	l, r, err := openLog(lg, dir, applied, opts.withDefaults())
	if err != nil {
		return nil, nil, fmt.Errorf("open raft log %s: %w", dir, withAdvice(err))
	}
	return l, r, nil
}

// openLog locks and reads the log in dir and prepares it for appends, as described at Open. The
// defaults must already be filled into opts.
func openLog(lg *zap.Logger, dir string, applied uint64, opts Options) (_ *Log, _ *Restored, err error) {
	// The lock comes first, because a log that another process is writing would look damaged.
	newest, err := lockNewestSegment(opts.Files, dir)
	if err != nil {
		return nil, nil, err
	}

	// After an error, release the lock. Once there is an appender, it owns newest.
	var a *appender
	defer func() {
		if err != nil && a != nil {
			err = errors.Join(err, a.close(withoutSync))
		} else if err != nil {
			err = errors.Join(err, newest.Close())
		}
	}()

	c, checkpoint, err := readNeededSegments(dir, applied, opts)
	if err != nil {
		return nil, nil, err
	}
	ents, err := c.entriesAfter(checkpoint.Index)
	if err != nil {
		return nil, nil, err
	}

	a = newAppender(lg, dir, c.metadata, c.log.last, opts)
	if err := a.resume(newest, c, checkpoint.Index); err != nil {
		return nil, nil, err
	}

	existing, err := removeEmptiedSegments(lg, opts.Files, dir)
	if err != nil {
		return nil, nil, err
	}

	l := newLog(a, existing, opts)
	l.hs = c.state
	l.committed.Store(l.hs.GetCommit())
	return l, &Restored{Metadata: c.owner, HardState: c.state, Checkpoint: checkpoint, Entries: ents}, nil
}

func newLog(t *appender, existing []segment, opts Options) *Log {
	return &Log{dir: t.dir, appender: t, purger: newPurger(t.lg, t.dir, existing, opts)}
}

// write calls run, which writes to the log, unless an earlier write has failed. After an error it
// returns the same error for all later writes: the content on disk is then unknown, so nothing may
// be appended to it. operation is a phrase for error texts, such as "append to".
func (l *Log) write(operation string, run func() error) error {
	if l.failed != nil {
		return fmt.Errorf("%s raft log %s after a failed write: %w", operation, l.dir, l.failed)
	}
	if err := run(); err != nil {
		l.failed = fmt.Errorf("%s raft log %s: %w", operation, l.dir, err)
	}
	return l.failed
}

// Append writes a hard state (nil if unchanged) and entries. It syncs them, unless only the commit
// index has changed. After an error, all later writes to the log fail with the same error.
func (l *Log) Append(hs *raftpb.HardState, ents []*raftpb.Entry) error {
	l.purger.countWritten(ents) // only estimates the write load, so a failed append may count too
	return l.write("append to", func() error {
		if hs == nil && len(ents) > 0 {
			// Each append with entries ends with a hard state, even an unchanged one. So a reader
			// knows which records were synced together, and can distinguish damage from an append
			// that a crash has interrupted: see syncTracker.
			hs = l.hs
		}

		// appendBeforeChanges may write the first entries, to split the append at membership
		// changes.
		rest, err := l.appendBeforeChanges(hs, ents)
		if err != nil {
			return err
		}
		if err := l.appender.appendEntries(hs, rest); err != nil {
			return err
		}

		if len(ents) > 0 {
			l.appender.anchors.lookIfDue()
		}

		if hs != nil {
			l.hs = hs
			l.committed.Store(hs.GetCommit())
		}
		return nil
	})
}

// Committed returns an index up to which all entries are committed and durable on this member, in
// the log or in an installed snapshot. Any goroutine may call it.
func (l *Log) Committed() uint64 { return l.committed.Load() }

// appendBeforeChanges splits an append so that at most one membership change is above the log's
// commit index, wherever a crash cuts off the log. It returns the entries that it has not written.
// The caller appends them, together with hs.
//
// Before each change in ents, it writes the preceding entries and a hard state with the commit
// index of hs, capped at the last entry before the change. This hard state commits the previous
// change, because raft proposes a change only after it has applied the previous one.
//
// With two changes above the commit index, a member would restart with a configuration that is two
// changes old. The member could still campaign, because raft prevents a campaign only if a change
// is committed and not applied (raft.go of v3.7.0: hasUnappliedConfChanges). Majorities of
// configurations that are two changes apart need not overlap, so two leaders could acknowledge
// writes.
//
// The first write of a new cluster is not split. It has a membership change for each initial
// member, and its hard state comes last. If a crash cuts it off, the log has no hard state, and the
// next start writes everything again. With a hard state and only some of the changes, the member
// would start in a cluster of fewer members, or alone.
func (l *Log) appendBeforeChanges(hs *raftpb.HardState, ents []*raftpb.Entry) ([]*raftpb.Entry, error) {
	if l.appender.state.GetTerm() == 0 { // the log has no hard state yet, so this is the first write
		return ents, nil
	}

	written := 0 // ents[:written] are in the log
	for i, e := range ents {
		if e.GetType() == raftpb.EntryNormal { // not a membership change
			continue
		}

		// The hard state in front of the change must not commit the change itself, which is written
		// only afterwards. No split is needed if the log already has that commit index.
		commit := min(hs.GetCommit(), e.GetIndex()-1)
		if commit <= l.appender.state.GetCommit() {
			continue
		}

		before := &raftpb.HardState{Term: new(hs.GetTerm()), Vote: new(hs.GetVote()), Commit: new(commit)}
		if err := l.appender.appendEntries(before, ents[written:i]); err != nil {
			return nil, err
		}
		written = i
	}
	return ents[written:], nil
}

// Sync makes everything durable that was appended, including a commit index that Append has not
// synced.
func (l *Log) Sync() error { return l.write("sync", l.appender.sync) }

// Checkpoint records and syncs that the engine has durably applied all entries up to index. A start
// then needs only the following entries.
func (l *Log) Checkpoint(index, term uint64, cs *raftpb.ConfState) error {
	if index > l.appender.last && l.failed == nil {
		return fmt.Errorf("record a checkpoint at index %d in raft log %s: its last entry is %d", index, l.dir,
			l.appender.last)
	}
	return l.write(fmt.Sprintf("record a checkpoint at index %d in", index), func() error {
		l.raiseCommit(index)
		err := l.appender.writeCheckpoint(l.hs, &walpb.Snapshot{Index: &index, Term: &term, ConfState: cs})
		if err == nil {
			l.checkpointed = index
		}
		return err
	})
}

// raiseCommit raises the commit index of the hard state to index, if it is lower. A reader ignores
// checkpoints above the commit index, and the log may not have the newest commit index yet, because
// raft does not write each one.
func (l *Log) raiseCommit(index uint64) {
	if l.hs.GetCommit() < index {
		l.hs = &raftpb.HardState{Term: new(l.hs.GetTerm()), Vote: new(l.hs.GetVote()), Commit: &index}
	}
}

// Install records and syncs that a snapshot of another member, at the committed index, replaces the
// whole log. The next entry must be that after index. The snapshot itself must already be durable
// elsewhere. A crash leaves either the old log or the new one.
func (l *Log) Install(index, term uint64, cs *raftpb.ConfState) error {
	return l.write(fmt.Sprintf("install index %d in", index), func() error {
		l.raiseCommit(index)
		err := l.appender.installSnapshot(l.hs, &walpb.Snapshot{Index: &index, Term: &term, ConfState: cs})
		if err == nil {
			l.committed.Store(index)
		}
		return err
	})
}

// Release permits the deletion of segments that hold only entries at or below index. index must not
// be above the last checkpoint. The segments are deleted in the background; see Options.MaxWALs.
func (l *Log) Release(index uint64) error {
	// The caller may want to keep entries for a member that lags, but damaged ones are of no use.
	if isReplacing := l.appender.segments[0].seq < l.appender.wantedSeq.Load(); isReplacing {
		index = max(index, l.checkpointed)
	}

	l.purger.noteSegments(l.appender.segments)
	if err := l.appender.releaseSegments(index); err != nil {
		return fmt.Errorf("release raft log %s up to index %d: %w", l.dir, index, err)
	}
	l.purger.releaseUpTo(index)
	return nil
}

// Close syncs and closes the log, and waits for deletions in progress. After a failed write it
// closes the log without a sync.
func (l *Log) Close() error {
	l.purger.stop()

	// After a failed sync, another sync may succeed without writing the lost data, see
	// rewriteUnsynced.
	if err := l.appender.close(l.failed == nil); err != nil {
		return fmt.Errorf("close raft log %s: %w", l.dir, err)
	}
	return nil
}

// metrics are etcd's metrics of its log, under the same names, so that dashboards for etcd work. In
// a program that also links etcd's package, such as a test, both packages share these metrics.
type metrics struct {
	syncSeconds, writeSeconds prometheus.Histogram
	bytes                     prometheus.Gauge
}

// newMetrics registers the metrics of the log.
func newMetrics() metrics {
	seconds := func(name, help string) prometheus.Histogram {
		return registerMetric(prometheus.NewHistogram(prometheus.HistogramOpts{Name: name, Help: help,
			Buckets: prometheus.ExponentialBuckets(0.001, 2, 14)}))
	}

	return metrics{
		syncSeconds: seconds("etcd_disk_wal_fsync_duration_seconds",
			"The latency distributions of fsync called by WAL."),
		writeSeconds: seconds("etcd_disk_wal_write_duration_seconds",
			"The latency distributions of write called by WAL."),
		bytes: registerMetric(prometheus.NewGauge(prometheus.GaugeOpts{Name: "etcd_disk_wal_write_bytes_total",
			Help: "Total number of bytes written in WAL."})),
	}
}

// registerMetric registers c and returns it. If another metric is registered under the same name,
// it returns that one.
func registerMetric[C prometheus.Collector](c C) C {
	var already prometheus.AlreadyRegisteredError
	if errors.As(prometheus.Register(c), &already) {
		if existing, ok := already.ExistingCollector.(C); ok {
			return existing
		}
	}
	return c
}
