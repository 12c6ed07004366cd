package member

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/state"
)

// Flusher makes the engine durable from time to time and has the raft log cut below that point.
// This limits the size of the log on disk and in memory.
type Flusher struct {
	lg     *zap.Logger
	eng    engine.Engine
	cutLog CutLog
	policy FlushPolicy
	wake   chan struct{} // signalled by RequestFlush; capacity 1

	// entries and bytes count the log that was applied since noteApplied last asked for a flush.
	// Only the applier uses them.
	entries uint64
	bytes   int

	// appliedBytes is the total of bytes applied since the start. The applier adds to it, and Run
	// reads it.
	appliedBytes atomic.Int64

	// checkpointIndex is the index of the last call of cutLog. It only grows. Only Flush uses it.
	checkpointIndex uint64
}

// CutLog cuts the raft log after a flush, as consensus.Node.Checkpoint does. All entries up to
// index are durable in the engine. The last keep entries up to index stay in memory.
type CutLog func(index, term uint64, members *raftpb.ConfState, keep uint64)

// FlushPolicy says when a flush is due: after Entries entries or Bytes bytes of log, whichever
// comes first.
type FlushPolicy struct {
	Entries uint64
	Bytes   int

	// CatchUpEntries is how many entries before a checkpoint stay in memory for members that lag.
	CatchUpEntries uint64

	// HasRoom reports whether a flush fits the disk. Run delays a flush until it fits, because an
	// engine cannot continue after a failed flush. nil means that there is always room.
	HasRoom func() bool

	// AreFilesGone reports whether HasRoom is false because of lost files. It may be nil.
	AreFilesGone func() bool
}

// NewFlusher returns a flusher. Run starts it.
func NewFlusher(lg *zap.Logger, eng engine.Engine, cutLog CutLog, p FlushPolicy) *Flusher {
	return &Flusher{lg: lg, eng: eng, cutLog: cutLog, policy: p, wake: make(chan struct{}, 1)}
}

const (
	// FlushBytes is the maximum size of the log between two flushes, in bytes, if the disk has room
	// for it. Raft keeps this part of the log in memory, and a start after a crash replays it.
	FlushBytes = 16 << 20

	// A member without writes for idleAfter flushes if at least idleBytes of log were applied since
	// the last flush. Otherwise the log and the engine would keep them in memory.
	idleAfter = 20 * time.Second
	idleBytes = 1 << 20

	// roomPoll is how often a delayed flush checks the disk for room.
	roomPoll = time.Second
)

// noteApplied counts applied entries and asks for a flush when one is due. It is called by the
// applier.
func (f *Flusher) noteApplied(entries, bytes int) {
	f.entries += uint64(entries)
	f.bytes += bytes
	f.appliedBytes.Add(int64(bytes))

	if f.entries < f.policy.Entries && f.bytes < f.policy.Bytes {
		return
	}
	f.entries, f.bytes = 0, 0
	f.RequestFlush()
}

// AppliedBytes returns the size of the entries that were applied since the start.
func (f *Flusher) AppliedBytes() int64 { return f.appliedBytes.Load() }

// noteRemoved asks for a flush if the engine holds much removed data in memory. The log does not
// show that: the entry of a compaction is small, but it may remove the writes of a long time.
func (f *Flusher) noteRemoved() {
	if f.eng.Stats().GarbageBytes >= int64(f.policy.Bytes) {
		f.RequestFlush()
	}
}

// RequestFlush asks for a flush and does not wait for it.
func (f *Flusher) RequestFlush() {
	chans.Wake(f.wake)
}

// Run flushes the engine after each RequestFlush. It also flushes when writes have paused for
// idleAfter, if at least idleBytes were applied since the last flush. Each flush waits until the
// disk has room for it. Run returns when ctx ends or a flush fails.
func (f *Flusher) Run(ctx context.Context) error {
	idle := deadline.NewTicker(idleAfter)
	defer idle.Stop()

	// These are the values of appliedBytes at the last tick and at the last flush.
	atLastTick, atLastFlush := f.appliedBytes.Load(), int64(0)
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-idle.C:
			applied := f.appliedBytes.Load()
			hadWrites := applied != atLastTick
			atLastTick = applied
			if hadWrites || applied-atLastFlush < idleBytes {
				continue // the member is not idle, or a flush would free too little memory
			}
		case <-f.wake:
		}

		if !f.awaitRoom(ctx) {
			return nil
		}

		atLastFlush = f.appliedBytes.Load()
		if err := f.Flush(); err != nil {
			return err
		}
	}
}

// hasRoom reports whether a flush fits the disk.
func (f *Flusher) hasRoom() bool { return f.policy.HasRoom == nil || f.policy.HasRoom() }

// awaitRoom waits until the disk has room for a flush. It returns false if ctx ends first. The raft
// log is cut only after a flush, so it is not cut during the wait.
func (f *Flusher) awaitRoom(ctx context.Context) bool {
	if f.hasRoom() {
		return true
	}

	if f.policy.AreFilesGone == nil || !f.policy.AreFilesGone() { // the disk monitor logs that loss
		f.lg.Warn("the disk has no room for a flush of the engine, which waits until there is some; free some space")
	}
	for !f.hasRoom() {
		if !deadline.Sleep(ctx, roomPoll) {
			return false
		}
	}
	return true
}

