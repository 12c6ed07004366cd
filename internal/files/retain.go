package files

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"
)

const (
	// RetainFor is the minimum time for which a member keeps an obsolete file, for programs that
	// copy the data directory of a running member. "kubeadm upgrade" does that with "cp -r", which
	// first lists the files, and fails if one of them is removed before it is copied. So RetainFor
	// is also the maximum duration of such a copy. A disk with 100 MB/s copies 18 GB in this time.
	RetainFor = 3 * time.Minute
	// maxRetention is the maximum time for which a file is kept. Any removal can make a copy in
	// progress fail. So files are removed rarely, and many at a time.
	maxRetention = time.Hour
	// maxRetainedBytes is the total size above which a Retainer removes all files that are older
	// than RetainFor, before maxRetention. Each copy includes the retained files, which takes
	// another 20 seconds at 100 MB/s.
	maxRetainedBytes = 2 << 30
	// retainShare limits the retained files to an eighth of the free space, because the copy needs
	// space too.
	retainShare = 8
	// A copy may take RetainFor while clients write up to 10 MB a second. Beyond that, the obsolete
	// files of this time would soon exceed the data. So while more than heavyBytes were written in
	// the last heavyPolls polls, a Retainer keeps only heavyRetainedBytes. heavyBytes is a third
	// above that rate, for the bytes that the log and the engine add to a write.
	heavyBytes         = 400_000_000
	heavyPolls         = 30
	heavyRetainedBytes = 128 << 20
	// retainPoll is the interval at which a Retainer checks the time and the free space.
	retainPoll = time.Second
	// retryRemoval is the time that a Retainer waits after a file could not be removed.
	retryRemoval = time.Minute
)

// Retainer removes obsolete files, but only after RetainFor, and many at a time. It removes them
// earlier if they take more than an eighth of the free space, and during heavy writes, see
// AddWritten. Close does not remove the remaining files. The owner of the files removes them at its
// next start.
type Retainer struct {
	lg     *zap.Logger
	remove func(path string) error
	free   func() (int64, error) // the free space in bytes; may be nil

	// ordered says that files must be removed in the order in which they were added.
	ordered bool

	cancel  context.CancelFunc
	running sync.WaitGroup // the goroutine that removes files

	mu struct {
		sync.Mutex

		// files is the queue, the oldest first. Only the goroutine takes files from it, so the
		// first file stays the same between nextDue and dropOldest.
		files []retainedFile

		bytes int64 // the total size of files
	}

	// pausedUntil is the time until which nothing is removed, after an error. Only the goroutine
	// uses it.
	pausedUntil time.Time

	// written is the sum of the arguments of AddWritten.
	written atomic.Int64

	// writtenAtPolls has the values of written at the last polls, the oldest first. heavy says that
	// they differ from the present one by more than heavyBytes. Only the goroutine uses both.
	writtenAtPolls [heavyPolls]int64
	heavy          bool
}

// retainedFile is an obsolete file that will be removed.
type retainedFile struct {
	path  string
	bytes int64
	since time.Time // when it became obsolete
}

// NewRetainer returns a Retainer that removes files with the function remove. free returns the free
// space. If free is nil or returns an error, the Retainer assumes that there is enough. If a file
// cannot be removed, the Retainer removes the others first and tries again later.
func NewRetainer(lg *zap.Logger, remove func(path string) error, free func() (int64, error)) *Retainer {
	return newRetainer(lg, remove, free, false).start()
}

// NewOrderedRetainer returns a Retainer that removes files only in the order of the calls of
// RemoveLater. If a file cannot be removed, the later ones wait. Otherwise it is like NewRetainer.
func NewOrderedRetainer(lg *zap.Logger, remove func(path string) error, free func() (int64, error)) *Retainer {
	return newRetainer(lg, remove, free, true).start()
}

func newRetainer(lg *zap.Logger, remove func(path string) error, free func() (int64, error), ordered bool) *Retainer {
	return &Retainer{lg: lg, remove: remove, free: free, ordered: ordered}
}

// start starts the goroutine that removes files. Tests call removeDue instead.
func (r *Retainer) start() *Retainer {
	ctx, cancel := context.WithCancel(context.Background())
	r.cancel = cancel
	r.running.Go(func() { r.run(ctx) })
	return r
}

// RemoveLater schedules the removal of a file. It does not block. bytes is the size of the file.
func (r *Retainer) RemoveLater(path string, bytes int64) { r.addFile(path, bytes, time.Now()) }

func (r *Retainer) addFile(path string, bytes int64, now time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.mu.files = append(r.mu.files, retainedFile{path, bytes, now})
	r.mu.bytes += bytes
}

