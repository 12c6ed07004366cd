package writer

import (
	"cmp"
	"context"
	"errors"
	"io/fs"
	"slices"
	"sort"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/base/files"
)

const (
	// syncInterval is how often entries are written to files. An entry is written only if it was
	// already in memory at the previous interval, because many are archived sooner. Until then the
	// raft log keeps it.
	syncInterval = time.Second

	// wakeBytes is the size of the queue at which Run takes the queued turns before the next
	// syncInterval. 10,000 puts of 256 bytes have about this size.
	wakeBytes = 4 << 20

	// maxQueuedBytes limits the memory of the queue if the disk is too slow. The fastest disks
	// write so much in a second.
	maxQueuedBytes = 64 << 20
)

// SpoolOptions configures a Spool.
type SpoolOptions struct {
	Files  files.System
	Dir    string
	Logger *zap.Logger

	// Limit returns the largest size that the files may have now. If they are larger, the spool
	// drops its oldest entries, but it always keeps the newest file.
	Limit func() int64

	// Clock tells the times at which entries were applied. If it is nil, the clock of this machine
	// does.
	Clock *archive.TrustedClock

	// LogTime is when the raft log was last written before this start. It is the time of all
	// entries that the log had then.
	LogTime time.Time

	// AwaitLog, if not nil, blocks until the raft log has all applied entries. The spool calls it
	// before it writes entries to files. After an error, the entries stay in memory.
	AwaitLog func() error

	// Settings are the member's settings since this start.
	Settings SpoolSettings

	fileBytes int64 // the size of a file; 0 stands for defaultFileBytes
}

// Turn is a group of entries that the applier has applied together.
type Turn struct {
	// Entries are entries of the raft log. They are shared and must not be changed.
	Entries []*raftpb.Entry

	// Revisions has the revision of the store after each entry.
	Revisions []int64

	// Late is the number of leading entries that may have been committed long before Time. Their
	// records get the revision 0, by which the archive says that a time is an estimate.
	Late int

	// Time is when they were applied, by the clock of this machine.
	Time time.Time

	skipped uint64 // see Skip
}

// Spool keeps applied raft entries until they are archived, see the package comment. Its methods
// may be called from any goroutine.
type Spool struct {
	// queue has the turns that the store has not taken yet. It has its own lock, so that Add never
	// waits for the disk. If both locks are held, mu is taken first.
	queue struct {
		sync.Mutex
		turns []Turn
		bytes int
	}

	wake  chan struct{} // has a value when the queue has wakeBytes
	ready chan struct{} // see Ready

	// mu guards store, running and waiting. It is held during disk I/O. The store's options and
	// periods do not change after OpenSpool, and are read without it.
	mu      sync.Mutex
	store   store
	running bool          // Run is running
	waiting []waitingCall // by ascending indexes

	// extent is the extent of the store after its last change. It is written with mu held. Reading
	// it needs no lock, so it never waits for the disk.
	extent atomic.Pointer[Extent]
}

// OpenSpool opens the spool in o.Dir, and creates it if there is none. If its files cannot be read,
// the spool starts empty.
//
// raftLog has the entries of the raft log, and applied is the index of the last entry that the
// member has applied. After a crash, the spool may lack some applied entries, and the member does
// not apply them again. So OpenSpool copies them from raftLog.
func OpenSpool(o SpoolOptions, raftLog []*raftpb.Entry, applied uint64) *Spool {
	o.fileBytes, o.Clock = cmp.Or(o.fileBytes, defaultFileBytes), cmp.Or(o.Clock, archive.NewLocalClock())
	s := &Spool{
		wake:  make(chan struct{}, 1),
		ready: make(chan struct{}, 1),
		store: store{SpoolOptions: o, recent: recent{chunkBytes: int(o.fileBytes / 8)}},
	}
	if err := errors.Join(s.store.load(), s.store.openSettings(applied)); err != nil {
		s.store.discard(err)
	}

	if n := len(raftLog); n > 0 {
		// The spool must have no gap, so it starts over if the log begins too late to continue it.
		// An empty spool (last.Index is 0) also takes this branch, unless the log begins at 1.
		if s.store.last.Index+1 < raftLog[0].GetIndex() {
			// The missing entries were archived, or the member got a snapshot instead of them.
			o.Logger.Info(
				"restarting the spool of the backup, because the raft log no longer has the entries that follow it")
			s.store.clear()
		}

		// Record where the log ends. When the spool adds an entry of this log, it dates the entry
		// o.LogTime, even if the member applies it only after this start.
		s.store.logged = archive.Position{Index: raftLog[n-1].GetIndex(), Term: raftLog[n-1].GetTerm(), Time: o.LogTime}
	}

	// Add the applied entries of the log. The spool ignores those that it already has. The log has
	// no revisions, so they are all 0, which means unknown.
	appliedCount := sort.Search(len(raftLog), func(i int) bool { return raftLog[i].GetIndex() > applied })
	s.Add(Turn{Entries: raftLog[:appliedCount], Revisions: make([]int64, appliedCount), Time: o.LogTime})

	// If the spool still ends before applied, it drops its entries, because a gap would follow.
	s.Skip(applied)
	s.Sync() // also sets s.extent for the first time
	return s
}