// Flush makes the engine durable, and then asks for a checkpoint: the raft log is cut at the last
// entry that is durable in the engine. The log message calls a checkpoint a snapshot, as etcd does.
// While Run runs, no other goroutine may call Flush.
func (f *Flusher) Flush() error {
	start := time.Now()
	if err := f.eng.Flush(); err != nil {
		return fmt.Errorf("flush the engine: %w", err)
	}

	// The applier may have committed more batches during the flush. The log may be cut only up to
	// the index that is durable, so ask the engine for it.
	durable, err := state.DurableApplied(f.eng)
	if errors.Is(err, engine.ErrCorrupt) { // the log stays whole until the repair
		return nil
	}
	if err != nil {
		return err
	}
	if durable.Index <= f.checkpointIndex { // the log is already cut there
		return nil
	}

	// Some entries stay in memory, so that members that lag can catch up without a snapshot.
	keep := f.policy.CatchUpEntries
	if c := durable.ConfState; len(c.GetVoters())+len(c.GetLearners()) == 1 {
		keep = 0 // no other member can lag, and a joining member gets a snapshot
	}

	f.cutLog(durable.Index, durable.Term, durable.ConfState, keep)
	f.checkpointIndex = durable.Index
	f.lg.Info("saved snapshot to disk", zap.Uint64("snapshot-index", durable.Index),
		zap.Uint64("snapshot-term", durable.Term), zap.Duration("took", time.Since(start)))
	return nil
}

// Defragmenter lets the engine reclaim space in the background. A request during a compaction of
// the engine is ignored: a second one would gain nothing.
type Defragmenter struct {
	lg  *zap.Logger
	eng engine.Engine

	// running counts the goroutine that compacts the engine.
	running sync.WaitGroup

	// hasReclaimed is true if the last call of ReclaimWaste has started a compaction.
	hasReclaimed atomic.Bool

	mu struct {
		sync.Mutex

		// busy is true while a compaction runs. stopped is true after Stop.
		busy, stopped bool
	}
}

// NewDefragmenter returns a defragmenter of an engine.
func NewDefragmenter(lg *zap.Logger, eng engine.Engine) *Defragmenter {
	return &Defragmenter{lg: lg, eng: eng}
}

// Start begins to compact the engine, and does not block. It starts nothing after Stop, while a
// compaction is running, or if the engine does not support compaction.
func (d *Defragmenter) Start() {
	d.lg.Info("starting defragment")
	compactor, able := d.eng.(engine.Compactor)

	d.mu.Lock()
	defer d.mu.Unlock()
	switch {
	case d.mu.stopped:
		return
	case !able:
		d.lg.Info("finished defragment", zap.String("reason", "this engine has nothing to reclaim"))
		return
	case d.mu.busy:
		d.lg.Info("finished defragment", zap.String("reason", "the engine is being compacted already"))
		return
	}

	d.mu.busy = true
	d.running.Go(func() { d.compact(compactor) })
}

// The engine's files are mostly waste if they exceed wasteFactor times the live data by wasteBytes.
// wasteBytes is more than the tables that gather between two of Pebble's own compactions.
const (
	wasteFactor = 3
	wasteBytes  = 128 << 20
)

// alertLiveBytes is the size of the live data above which etcd's alert for fragmentation fires, if
// the files are more than twice as large.
const alertLiveBytes = 100 << 20

// isMostlyWaste reports whether an engine's files should be compacted.
func isMostlyWaste(diskBytes, liveBytes int64) bool {
	return diskBytes > wasteFactor*liveBytes+wasteBytes || liveBytes > alertLiveBytes && diskBytes > 2*liveBytes
}

// ReclaimWaste calls Start if the engine's files are mostly waste, unless the disk is known to have
// no room for a flush and a copy of the live data. The caller calls it after each removal of
// revisions.
func (d *Defragmenter) ReclaimWaste(liveBytes int64, readSpace func() (files.Space, error)) {
	d.mu.Lock()
	isBusy := d.mu.busy // that compaction may have begun before the removal
	d.mu.Unlock()

	d.hasReclaimed.Store(false)
	if isBusy || !isMostlyWaste(d.eng.Stats().DiskBytes, liveBytes) {
		return
	}
	if space, err := readSpace(); err != nil || !space.DataFull && space.FitsData(liveBytes) {
		d.hasReclaimed.Store(true)
		d.Start()
	}
}

// wasteInterval is how often WatchWaste looks. etcd's alert fires after ten minutes.
const wasteInterval = 30 * time.Second

// WatchWaste repeats ReclaimWaste until ctx ends, because a later flush can enlarge the files, and
// a restart can end a compaction. It starts at most one compaction for each removal of revisions,
// so waste that the engine cannot free causes no endless work.
func (d *Defragmenter) WatchWaste(ctx context.Context, liveBytes func() int64, readSpace func() (files.Space, error)) {
	for deadline.Sleep(ctx, wasteInterval) {
		if !d.hasReclaimed.Load() {
			d.ReclaimWaste(liveBytes(), readSpace)
		}
	}
}

// compact compacts the engine, allows Start to begin the next compaction, and logs the result with
// etcd's messages.
func (d *Defragmenter) compact(c engine.Compactor) {
	before, begun := d.eng.Stats().DiskBytes, time.Now()
	err := c.Compact()

	d.mu.Lock()
	d.mu.busy = false
	d.mu.Unlock()

	switch {
	case errors.Is(err, engine.ErrClosed):
		return // the member is stopping
	case err != nil:
		d.lg.Warn("failed to defragment", zap.Error(err))
		return
	}

	d.lg.Info("finished defragmenting directory",
		zap.Int64("current-db-size-bytes-diff", d.eng.Stats().DiskBytes-before),
		zap.Int64("current-db-size-bytes", d.eng.Stats().DiskBytes), zap.Duration("took", time.Since(begun)))
	d.lg.Info("finished defragment")
}

// Stop turns later calls of Start into no-ops. A running compaction ends when the engine closes;
// Wait waits for it.
func (d *Defragmenter) Stop() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.mu.stopped = true
}

// Wait returns when no compaction is running.
func (d *Defragmenter) Wait() { d.running.Wait() }
