package member

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/bulk"
	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
)

// KeyIndexWriter writes the key index to a file beside the engine, at intervals and when the member
// stops. The next start reads this file and the later revisions instead of the whole history. So a
// member with a damaged value can start only with this file.
type KeyIndexWriter struct {
	applier *Applier
	files   files.System

	// path returns the path of the key index file for the engine in use.
	path func() string

	// mu is held while a file is considered or written, and guards the fields below.
	mu sync.Mutex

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
	wasDamaged bool  // mvcc.View.IsDamaged of its view
}

// NewKeyIndexWriter returns a KeyIndexWriter. written is the revision of the existing file, 0 if
// there is none.
func NewKeyIndexWriter(a *Applier, fsys files.System, path func() string, written int64) *KeyIndexWriter {
	a.keyIndex = &KeyIndexWriter{
		applier: a, files: fsys, path: path, savedRevision: written, savedPath: path(),
		lastTry: indexAttempt{time: time.Now()},
	}
	return a.keyIndex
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
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.isDue(now) && k.applier.Flusher.hasRoom() {
		k.write(ctx)
	}
}

// prepareFor renews the file of a damaged engine if a compaction among some entries would make it
// useless. No file can be written during that compaction, so a stop would leave the member unable to
// start. The applier calls it before it applies the entries.
func (k *KeyIndexWriter) prepareFor(entries []state.Entry) {
	v := k.applier.State.AcquireView()
	isDamaged := v.KV.IsDamaged()
	v.Release()
	if !isDamaged || !slices.ContainsFunc(entries, func(e state.Entry) bool { return findCompaction(e) > 0 }) {
		return
	}

	k.mu.Lock()
	defer k.mu.Unlock()
	outdatesFile := func(e state.Entry) bool { return findCompaction(e) > k.fileRevision() }
	if slices.ContainsFunc(entries, outdatesFile) && k.applier.Flusher.hasRoom() {
		ended, cancel := context.WithCancel(context.Background())
		cancel() // writes wait for the file, so it gets no rests
		k.write(ended)
	}
}

// findCompaction returns the revision to which an entry compacts, 0 for other entries.
func findCompaction(e state.Entry) int64 {
	if e.Request == nil && e.ConfChange == nil {
		e.Request, _ = state.DecodeRequest(e.Data) // the state reports an error
	}
	return e.Request.GetCompaction().GetRevision()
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

	// New damage and many new bytes make the file due at once. All other reasons wait for indexPause.
	hasNewDamage := v.KV.IsDamaged() && !k.lastTry.wasDamaged
	if hasNewDamage || added > max(minIndexBytes, v.KV.RevisionCount()*indexBytesPerRevision) {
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
	// all revisions, and fail at damage that is still unknown. The file must be renewed
	// before that compaction, so that a kill during it finds a valid one. Kubernetes compacts to
	// the revision of its previous compaction, so it gets a file after each. With a longer history,
	// the file lasts until it is in the older half.
	compacted := v.KV.CompactedRevision()
	isFileUseless := k.fileRevision() == 0 || compacted > k.fileRevision()
	isFileOld := compacted > k.lastTry.compacted && k.fileRevision()-compacted < newRevisions
	return newRevisions > 0 && (isFileUseless || isFileOld)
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
func (k *KeyIndexWriter) Write() {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.write(context.Background())
}

// write is Write for the holder of mu. When ctx ends, it no longer rests, and completes the file for
// the next start.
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
		wasDamaged: v.KV.IsDamaged(),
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
		if v.KV.IsDamaged() { // a transaction without a revision may have compared the damaged value
			err = k.applier.Engine.Flush()
		}
		return 0, 0, err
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