// Add queues a turn. It never waits for the disk. If the disk is so slow that the queue is full,
// Add drops the turns that are already queued, and keeps only t.
func (s *Spool) Add(t Turn) {
	if len(t.Entries) == 0 {
		return
	}
	size := 0
	for _, e := range t.Entries {
		size += archive.RecordBytes + len(e.GetData())
	}

	s.queue.Lock()
	// A queue without entries accepts a turn of any size.
	if s.queue.bytes > 0 && s.queue.bytes+size > maxQueuedBytes {
		s.queue.turns, s.queue.bytes = nil, 0 // the store notices the gap and logs it
	}
	before := s.queue.bytes
	s.queue.turns = append(s.queue.turns, t)
	s.queue.bytes += size
	s.queue.Unlock()

	// Wake Run only when the queue crosses the threshold.
	if before < wakeBytes && before+size >= wakeBytes {
		chans.Wake(s.wake)
	}
}

// Skip tells the spool that the member got the data up to an index without the entries, for example
// in a snapshot from another member. The spool then drops its entries if they end before this
// index. Skip does not wait, because it only queues this.
func (s *Spool) Skip(index uint64) {
	s.queue.Lock()
	defer s.queue.Unlock()
	s.queue.turns = append(s.queue.turns, Turn{skipped: index})
}

// Run does the spool's background work until ctx ends. It writes the entries of queued turns to
// files, and removes the files that the store emptied at least retireInterval ago. Before it
// returns, it writes all remaining entries.
func (s *Spool) Run(ctx context.Context) error {
	s.setRunning(true)
	defer s.Sync() // also ends the wait of CallWhenDurable's callers
	defer s.setRunning(false)

	ticker, retire := deadline.NewTicker(syncInterval), deadline.NewTicker(retireInterval)
	defer ticker.Stop()
	defer retire.Stop()

	for {
		select {
		case <-ctx.Done():
			return nil
		case <-retire.C:
			s.removeRetired()
		case <-s.wake:
			s.write(noEntries) // only moves the queued turns into the store's memory
		case <-ticker.C:
			// The store stamps entries with the trusted time when it takes them from the queue. So
			// leave them queued while that time is unknown. Only a queue that reaches wakeBytes is
			// emptied regardless, by the case above.
			if s.store.Clock.IsKnown() {
				s.write(agedEntries)
			}
		}
	}
}

// Sync writes all queued entries to files. It returns when they are durable. If the disk fails,
// they are lost, and the spool is empty.
func (s *Spool) Sync() { s.write(allEntries) }

// write moves all queued turns into the store's memory, and the selected entries from there to
// files. It then serves the callers of CallWhenDurable. It signals Ready if the entries that remain
// in memory fill a segment of the archive.
func (s *Spool) write(selected selection) {
	s.mu.Lock()
	defer s.mu.Unlock()

	// Take the queue with mu held, so that concurrent calls pass turns to the store in order.
	s.queue.Lock()
	turns := s.queue.turns
	s.queue.turns, s.queue.bytes = nil, 0
	s.queue.Unlock()

	s.store.write(turns, selected)
	s.publishExtent()
	s.callWaiting()

	// Up to one chunk of the bytes in memory may be archived already (see store.trim), so it does
	// not count.
	segmentBytes := int(s.store.fileBytes) // a segment is as large as a file of the spool
	if s.store.recent.bytes-s.store.recent.chunkBytes >= segmentBytes {
		chans.Wake(s.ready)
	}
}

// Ready returns a channel that has a value when the entries in memory fill a segment of the
// archive. If the archiver archives them at once, they need not be written to files.
func (s *Spool) Ready() <-chan struct{} { return s.ready }

// waitingCall is a function to call when the entries up to an index are durable, see
// CallWhenDurable.
type waitingCall struct {
	index uint64
	fn    func()
}