// AddWritten counts bytes of new data that the owner of the files has written for clients. Data
// that it only rewrites does not count. A nil Retainer ignores the call.
func (r *Retainer) AddWritten(bytes int) {
	if r != nil {
		r.written.Add(int64(bytes))
	}
}

// sampleWrites records the written bytes at a poll, and decides whether the writes are heavy.
func (r *Retainer) sampleWrites() {
	written := r.written.Load()
	r.heavy = written-r.writtenAtPolls[0] > heavyBytes
	copy(r.writtenAtPolls[:], r.writtenAtPolls[1:])
	r.writtenAtPolls[heavyPolls-1] = written
}

// Bytes returns the total size of the files that are still to be removed. A nil Retainer has none.
func (r *Retainer) Bytes() int64 {
	if r == nil {
		return 0
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.mu.bytes
}

// Close stops the removal of files.
func (r *Retainer) Close() {
	r.cancel()
	r.running.Wait()
}

// run calls removeDue regularly until ctx ends.
func (r *Retainer) run(ctx context.Context) {
	look := time.NewTicker(retainPoll)
	defer look.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case now := <-look.C:
			r.removeDue(now)
		}
	}
}

// removeDue removes obsolete files in a batch. It does nothing until the oldest file has reached
// maxRetention, the files together exceed maxRetainedBytes, or there is no room for them (see
// hasRoom). It then removes all files that have been obsolete for RetainFor. While there is still
// no room, it goes on with younger files.
//
// removeDue also samples the rate of writes, so the caller must call it once in each retainPoll.
func (r *Retainer) removeDue(now time.Time) {
	r.sampleWrites()
	paused := !now.After(r.pausedUntil) // a removal has failed recently
	if paused || !r.removalDue(now) {
		return
	}

	for {
		f, due := r.nextDue(now)
		if !due {
			return
		}

		// A failure pauses the following calls for retryRemoval. The current call still tries the
		// other files, unless they must be removed in order.
		if err := r.remove(f.path); err != nil && !errors.Is(err, fs.ErrNotExist) {
			r.pausedUntil = now.Add(retryRemoval)
			r.lg.Warn("cannot remove an obsolete file; check the permissions of its directory",
				zap.String("path", f.path), zap.Error(err))
			if r.ordered {
				return
			}

			// Move the file to the end of the queue, as if it had become obsolete just now. nextDue
			// does not count such a file as due, so this loop does not try it again.
			r.dropOldest()
			r.addFile(f.path, f.bytes, now)
			continue
		}
		r.dropOldest()
	}
}

// removalDue reports whether it is time to remove files: the oldest has reached maxRetention, or
// their total size exceeds maxRetainedBytes or a limit of hasRoom.
func (r *Retainer) removalDue(now time.Time) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.mu.files) == 0 {
		return false
	}
	return now.Sub(r.mu.files[0].since) >= maxRetention || r.mu.bytes > maxRetainedBytes || !r.hasRoom(r.mu.bytes)
}

// nextDue returns the oldest file, and whether it must be removed now. A file is never due if
// f.since equals now. removeDue relies on that to skip a file that it has just failed to remove.
func (r *Retainer) nextDue(now time.Time) (f retainedFile, due bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.mu.files) == 0 {
		return f, false
	}
	f = r.mu.files[0]
	return f, f.since.Before(now) && (now.Sub(f.since) >= RetainFor || !r.hasRoom(r.mu.bytes))
}

// dropOldest removes the oldest file from the list.
func (r *Retainer) dropOldest() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.mu.bytes -= r.mu.files[0].bytes
	r.mu.files = r.mu.files[1:]
}

// hasRoom reports whether the retained files may take so many bytes, see heavyRetainedBytes and
// retainShare. Free space that is not known counts as enough.
func (r *Retainer) hasRoom(bytes int64) bool {
	if r.heavy && bytes > heavyRetainedBytes {
		return false
	}
	if r.free == nil {
		return true
	}
	free, err := r.free()
	return err != nil || bytes <= free/retainShare
}

// RemoveLater truncates a file of the operating system's file system at once, to free its space. It
// removes the empty file after RetainFor, so that a program that copies the directory still finds
// the name. The empty file stays if the process ends before then, or if the removal fails. So the
// caller must remove leftover files at its next start.
func RemoveLater(path string) error {
	if err := os.Truncate(path, 0); err != nil {
		return err
	}
	emptied, err := os.Stat(path)
	if err != nil {
		return err
	}

	time.AfterFunc(RetainFor, func() {
		// Another file may have got the name meanwhile. It can even have the same inode number, so
		// the modification time is compared too.
		current, err := os.Stat(path)
		if err == nil && os.SameFile(current, emptied) && current.ModTime().Equal(emptied.ModTime()) {
			_ = os.Remove(path) // a leftover file is empty, so it does no harm
		}
	})
	return nil
}
