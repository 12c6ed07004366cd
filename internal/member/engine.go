package member

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/bulk"
	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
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
	ticker := time.NewTicker(roomPoll)
	defer ticker.Stop()
	for !f.hasRoom() {
		select {
		case <-ctx.Done():
			return false
		case <-ticker.C:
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

// KeyIndexWriter writes the key index to a file beside the engine, at intervals and when the member
// stops. The next start reads this file and the later revisions instead of the whole history. Write
// must not be called while Run runs.
type KeyIndexWriter struct {
	applier *Applier
	files   files.System

	// path returns the path of the key index file for the engine in use.
	path func() string

	// savedRevision is the revision of the file at savedPath, 0 if there is none.
	savedRevision int64
	savedPath     string

	// lastTry is the last attempt to write the file. Failed attempts count too, so that they are
	// not repeated at each check. A call of Write during a compaction does not count. Before the
	// first attempt, lastTry has only a time: the start of the member.
	lastTry indexAttempt
}

// indexAttempt is an attempt to write the key index.
type indexAttempt struct {
	time       time.Time
	path       string
	addedBytes int64 // mvcc.View.AddedBytes of its view
	compacted  int64 // mvcc.View.CompactedRevision of its view
}

// NewKeyIndexWriter returns a KeyIndexWriter. written is the revision of the existing file, 0 if
// there is none.
func NewKeyIndexWriter(a *Applier, fsys files.System, path func() string, written int64) *KeyIndexWriter {
	return &KeyIndexWriter{
		applier: a, files: fsys, path: path, savedRevision: written, savedPath: path(),
		lastTry: indexAttempt{time: time.Now()},
	}
}

const (
	// indexCheckInterval is how often Run checks whether the file should be renewed.
	indexCheckInterval = time.Second

	// The file is renewed at once when the size of the new revisions exceeds two thresholds. One is
	// minIndexBytes, which a starting member reads in a tenth of a second. The other grows with the
	// store: indexBytesPerRevision for each revision in the index. Writing the file then costs
	// about a hundredth as much as writing the new revisions did.
	minIndexBytes         = 128 << 20
	indexBytesPerRevision = 512

	// indexPause is the minimum time between two files that are due for another reason.
	indexPause = time.Minute

	// minIndexChanges is the minimum number of new revisions for which the file is renewed. A
	// starting member reads that many in a fraction of a second. In a large store, the number must
	// also exceed 1/indexShare of the keys.
	minIndexChanges = 100_000
	indexShare      = 4
)

// Run renews the file when that would shorten the next start enough, until ctx ends.
func (k *KeyIndexWriter) Run(ctx context.Context) error {
	deadline.Every(ctx, indexCheckInterval, func(now time.Time) { k.writeIfDue(ctx, now) })
	return nil
}

// writeIfDue renews the file if it is due. Write flushes the engine, so the disk must have room for
// that, see FlushPolicy.HasRoom.
func (k *KeyIndexWriter) writeIfDue(ctx context.Context, now time.Time) {
	if k.isDue(now) && k.applier.Flusher.hasRoom() {
		k.write(ctx)
	}
}

// isDue reports whether a new key index file would shorten the next start enough. A start reads the
// file, and then all revisions that are newer than it.
func (k *KeyIndexWriter) isDue(now time.Time) bool {
	v := k.applier.State.AcquireView()
	defer v.Release()
	if v.KV.FinishedCompaction() != v.KV.CompactedRevision() {
		return false // no file can be written while a compaction is under way
	}

	// added is the size of the revisions since the last attempt to write the file. Each engine has
	// its own path and counts its own AddedBytes. So all of AddedBytes is new if this engine has
	// had no attempt yet, as after a start or a snapshot.
	added := v.KV.AddedBytes()
	if isSameEngine := k.lastTry.path == k.path(); isSameEngine {
		added -= k.lastTry.addedBytes
	}

	// Many new bytes make the file due at once. All other reasons wait for indexPause.
	if added > max(minIndexBytes, v.KV.RevisionCount()*indexBytesPerRevision) {
		return true
	}
	if now.Sub(k.lastTry.time) < indexPause {
		return false
	}

	// After the pause, many new revisions make the file due.
	newRevisions := v.KV.CurrentRevision() - k.fileRevision()
	if newRevisions > max(minIndexChanges, v.KV.KeyCount()/indexShare) {
		return true
	}

	// A compaction beyond the revision of the file makes the file useless, so a start would read
	// all revisions. That is worth a new file only in a large store. The file must be renewed
	// before that compaction, so that a kill during it finds a valid one. Kubernetes compacts to
	// the revision of its previous compaction, so it gets a file after each. With a longer history,
	// the file lasts until it is in the older half.
	isLarge := v.KV.KeyCount() > minIndexChanges || v.KV.StoredBytes() > minIndexBytes
	compacted := v.KV.CompactedRevision()
	isFileUseless := compacted > k.fileRevision()
	isFileOld := compacted > k.lastTry.compacted && k.fileRevision()-compacted < newRevisions
	return newRevisions > 0 && isLarge && (isFileUseless || isFileOld)
}

// fileRevision returns the revision of the file beside the engine in use, 0 if there is none.
func (k *KeyIndexWriter) fileRevision() int64 {
	if k.savedPath != k.path() {
		return 0
	}
	return k.savedRevision
}

// Write saves the key index to its file, unless the file already has the current revision or a
// compaction is under way. It only logs a failure, because the next start merely takes longer
// without the file.
func (k *KeyIndexWriter) Write() { k.write(context.Background()) }

// write is Write. When ctx ends, it no longer rests, and completes the file for the next start.
func (k *KeyIndexWriter) write(ctx context.Context) {
	start := time.Now()

	// Each engine has its own file, so the path and the view must belong to the same engine. The
	// lock keeps a snapshot from replacing the engine between the two calls.
	k.applier.replacing.Lock()
	path, v := k.path(), k.applier.State.AcquireView()
	k.applier.replacing.Unlock()
	defer v.Release()

	revision, size, err := k.writeTo(ctx, path, v)
	if errors.Is(err, mvcc.ErrCompacting) {
		return // lastTry stays as it is, so a file that was due is written after the compaction
	}

	// Record a failed attempt too, so that it is not repeated at the next check of isDue.
	k.lastTry = indexAttempt{
		time: start, path: path, addedBytes: v.KV.AddedBytes(), compacted: v.KV.CompactedRevision(),
	}
	switch {
	case err != nil:
		k.applier.Logger.Warn("could not save the key index; the next start reads all revisions instead",
			zap.String("path", path), zap.Error(err))
	case revision != 0: // 0 means that the existing file is up to date
		k.savedRevision, k.savedPath = revision, path
		k.applier.Logger.Info("saved the key index", zap.String("path", path), zap.Int64("revision", revision),
			zap.Int64("size-bytes", size), zap.Duration("took", time.Since(start)))
	}
}

// writeTo writes the key index of a view to a file, unless the existing file has the same revision.
// It returns the revision of the new file and its size in bytes. Both are 0 if the existing file is
// up to date, and have no meaning after an error.
func (k *KeyIndexWriter) writeTo(ctx context.Context, path string, v *state.View) (revision, size int64, err error) {
	if v.KV.CurrentRevision() == k.fileRevision() {
		return 0, 0, nil
	}

	writeIndex := func(w io.Writer) error {
		counted := &pacedWriter{Writer: w, ctx: ctx}
		err := v.KV.WriteIndex(counted)
		size = counted.bytes
		return err
	}
	// After a crash, the engine must have all revisions of the index. So flush the engine before
	// the new file replaces the old one.
	flushEngine := func() error {
		if err := k.applier.Engine.Flush(); err != nil {
			return fmt.Errorf("flush the engine: %w", err)
		}
		return nil
	}
	err = files.WriteAtomic(k.files, path, writeIndex, flushEngine)
	return v.KV.CurrentRevision(), size, err
}

// pacedWriter counts the bytes that are written through it, and rests between them until ctx ends.
type pacedWriter struct {
	io.Writer
	ctx   context.Context
	pacer bulk.Pacer
	bytes int64
}

// Write implements io.Writer.
func (w *pacedWriter) Write(p []byte) (int, error) {
	n, err := w.Writer.Write(p)
	w.bytes += int64(n)
	_ = w.pacer.Add(w.ctx, n)
	return n, err
}