// callWaiting makes the last of the waiting calls whose entries are durable, and drops the earlier
// ones. It is called after each change of the store, with mu held.
func (s *Spool) callWaiting() {
	due := len(s.waiting) // if the store is empty, all entries are archived or lost
	if s.store.last.Index != 0 {
		due = sort.Search(due, func(i int) bool { return !s.store.isSafe(s.waiting[i].index) })
	}
	if due > 0 {
		s.waiting[due-1].fn()
		s.waiting = slices.Delete(s.waiting, 0, due)
	}
}

// CallWhenDurable calls fn when all entries up to an index are in files, archived or lost. The raft
// log may then drop them. fn is called at once, or within two syncIntervals, and must not block.
//
// CallWhenDurable causes no write of its own while Run is running, because under load the raft log
// is truncated several times a second. If several functions are due at the same time, only the last
// one is called. The indexes must not decrease from call to call.
func (s *Spool) CallWhenDurable(index uint64, fn func()) {
	s.mu.Lock()
	s.waiting = append(s.waiting, waitingCall{index, fn})
	if s.store.last.Index != 0 { // the entries may still be in the queue if the store is empty
		s.callWaiting()
	}

	mustSync := !s.running && len(s.waiting) > 0
	s.mu.Unlock()
	if mustSync {
		s.Sync()
	}
}

func (s *Spool) setRunning(running bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.running = running
}

func (s *Spool) removeRetired() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.store.removeRetired()
}

// Extent says which entries a spool has.
type Extent struct {
	First uint64
	Last  archive.Position
	Bytes int64 // the size of the files

	// Written is the size of all entries that the spool got since the start, including those that
	// it no longer has.
	Written int64
}

// IsEmpty reports whether there are no entries.
func (e Extent) IsEmpty() bool { return e.Last.Index == 0 }

// Extent returns which entries the spool has, without those in the queue or in a write that is in
// progress. It does not wait.
func (s *Spool) Extent() Extent { return *s.extent.Load() }

// publishExtent updates the result of Extent. It is called after each change of the store, with mu
// held.
func (s *Spool) publishExtent() {
	e := &Extent{Last: s.store.last, Bytes: s.store.bytes(), Written: s.store.written}
	switch {
	case len(s.store.segments) > 0:
		e.First = s.store.segments[0].first
	case len(s.store.recent.chunks) > 0:
		e.First = s.store.recent.chunks[0].first
	}
	s.extent.Store(e)
}

// Read returns the entries from an index on, as many as have records of up to maxBytes together,
// but at least one. If the spool does not have the entry at this index, the result is empty.
func (s *Spool) Read(from uint64, maxBytes int) ([]archive.Entry, error) {
	r, err := s.ReadInto(&Buffer{}, from, maxBytes)
	return r.Entries, err
}

// ReadInto is Read with the memory of b. The result is valid until b is used again.
func (s *Spool) ReadInto(b *Buffer, from uint64, maxBytes int) (Run, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	r, err := s.store.read(b, from, maxBytes)
	if err != nil {
		s.publishExtent() // the store has dropped a damaged file
	}
	return r, err
}

// revisionAfter returns the revision after an entry of the spool, or 0 if it is unknown. The record
// of a late entry lacks it, but the spool remembers the newest revision until a restart.
func (s *Spool) revisionAfter(e *archive.Entry) int64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	if newest := s.store.newestRevision; e.Revision == 0 && e.Index >= newest.Index {
		return newest.Revision
	}
	return e.Revision
}

// Trim drops entries that are archived. archived is the index of the last archived entry. The spool
// keeps this one, because the member recognises its timeline by it.
func (s *Spool) Trim(archived uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.store.trim(archived)
	s.publishExtent()
	s.callWaiting()
}

// Clear removes all entries, also from the queue.
func (s *Spool) Clear() {
	s.queue.Lock()
	s.queue.turns, s.queue.bytes = nil, 0
	s.queue.Unlock()
	s.mu.Lock()
	defer s.mu.Unlock()
	s.store.clear()
	s.publishExtent()
}

// Close writes the queued entries and closes the files.
func (s *Spool) Close() error {
	s.Sync()
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.store.closeFile()
}

// HasSpoolFiles reports whether a directory has files of a spool. A run without a backup removes
// them, so they show that the last run had one.
func HasSpoolFiles(fsys files.System, dir string) bool {
	names, _ := fsys.ReadDir(dir) // it may be missing
	return slices.ContainsFunc(names, func(e fs.DirEntry) bool { return strings.HasSuffix(e.Name(), fileSuffix) })
}
