package wal

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/base/files"
)

// segment is a file of the log.
type segment struct {
	name  string
	seq   uint64 // the sequence number in the name
	first uint64 // the index in the name, that of the first entry

	// highest is the highest index of an entry in the segment, including replaced entries. It is 0
	// if there is none, or if the segment was not read.
	highest uint64

	// emptyBefore is the name of the previous segment if findFilledSegments has skipped it.
	emptyBefore string
}

// segmentName returns the name of a segment, in the format of etcd (storage/wal/util.go, v3.7.3:
// parseWALName).
func segmentName(seq, first uint64) string { return fmt.Sprintf("%016x-%016x.wal", seq, first) }

// findSegments returns the segments of the log in dir, in the order of their sequence numbers. Like
// etcd, it ignores other files.
func findSegments(fsys files.System, dir string) ([]segment, error) {
	entries, err := fsys.ReadDir(dir)
	if err != nil {
		return nil, err
	}

	var out []segment
	for _, e := range entries {
		s := segment{name: e.Name()}
		n, err := fmt.Sscanf(s.name, "%016x-%016x.wal", &s.seq, &s.first)
		// Sscanf ignores text after its format, so it also accepts a name that ends in ".broken".
		if err == nil && n == 2 && strings.HasSuffix(s.name, ".wal") {
			out = append(out, s)
		}
	}

	// The numbers in the names have a fixed width, so the names sort by sequence number.
	slices.SortFunc(out, func(a, b segment) int { return strings.Compare(a.name, b.name) })
	return out, nil
}

// findFilledSegments is findSegments without the released segments that were emptied while a
// program copied the directory. They are emptied oldest first, so it also omits all segments before
// an empty one. The newest segment is never released, and is returned even if it is empty.
func findFilledSegments(fsys files.System, dir string) ([]segment, error) {
	all, err := findSegments(fsys, dir)
	if err != nil {
		return nil, err
	}
	for i := len(all) - 2; i >= 0; i-- {
		// An error is left to the code that reads the segment.
		if info, err := fsys.Stat(filepath.Join(dir, all[i].name)); err == nil && info.Size() == 0 {
			all[i+1].emptyBefore = all[i].name
			return all[i+1:], nil
		}
	}
	return all, nil
}

// removeEmptiedSegments deletes the segments that findFilledSegments omits, and returns the others.
// etcd and older versions of Dolmen take the gap at an empty segment for damage. The caller has
// checked that the remaining segments suffice.
func removeEmptiedSegments(lg *zap.Logger, fsys files.System, dir string) ([]segment, error) {
	filled, err := listSegments(fsys, dir)
	if err != nil || filled[0].emptyBefore == "" {
		return filled, err
	}
	all, err := findSegments(fsys, dir)
	if err != nil {
		return nil, err
	}

	// The oldest goes first, so that after a crash an empty segment still marks each gap.
	p := newPurger(lg, dir, nil, Options{Files: fsys, Inline: true})
	for _, s := range all {
		if s.seq >= filled[0].seq {
			break
		}
		if err := p.discardSegment(s); err != nil {
			return nil, err
		}
	}
	return filled, fsys.SyncDir(dir)
}

// checkEmptyDir returns ErrOccupied unless a new log can be created in dir. It ignores temporary
// files, which a crash in Create leaves, and lost+found, which a new volume has. The directory may
// be missing.
func checkEmptyDir(fsys files.System, dir string) error {
	entries, err := fsys.ReadDir(dir)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}

	for _, e := range entries {
		isTemporary := e.Type().IsRegular() && strings.HasSuffix(e.Name(), ".tmp")
		if !isTemporary && e.Name() != "lost+found" {
			return fmt.Errorf("%w: %s holds %s", ErrOccupied, dir, e.Name())
		}
	}
	return nil
}

// lockNewestSegment locks the segment that is written to. It fails with ErrLocked if another
// process has the log open.
func lockNewestSegment(fsys files.System, dir string) (files.File, error) {
	all, err := listSegments(fsys, dir)
	if err != nil {
		return nil, err
	}
	newest := all[len(all)-1].name
	f, err := lockSegment(fsys, filepath.Join(dir, newest))
	if err != nil {
		return nil, err
	}

	// Between the listing and the lock, another process may have begun a newer segment and unlocked
	// f. Then f is no longer the newest segment, and the log counts as in use by that process.
	relisted, err := listSegments(fsys, dir)
	if err == nil && relisted[len(relisted)-1].name != newest {
		err = ErrLocked
	}
	if err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return f, nil
}

