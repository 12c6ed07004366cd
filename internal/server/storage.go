package server

import (
	"context"
	"errors"
	"math"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/engine/engines"
	"github.com/dolmen-io/dolmen/internal/files"
	"github.com/dolmen-io/dolmen/internal/machine"
	"github.com/dolmen-io/dolmen/internal/member"
	"github.com/dolmen-io/dolmen/internal/server/metrics"
	"github.com/dolmen-io/dolmen/internal/server/start"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// storageParts has the engine of a member, and the state in it.
type storageParts struct {
	eng *engine.Swappable

	// state reads and changes the data in the engine.
	state *state.State

	// keyIndexRevision is the revision of the key-index file that this start has loaded, 0 if it
	// has loaded none.
	keyIndexRevision int64

	defragmenter *member.Defragmenter
}

// storageConfig has the arguments of openStorage.
type storageConfig struct {
	lg       *zap.Logger
	cfg      *config.Config
	settings *settings
	disk     disk
	metrics  *metrics.Recorder

	// fatal stops the member after an error that the engine cannot recover from.
	fatal func(error)
}

// openStorage opens the engine on a disk, and loads the state from it. After an error the engine is
// closed. The caller closes the disk, after the storage.
func openStorage(c storageConfig) (*storageParts, error) {
	opened, err := c.disk.OpenEngine(c.fatal)
	if err != nil {
		return nil, err
	}
	eng := engine.NewSwappable(opened, &c.metrics.Engine)

	loaded, keyIndexRevision, err := openState(c, eng)
	if err != nil {
		return nil, errors.Join(err, eng.Close())
	}
	return &storageParts{
		eng:              eng,
		state:            loaded,
		keyIndexRevision: keyIndexRevision,
		defragmenter:     member.NewDefragmenter(c.lg, eng),
	}, nil
}

// close closes the state and the engine. The goroutines of the member must have ended.
func (s *storageParts) close() error {
	s.defragmenter.Stop()
	s.state.Close()
	if err := s.eng.Close(); err != nil {
		return err
	}

	s.defragmenter.Wait() // a running compaction ends because the engine is closed
	return nil
}

// openState loads the state from the engine. It loads the key index from its file if there is a
// usable one, because that is much faster than reading all revisions from the engine.
// keyIndexRevision is the revision of that file, 0 if it was not loaded. After an error the caller
// must not use the other results.
func openState(c storageConfig, eng *engine.Swappable) (loaded *state.State, keyIndexRevision int64, err error) {
	o := mvcc.LoadOptions{
		Parts:         runtime.GOMAXPROCS(0),
		Run:           runParallel,
		MaxValueBytes: c.settings.memory.Values,
		Progress:      func(n int64) { c.lg.Info("reading the key index", zap.Int64("keys-and-revisions", n)) },
	}

	path := c.disk.IndexFile()
	warnUnusable := func(err error) {
		c.lg.Warn("the saved key index cannot be used; reading all revisions instead", zap.String("path", path),
			zap.Error(err))
	}
	file, index, err := datadir.OpenIndex(c.disk.FileSystem(), path)
	if err != nil {
		warnUnusable(err)
	}
	if file != nil { // it is nil if there is no such file, or after an error
		defer func() { _ = file.Close() }()

		// state.Open calls IndexRead if it has loaded the file, and IndexRefused if it cannot.
		o.IndexFile, o.IndexRefused = index, warnUnusable
		o.IndexRead = func(revision int64) { keyIndexRevision = revision }
	}

	loaded, err = state.Open(eng, state.Config{
		MinTTL:      minTTL(c.cfg.ElectionTimeout),
		MaxLearners: c.cfg.MaxLearners,
		Quota:       func() int64 { return c.settings.live.Load().QuotaBytes },
		LoadOptions: o,
	})
	return loaded, keyIndexRevision, err
}

// minTTL returns the smallest time to live of a lease, in seconds. It is one and a half election
// timeouts, so that a lease survives a change of leader.
func minTTL(election time.Duration) int64 {
	return int64(math.Ceil(1.5 * election.Seconds()))
}

// databaseSizes returns the two sizes that etcd reports for its database, in bytes. inUse is the
// size that the space quota limits. total is the size of the engine's files, but at least inUse:
// the files can be smaller, because they are compressed and lack the newest writes. So an operator
// can compare total with the quota, and is warned in time.
func (s *storageParts) databaseSizes() (total, inUse int64) {
	inUse = s.state.QuotaBytes()
	return max(s.eng.Stats().DiskBytes, inUse), inUse
}

// runParallel runs tasks in parallel, at most GOMAXPROCS at a time, and returns when all have
// ended.
func runParallel(tasks []func()) {
	var next atomic.Int64 // index of the next task to run
	var workers sync.WaitGroup
	for range min(len(tasks), runtime.GOMAXPROCS(0)) {
		workers.Go(func() {
			for i := next.Add(1) - 1; i < int64(len(tasks)); i = next.Add(1) - 1 {
				tasks[i]()
			}
		})
	}
	workers.Wait()
}

// disk stores the engine and the raft log of one member. It is a *datadir.Directory. Tests also use
// disks that lose unsynced writes.
//
// OpenEngine must be called first, then CreateLog or OpenLog. Close must be called after the engine
// and the log are closed.
type disk interface {
	// OpenEngine opens the engine. The engine calls fatal, from any goroutine, after an error that
	// it cannot recover from.
	OpenEngine(fatal func(error)) (engine.Engine, error)

	start.Disk

	// IndexFile returns the path of the key index of the engine in use, on FileSystem. Any
	// goroutine may call it.
	IndexFile() string

	// Space returns the free space. The error is errors.ErrUnsupported where it is unknown.
	Space() (files.Space, error)

	Close() error
}

// diskOpener opens the disk that a configuration names. It may wait until ctx ends for another
// process to release it.
type diskOpener func(ctx context.Context, cfg *config.Config, lg *zap.Logger) (disk, error)

// openDirectory is the diskOpener of members that are not in a test. It opens the data directory.
func openDirectory(ctx context.Context, cfg *config.Config, lg *zap.Logger) (disk, error) {
	o := dataDirOptions(cfg, lg)
	o.DeferTakeOver = true
	d, err := datadir.Open(ctx, o)
	if err != nil {
		return nil, err // without d, because an interface with a nil *datadir.Directory is not nil
	}
	return d, nil
}

// dataDirOptions returns the settings of a configuration that a data directory needs.
func dataDirOptions(cfg *config.Config, lg *zap.Logger) datadir.Options {
	o := datadir.Options{
		Files:   files.OS(),
		Logger:  lg,
		DataDir: cfg.DataDir,
		WALDir:  cfg.WALDir,
		Engine:  cfg.StorageEngine,
		Copies:  new(files.CopyDetector),
		WAL:     wal.Options{UnsafeNoFsync: cfg.UnsafeNoFsync, MaxWALs: cfg.MaxWALs},
	}

	// DivideMemory needs the machine's memory only to choose a budget in place of 0. A starting
	// member has already chosen one and stored it in cfg.MemoryBudget, so an empty Memory will do.
	memory := machine.DivideMemory(cfg.MemoryBudget, machine.Memory{})
	o.Engines = engines.Opener{
		Logger:     lg,
		BlockCache: memory.BlockCache,
		MemTables:  memory.MemTables,
		Free:       o.FreeBytes,
		Copies:     o.Copies,
	}
	return o
}

func memberDirectory(cfg *config.Config) string { return datadir.MemberDir(cfg.DataDir) }
func walDirectory(cfg *config.Config) string    { return datadir.WALDir(cfg.DataDir, cfg.WALDir) }

// diskReportTimeout is the timeout for sending a report about this member's disk to one URL of
// another member.
const diskReportTimeout = time.Second

// newDiskMonitor returns the monitor of the free disk space of all members. m.cons and m.flusher
// must already be set.
func (m *Member) newDiskMonitor() *member.DiskMonitor {
	// Reports over the network get a short timeout. Only tests have peers without a network.
	report := m.peering.peers.ReportDisk
	if m.peering.network != nil {
		report = m.peering.network.WithTimeout(diskReportTimeout).ReportDisk
	}
	return member.NewDiskMonitor(member.DiskMonitorConfig{
		Logger:          m.lg,
		MemberID:        m.id.Member,
		Consensus:       m.cons,
		ElectionTimeout: m.cfg.ElectionTimeout,
		ReadSpace:       m.disk.Space,
		RequestFlush:    m.flusher.RequestFlush,
		Members:         m.appliedMembers,
		IsConnected:     func(id uint64) bool { return !m.peering.peers.ActiveSince(id).IsZero() },
		SendReport:      report,
	})
}

// flushThreshold returns after how many bytes of raft log the engine is flushed. The log can be
// truncated only after a flush, so the threshold is lower on a small volume.
func flushThreshold(d disk) int {
	if space, err := d.Space(); err == nil && space.FlushBytes > 0 {
		return int(min(space.FlushBytes, member.FlushBytes))
	}
	return member.FlushBytes
}

// newApplier returns the applier, which applies committed log entries to the state. shared is the
// configuration that it shares with other parts.
func (m *Member) newApplier(shared member.Config) *member.Applier {
	return member.NewApplier(member.ApplierConfig{
		Config:          shared,
		Engine:          m.storage.eng,
		Flusher:         m.flusher,
		Proposer:        m.requests.proposer,
		Reader:          m.requests.reader,
		Quota:           m.requests.quota,
		Expiry:          m.lessor.Expiry,
		Hub:             m.serving.hub,
		ReplayEnd:       m.origin.replayEnd,
		Pace:            member.CompactionPace{Batch: m.cfg.CompactionBatchLimit, Pause: m.cfg.CompactionSleepInterval},
		TurnApplied:     m.turnApplied,
		InstallSnapshot: func(b consensus.Batch) error { return m.peering.network.receiver.Install(b) },
		StateReplaced:   m.stateReplaced,
		Compacted:       m.reclaimSpace,
		UpdateMembers:   m.updateMembers,
		CountDue:        m.serving.prefixes.Due(),
		CountStep:       m.serving.prefixes.CountStep,
	})
}

// reclaimSpace frees the disk space after a compaction that has removed most of the data. Pebble
// would do so only after many more flushes, which may never come.
func (m *Member) reclaimSpace() {
	if m.cfg.StorageEngine == config.EnginePebble {
		m.storage.defragmenter.ReclaimWaste(m.storage.state.QuotaBytes(), m.disk.Space)
	}
}

// turnApplied passes the changes of a turn to the other parts of the member. A turn is a group of
// log entries that the applier has applied together. The applier calls turnApplied after each turn:
// readers can already see the changes, but the requests of the turn are not answered yet.
func (m *Member) turnApplied(entries []*raftpb.Entry, t *state.ApplyResult, now time.Time, took time.Duration) {
	m.archiving.record(entries, t, now)
	m.history.record(t)
	if len(t.ConfChanges) > 0 {
		m.auditMemberChanges(entries, t.ConfChanges)
	}
	if len(t.LeaseChanges) > 0 {
		m.serving.leaseOwners.RemoveRevoked(t.LeaseChanges)
	}
	m.users.applyChanges(dropReplayedLogins(t.AuthChanges, m.origin.replayEnd), t.View.Auth, now)
	m.metrics.RecordTurn(t.Outcomes, t.AppliedEntries, took, m.settings.live.Load().SlowApply)
}

// stateReplaced tells the parts that follow the entries of the log that a snapshot from another
// member has replaced the state. The entries that the snapshot covers are never applied here.
func (m *Member) stateReplaced(v *state.View, now time.Time) {
	m.auditReceivedSnapshot(v)
	m.archiving.skip(v.Applied.Index)
	m.serving.prefixes.StateReplaced()
	m.history.writers.Skip(v.KV.CurrentRevision())
	m.users.applyChanges(nil, v.Auth, now)
}

// updateMembers passes the current members to the parts that depend on them. The applier calls it
// at the start and after each change.
func (m *Member) updateMembers(v *membership.View) error {
	m.monitors.versions.MembersChanged()
	if m.peering.network == nil {
		return nil
	}
	return m.peering.network.updatePeers(v)
}