// lockSegment opens and locks a segment. It fails with ErrLocked if another process has locked it.
func lockSegment(fsys files.System, path string) (files.File, error) {
	f, err := fsys.Lock(path, os.O_RDWR, files.FileMode)
	if errors.Is(err, files.ErrLocked) {
		return nil, ErrLocked
	}
	return f, err
}

// segmentPipeline creates the next segment in advance, while the log still writes to the one
// before. It does so on its own goroutine, because a file system may take long to allocate the
// file, and appends must not wait for that. It also fills the next segment with zeros, as fast as
// the log grows: see pageWriter.writeZerosAhead. With Options.Inline it has no goroutine, creates
// the segment when it is needed, and writes no zeros.
//
// As the log grows, it evicts the same amount of the previous segment from the page cache, so that
// new writes reuse these pages. The segment in use stays cached, because a restart reads it.
type segmentPipeline struct {
	fsys  files.System
	dir   string
	bytes int64 // the size of a segment

	// taken counts the spare segments that were handed out, and selects the temporary name of the
	// next one. The pipeline's goroutine owns it, or with Options.Inline the caller of nextSegment.
	taken int

	made    chan spareSegment // unbuffered, so there is only one spare segment; nil with Options.Inline
	grown   chan growth
	cancel  context.CancelFunc
	running sync.WaitGroup
}

// growth tells the pipeline that the log has grown by a portion.
type growth struct {
	portion    int64
	wantsZeros bool
	previous   string // the path of the segment before the one in use, empty if there is none
}

// spareSegment is an empty locked file for the next segment, or the error that prevented its
// creation.
type spareSegment struct {
	file *files.PendingFile
	err  error

	// zeroed is the number of bytes that were written with zeros and synced.
	zeroed int64
}

// newSegmentPipeline returns a pipeline, and starts its goroutine unless Options.Inline is set.
func newSegmentPipeline(opts Options, dir string) *segmentPipeline {
	s := &segmentPipeline{fsys: opts.Files, dir: dir, bytes: opts.SegmentBytes}
	if opts.Inline {
		return s
	}

	ctx, cancel := context.WithCancel(context.Background())
	// The pipeline may be up to 8 portions of zeros behind. noteGrowth drops further ones.
	s.made, s.grown, s.cancel = make(chan spareSegment), make(chan growth, 8), cancel
	s.running.Go(func() { s.run(ctx) })
	return s
}

// run keeps one spare segment ready until ctx ends.
func (s *segmentPipeline) run(ctx context.Context) {
	for {
		if isTaken := s.offerSegment(ctx, s.createSegment()); !isTaken {
			return
		}
		s.taken++ // the next spare segment gets the other temporary name
	}
}

// offerSegment waits until nextSegment takes spare, and fills it with zeros meanwhile. If ctx ends
// first, offerSegment discards spare and returns false.
//
// spare may hold an error in place of a file. It is offered all the same, but gets no zeros.
// nextSegment then tries once more, with the next spare segment.
func (s *segmentPipeline) offerSegment(ctx context.Context, spare spareSegment) (isTaken bool) {
	var evicted int64 // the bytes of the previous segment that have left the page cache
	for {
		// If an append already waits for the segment, serve it first. The second select could
		// choose to write zeros instead.
		select {
		case s.made <- spare:
			return true
		default:
		}

		select {
		case s.made <- spare:
			return true
		case g := <-s.grown:
			// Without a previous segment, this evicts nothing.
			files.DropCache(g.previous, evicted, g.portion)
			evicted += g.portion
			if !g.wantsZeros {
				continue
			}
			if err := spare.writeZeros(s.bytes, g.portion); err != nil {
				// A failed write makes the segment unusable, so another one replaces it. The error
				// is dropped, because zeros are only an optimization. If the replacement fails too,
				// spare carries that error to nextSegment.
				spare = s.replaceSegment(spare)
			}
		case <-ctx.Done():
			if spare.err == nil {
				_ = spare.file.Discard() // if this fails, the next spare segment with this name replaces the file
			}
			return false
		}
	}
}

// writeZeros fills the next part of the segment with zeros. After an error the segment must not be
// used: on some file systems it then has old content of the disk, which may look like records.
func (s *spareSegment) writeZeros(size, portion int64) error {
	if s.err != nil || s.zeroed >= size {
		return nil
	}

	n := min(portion, size-s.zeroed)
	if err := writeZeros(s.file, s.zeroed, n, portion); err != nil {
		return err
	}
	s.zeroed += n
	return s.file.SyncData()
}

// replaceSegment makes another segment in place of one that cannot be used.
func (s *segmentPipeline) replaceSegment(old spareSegment) spareSegment {
	if err := old.file.Discard(); err != nil {
		return spareSegment{err: err}
	}
	return s.createSegment()
}

// noteGrowth tells the pipeline that the segment in use has grown from one size to another. The
// pipeline gets g once for each portion. Growth at the end of a segment is ignored, so that the
// pipeline is not busy when the next segment is needed.
func (s *segmentPipeline) noteGrowth(from, to int64, g growth) {
	// The appends of a slow log bring their own zeros, which saves the pipeline's syncs.
	if g.portion == minZeroBytes {
		return
	}

	for range min(to, s.bytes-2*maxZeroBytes)/g.portion - from/g.portion {
		select {
		case s.grown <- g:
		default: // the pipeline is behind, or there is none (Options.Inline)
		}
	}
}

// nextSegment returns the next segment. The caller gives the file its final name before it calls
// nextSegment again.
func (s *segmentPipeline) nextSegment() spareSegment {
	if s.made == nil {
		next := s.createSegment()
		s.taken++
		return next
	}
	next := <-s.made
	if next.err != nil {
		// This attempt may be as old as the current segment. The disk may have room by now, so use
		// the result of a second attempt.
		next = <-s.made
	}
	return next
}

// stop ends the goroutine and removes the spare segment. It may be called again.
func (s *segmentPipeline) stop() {
	if s.made != nil {
		s.cancel()
		s.running.Wait()
	}
}

// createSegment creates and locks an empty file of full size for the next segment.
func (s *segmentPipeline) createSegment() (next spareSegment) {
	// Two temporary names alternate, because the previous segment may not have its final name yet.
	path := filepath.Join(s.dir, fmt.Sprintf("%d.tmp", s.taken%2))

	// A crash may have left a file of this name that is not empty.
	if err := s.fsys.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return spareSegment{err: err}
	}

	file, err := files.NewPendingFile(s.fsys, path)
	if err != nil {
		return spareSegment{err: err}
	}
	if err := file.Preallocate(s.bytes); err != nil {
		return spareSegment{err: errors.Join(fmt.Errorf("allocate %s: %w", path, err), file.Discard())}
	}
	return spareSegment{file: file}
}

// Purge deletes the segments of a closed log that an engine with this durable applied index does
// not need, as far as opts.MaxWALs allows. It needs no free space. It deletes nothing if Open would
// refuse the log.
func Purge(lg *zap.Logger, dir string, applied uint64, opts Options) (err error) {
	opts = opts.withDefaults()
	newest, err := lockNewestSegment(opts.Files, dir)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, newest.Close()) }()

	_, checkpoint, err := readNeededSegments(dir, applied, opts)
	if err != nil {
		return fmt.Errorf("open raft log %s: %w", dir, withAdvice(err))
	}
	// A killed process may not have synced the checkpoint, or the name of its segment.
	if err := errors.Join(newest.Sync(), opts.Files.SyncDir(dir)); err != nil {
		return err
	}

	opts.Inline = true
	return newPurger(lg, dir, nil, opts).purge(checkpoint.Index)
}

// purger deletes released segments. It does so on its own goroutine, because deleting a large file
// can take as long as many fsyncs. With Options.Inline it has no goroutine and deletes them at
// once. With Options.Retain it passes them to a retainer, which deletes them later.
type purger struct {
	lg          *zap.Logger
	fsys        files.System
	dir         string
	maxSegments uint          // 0 deletes nothing
	wake        chan struct{} // nil with Options.Inline
	running     sync.WaitGroup

	retainer *files.Retainer // nil without Options.Retain

	mu struct {
		sync.Mutex
		index   uint64 // the newest released index, see Log.Release
		stopped bool

		// segments are those that the retainer does not have yet, oldest first. A purger with a
		// retainer does not list the directory, because that would look like a copy.
		segments []segment
	}
}

// newPurger returns a purger, and starts its goroutine unless Options.Inline is set. existing are
// the segments of earlier runs.
func newPurger(lg *zap.Logger, dir string, existing []segment, opts Options) *purger {
	p := &purger{lg: lg, fsys: opts.Files, dir: dir, maxSegments: opts.MaxWALs}
	if !opts.Inline && opts.Retain {
		p.mu.segments = existing
		p.retainer = files.NewRetainer(files.Retention{
			Logger: lg, Remove: p.removeSegment, Copies: opts.Copies, Ordered: true,
			Free: func() (int64, error) {
				_, free, err := opts.Files.Space(dir)
				return free, err
			},
		})
	}
	if !opts.Inline {
		p.wake = make(chan struct{}, 1)
		p.running.Go(p.run)
	}
	return p
}

// noteSegments tells the purger about the newest segments. It may know some of them already.
func (p *purger) noteSegments(newest []segment) {
	if p.retainer == nil || p.maxSegments == 0 {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, s := range newest {
		if n := len(p.mu.segments); n == 0 || s.seq > p.mu.segments[n-1].seq {
			p.mu.segments = append(p.mu.segments, s)
		}
	}
}

// remainingSegments returns the segments that the purger has not discarded, oldest first.
func (p *purger) remainingSegments() ([]segment, error) {
	if p.retainer == nil {
		return findSegments(p.fsys, p.dir)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Clone(p.mu.segments), nil
}

// countWritten tells the retainer about new entries, because it keeps fewer segments during heavy
// writes.
func (p *purger) countWritten(ents []*raftpb.Entry) {
	bytes := 0
	for _, e := range ents {
		bytes += len(e.GetData())
	}
	p.retainer.AddWritten(bytes)
}

// wakeUp wakes the purger's goroutine. It does not block.
func (p *purger) wakeUp() { chans.Wake(p.wake) }

// releaseUpTo requests the deletion of the segments that hold only entries at or below index.
func (p *purger) releaseUpTo(index uint64) {
	if p.wake == nil {
		p.purgeOrWarn(index)
		return
	}

	p.mu.Lock()
	defer p.mu.Unlock()
	p.mu.index = max(p.mu.index, index)
	p.wakeUp()
}

// stop waits until the segments that were released before are deleted. Segments that the retainer
// still has stay; the next start releases them again.
func (p *purger) stop() {
	p.mu.Lock()
	p.mu.stopped = true
	p.mu.Unlock()

	p.wakeUp()
	p.running.Wait()

	// The goroutine has exited, so the retainer gets no further segments.
	if p.retainer != nil {
		p.retainer.Close()
	}
}

// run deletes segments each time it is woken, until stop is called.
func (p *purger) run() {
	for range p.wake {
		p.mu.Lock()
		index, stopped := p.mu.index, p.mu.stopped
		p.mu.Unlock()
		p.purgeOrWarn(index)
		if stopped {
			return
		}
	}
}

// purgeOrWarn calls purge and logs its error. The member keeps running, because the next release
// retries.
func (p *purger) purgeOrWarn(index uint64) {
	if err := p.purge(index); err != nil {
		p.lg.Warn("cannot delete released raft log segments; check the permissions of the directory",
			zap.String("dir", p.dir), zap.Error(err))
	}
}

// purge deletes segments that only hold entries at or below index, oldest first, while there are
// more than maxSegments.
func (p *purger) purge(index uint64) error {
	if p.maxSegments == 0 { // all segments are kept
		return nil
	}
	all, err := p.remainingSegments()
	if err != nil {
		return err
	}

	for i, s := range all[:countReleasable(all, index)] {
		if remaining := uint(len(all) - i); remaining <= p.maxSegments {
			return nil
		}
		if err := p.discardSegment(s); err != nil {
			return err
		}
	}
	return nil
}

// discardSegment deletes the oldest segment. If the purger has a retainer, it only hands it to the
// retainer, which deletes it later.
func (p *purger) discardSegment(s segment) error {
	path := filepath.Join(p.dir, s.name)
	if p.retainer == nil {
		return p.removeSegment(path)
	}

	switch info, err := p.fsys.Stat(path); {
	case err == nil:
		files.DropCache(path, 0, files.ToEnd) // the file stays for a while, but this member does not read it again
		p.retainer.RemoveLater(path, info.Size())
	case !errors.Is(err, fs.ErrNotExist):
		return err
	}

	p.mu.Lock()
	defer p.mu.Unlock()
	p.mu.segments = p.mu.segments[1:]
	return nil
}

// countReleasable returns how many of the oldest segments a restart does not need, if there is a
// checkpoint at index. The first segment that it needs is the last one that begins below index.
func countReleasable(all []segment, index uint64) int {
	firstNeeded := 0
	for i, s := range all {
		if s.first >= index {
			break
		}
		firstNeeded = i
	}
	return firstNeeded
}

// removeSegment deletes a segment and syncs the directory. Otherwise a crash could bring back this
// segment but not the next ones, which would look like a missing segment.
//
// An emptied segment may come back, because the log begins after it. It gets no sync, as thousands
// of them can be due at a stop.
func (p *purger) removeSegment(path string) error {
	info, err := p.fsys.Stat(path)
	isEmptied := err == nil && info.Size() == 0
	if err := p.fsys.Remove(path); err != nil || isEmptied {
		return err
	}
	if err := p.fsys.SyncDir(p.dir); err != nil {
		return fmt.Errorf("sync %s: %w", p.dir, err)
	}
	p.lg.Info("deleted a released raft log segment", zap.String("path", path))
	return nil
}
