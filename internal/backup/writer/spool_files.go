package writer

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/base/files"
)

const (
	// defaultFileBytes is the size at which the next file begins. The spool frees disk space by
	// whole files.
	defaultFileBytes = 8 << 20

	// fileSuffix follows the index of a file's first entry, in 16 hexadecimal digits.
	fileSuffix = ".log"
)

// errDamaged says that a file does not have the entries that were written to it.
var errDamaged = errors.New("the spool of the backup is damaged")

// store has the entries of a spool, the older ones in files and the newest in memory. There is no
// gap between them. Spool.mu guards it.
type store struct {
	SpoolOptions
	segments []segment        // the files
	recent   recent           // the entries in memory
	last     archive.Position // the position of the last entry, zero if there is none

	logged  archive.Position // the position of the last entry that the raft log had at the start
	resumed resumed

	retired retiredFiles
	periods []period // in order; they do not change after the start

	written int64 // the size of all entries since the start

	file        files.File // the newest file, open for writing; nil if the next entry begins a new file
	unsynced    bool       // file has bytes that are not durable
	dirUnsynced bool       // a file was created or removed, and this is not durable

	// failed says that a loss of entries was logged, and that no entry has reached the disk since.
	// The cause can be a failed write, a damaged file, a gap, or another history of the log.
	failed bool

	// dropping says that enforceLimit has logged that it drops files. It stays set until the files
	// have shrunk to half the limit.
	dropping bool

	// newestRevision is the position of the first entry that has the revision of the last one.
	newestRevision archive.Position
}

// segment is a file of the spool. It has the record of each entry, see archive.AppendRecord.
type segment struct {
	first, end uint64 // the index of the first entry, and the index after the last one
	bytes      int64
	marks      []mark // in order; empty if the file was written before the start
}

// resumed is the last entry that the files had at the start.
type resumed struct {
	index    uint64
	checksum uint32
}

// path returns the path of the file whose first entry has the given index.
func (s *store) path(first uint64) string {
	return filepath.Join(s.Dir, fmt.Sprintf("%016x%s", first, fileSuffix))
}

// bytes returns the size of all files.
func (s *store) bytes() (sum int64) {
	for _, g := range s.segments {
		sum += g.bytes
	}
	return sum
}

// load finds the files at the start, and reads the newest one to find its last entry. It creates a
// missing directory, syncs the newest file, and removes retired files and trailing files without a
// valid entry.
//
// A crash may have damaged the end of the newest file. The next file then begins at the first lost
// entry. The other files need not be read: each was durable before the next one began, and ends
// where the next one begins. If such a file is damaged nevertheless, store.read notices it.
func (s *store) load() error {
	if err := files.MkdirAllDurably(s.Files, s.Dir); err != nil {
		return fmt.Errorf("open the spool of the backup: %w", err)
	}
	if err := s.listSegments(); err != nil {
		return fmt.Errorf("open the spool of the backup: %w", err)
	}

	if err := s.loadNewest(); err != nil {
		return err
	}
	s.removeEmptied()
	return nil
}

// loadNewest finds the newest file that has a valid entry, and removes the files after it. It
// records the last entry of that file as the end of the store, and makes the file durable.
func (s *store) loadNewest() error {
	for n := len(s.segments); n > 0; n-- {
		newest := &s.segments[n-1]
		content, err := files.ReadFile(s.Files, s.path(newest.first))
		if err != nil {
			return fmt.Errorf("read the spool of the backup: %w", err)
		}
		entries := decodeAll(content, newest.first)
		if len(entries) == 0 {
			s.remove(*newest)
			s.segments = s.segments[:n-1]
			continue
		}

		last := &entries[len(entries)-1]
		newest.end = last.Index + 1
		s.last = last.Position()
		// The member may apply this entry again. isReplaced then checks that it is still the same.
		s.resumed = resumed{index: last.Index, checksum: archive.EntryChecksum(last)}
		if err := s.syncOpened(newest.first); err != nil {
			return fmt.Errorf("make the spool of the backup durable: %w", err)
		}
		return nil
	}
	return nil
}

// removeEmptied removes the files that were no longer needed before the restart. retireFiles
// empties such files, oldest first. So all files up to the newest empty one are obsolete.
func (s *store) removeEmptied() {
	for i, g := range slices.Backward(s.segments) {
		if g.bytes == 0 {
			for _, retired := range s.segments[:i+1] {
				s.remove(retired)
			}
			s.segments = s.segments[i+1:]
			return
		}
	}
}

// syncOpened makes an existing file durable, because a member that was killed may not have done so.
func (s *store) syncOpened(first uint64) error {
	f, err := s.Files.OpenFile(s.path(first), os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	s.dirUnsynced = true
	return errors.Join(f.SyncData(), f.Close())
}

// listSegments fills s.segments with the files in the directory, oldest first. It does not read
// them: each file ends where the next one begins, and the end of the newest one stays unset.
func (s *store) listSegments() error {
	names, err := s.Files.ReadDir(s.Dir)
	if err != nil {
		return err
	}

	for _, name := range names {
		// Accept only names of the form that s.path produces. This skips settingsFile, for example.
		digits, isSegment := strings.CutSuffix(name.Name(), fileSuffix)
		first, err := strconv.ParseUint(digits, 16, 64)
		if !isSegment || err != nil || s.path(first) != filepath.Join(s.Dir, name.Name()) {
			continue
		}

		info, err := name.Info()
		if err != nil {
			return err
		}
		if n := len(s.segments); n > 0 {
			s.segments[n-1].end = first
		}
		s.segments = append(s.segments, segment{first: first, bytes: info.Size()})
	}
	return nil
}

// decodeAll decodes the entries of a file up to the first one that is damaged or out of order.
// first is the index of the first entry.
func decodeAll(b []byte, first uint64) (entries []archive.Entry) {
	for {
		e, size := archive.DecodeRecord(b)
		if size == 0 || e.Index != first+uint64(len(entries)) {
			return entries
		}
		entries, b = append(entries, e), b[size:]
	}
}

// selection says which entries are written to files. The others stay in memory.
type selection int

const (
	noEntries   selection = iota
	agedEntries           // the entries that were already in memory the last time, see recent.age
	allEntries
)

// write adds the entries of turns to the store, writes the selected entries to files, and makes
// them durable. It then drops the oldest files if the store exceeds its size limit. If writing
// fails, it logs the loss and empties the store.
func (s *store) write(turns []Turn, selected selection) {
	if err := s.appendTurns(turns); err != nil {
		s.discard(err)
		return
	}

	if s.failed {
		// Entries were lost, and the disk may still be failing. Write all entries at once until a
		// write succeeds. Otherwise entries that wait in memory could be archived between two
		// failed writes. The archive would then get a gap for each failed write, instead of one for
		// the whole outage.
		selected = allEntries
	}

	var err error
	switch selected {
	case noEntries: // all entries stay in memory
	case agedEntries:
		err = s.writeChunks(s.recent.countAged())
		// The entries that stay in memory are written the next time. After an error, marking them
		// does no harm, because discard drops them below.
		s.recent.age()
	case allEntries:
		err = s.writeChunks(len(s.recent.chunks))
	}

	if err != nil {
		s.discard(err)
		return
	}
	s.enforceLimit()
}

// appendTurns adds the entries of applied turns to the entries in memory, and skips those that the
// store already has. It empties the store first if an entry would leave a gap, or shows that the
// stored entries are from another history of the log (see isReplaced). If the entries in memory
// grow too large, it writes them to files, and returns any error of that write.
func (s *store) appendTurns(turns []Turn) error {
	for _, t := range turns {
		// A turn from Spool.Skip says that the member got the data up to the index t.skipped
		// without the entries. That leaves a gap if the store ends earlier. In all other turns
		// t.skipped is 0, which never makes a gap.
		if s.hasGapBefore(t.skipped + 1) {
			s.discard(fmt.Errorf("entries %d to %d are missing: another member has sent its data in their place",
				s.last.Index+1, t.skipped))
		}

		appliedAt := s.Clock.Time(t.Time)
		for i, e := range t.Entries {
			index := e.GetIndex()
			if index <= s.last.Index {
				if !s.isReplaced(e) {
					continue // a restart applies entries again
				}
				s.discard(fmt.Errorf(
					"entry %d has changed: this member's data was rolled back to an earlier state",
					index))
			}

			if s.hasGapBefore(index) {
				s.discard(fmt.Errorf("entries %d to %d are missing", s.last.Index+1, index-1))
			}
			entry := newEntry(e)
			entry.Revision, entry.Time = t.Revisions[i], s.entryTime(&entry, appliedAt)
			if entry.Revision != s.newestRevision.Revision {
				s.newestRevision = entry.Position()
			}
			if i < t.Late {
				entry.Revision = 0
			}
			if err := s.append(&entry); err != nil {
				return err
			}
		}
	}
	return nil
}

// newEntry returns an entry of the raft log without the secrets in it, and without its revision and
// time.
func newEntry(e *raftpb.Entry) archive.Entry {
	entry := archive.Entry{Index: e.GetIndex(), Term: e.GetTerm(), Type: e.GetType(), Data: e.GetData()}
	if entry.Type == raftpb.EntryNormal {
		entry.Data = archive.Scrub(entry.Data)
	}
	return entry
}

// isReplaced reports whether the entries in the store belong to another history than e, an applied
// entry with an index that the store already has. This happens if a copy of the data directory has
// a spool that is newer than the raft log: the member then applies other entries with the same
// indexes.
//
// A higher term than that of the last entry proves it, because terms never decrease in a log. In
// the same term, the checksum of the last entry decides.
func (s *store) isReplaced(e *raftpb.Entry) bool {
	if e.GetTerm() > s.last.Term {
		return true
	}
	if e.GetIndex() != s.last.Index || s.resumed.index != s.last.Index {
		return false
	}
	entry := newEntry(e)
	return archive.EntryChecksum(&entry) != s.resumed.checksum
}

// entryTime returns the time of the next entry, which was applied at the given time. An entry that
// the raft log already had at the start gets the time at which the log was last written, because it
// is applied later than it was committed.
//
// The result is not before the time of the last entry, unless the clock was set back by more than
// archive.ClockTolerance: then the clock was wrong before.
func (s *store) entryTime(e *archive.Entry, applied time.Time) time.Time {
	if e.Index <= s.logged.Index && e.Term <= s.logged.Term {
		applied = s.logged.Time
	}
	applied = applied.Truncate(time.Millisecond)
	if s.last.Index != 0 && applied.Before(s.last.Time) && s.last.Time.Sub(applied) <= archive.ClockTolerance {
		return s.last.Time
	}
	return applied
}

// maxRecentFiles limits the size of the entries in memory, as a number of files.
const maxRecentFiles = 4

// append adds an entry to those in memory. If they take too much memory, it writes them to files.
func (s *store) append(e *archive.Entry) error {
	s.written += int64(s.recent.append(e))
	s.last = e.Position()
	if s.recent.bytes >= maxRecentFiles*int(s.fileBytes) {
		return s.writeChunks(len(s.recent.chunks))
	}
	return nil
}

// hasGapBefore reports whether entries are missing between the end of the store and an index. An
// empty store has no gap, because it can begin at any index.
func (s *store) hasGapBefore(index uint64) bool { return s.last.Index != 0 && index > s.last.Index+1 }

// writeChunks moves the count oldest chunks of entries from memory to files, and makes all files
// durable.
func (s *store) writeChunks(count int) error {
	if count > 0 && s.AwaitLog != nil && s.AwaitLog() != nil {
		count = 0 // the member has failed; an error would discard the older entries too
	}

	for i := range count {
		if err := s.writeChunk(&s.recent.chunks[i]); err != nil {
			return err
		}
	}
	if err := s.sync(); err != nil {
		return err
	}

	if count > 0 {
		s.failed = false // entries have reached the disk, so it works again
	}

	// Drop the chunks only after the sync, because isSafe takes an entry for durable as soon as it
	// has left memory. The raft log may then drop that entry.
	s.recent.drop(count)
	return nil
}

// writeChunk writes the records of a chunk to the newest file. When that is full, it continues in a
// new one.
func (s *store) writeChunk(c *chunk) error {
	// The loop assigns each record to a file, but writes only once for each file.
	// c.records[begin:end] are the records that belong to the newest file and are not written yet.
	begin, end := 0, 0
	for index := c.first; index < c.end; index++ {
		// If no file is open or the newest one is full, write the pending records and begin a new
		// file.
		if s.file == nil || s.segments[len(s.segments)-1].bytes >= s.fileBytes {
			if err := s.writeRecords(c.records[begin:end]); err != nil {
				return err
			}
			begin = end
			if err := s.beginFile(index); err != nil {
				return err
			}
		}

		newest := &s.segments[len(s.segments)-1]
		newest.addMark(index)
		_, size := archive.SplitRecord(c.records[end:])
		newest.end, newest.bytes = index+1, newest.bytes+int64(size)
		end += size
	}
	return s.writeRecords(c.records[begin:])
}

// beginFile makes the newest file durable and closes it, if there is one. Then it creates the next
// file, for entries from the index first on.
func (s *store) beginFile(first uint64) error {
	// load reads only the newest file, so the old one must be durable before a newer one exists.
	if err := errors.Join(s.sync(), s.closeFile()); err != nil {
		return err
	}
	f, err := s.Files.OpenFile(s.path(first), os.O_WRONLY|os.O_CREATE|os.O_TRUNC, files.FileMode)
	if err != nil {
		return err
	}
	s.file, s.dirUnsynced = f, true
	s.segments = append(s.segments, segment{first: first, end: first})
	return nil
}

// writeRecords appends records to the newest file.
func (s *store) writeRecords(records []byte) error {
	if len(records) == 0 {
		return nil
	}
	s.unsynced = true
	_, err := s.file.Write(records)
	return err
}

// sync makes all files and their names durable.
func (s *store) sync() error {
	if s.unsynced {
		if err := s.file.SyncData(); err != nil {
			return err
		}
		s.unsynced = false
	}
	if s.dirUnsynced {
		if err := s.Files.SyncDir(s.Dir); err != nil {
			return err
		}
		s.dirUnsynced = false
	}
	return nil
}

// isSafe reports whether the raft log may drop the entries up to an index. It must keep those that
// the store has only in memory, because a crash loses them.
func (s *store) isSafe(index uint64) bool {
	return index <= s.last.Index && (len(s.recent.chunks) == 0 || index < s.recent.chunks[0].first)
}

// closeFile closes the newest file, if it is open. The next entry then begins a new one.
func (s *store) closeFile() error {
	if s.file == nil {
		return nil
	}
	f := s.file
	s.file = nil
	return f.Close()
}

// discard empties the store and logs why, because entries are lost. The next entry must not follow
// a gap.
func (s *store) discard(reason error) {
	s.logLoss(reason)
	s.clear()
}

// logLoss logs that entries are lost. Of several losses in a row, it logs only the first.
func (s *store) logLoss(reason error) {
	if !s.failed {
		s.Logger.Warn(
			"the spool of the backup has lost entries; if no other member archives them, a full snapshot takes their place",
			zap.Error(reason))
	}
	s.failed = true
}

// dropDamaged drops the damaged file i with all entries in it and before it. Later entries stay,
// because they have no gap.
func (s *store) dropDamaged(i int, reason error) {
	if i == len(s.segments)-1 && len(s.recent.chunks) == 0 {
		s.discard(reason)
		return
	}
	s.logLoss(reason)
	s.retireFiles(i + 1)
}

// clear removes all entries and all files. It removes retired files too, because the next entry may
// have a lower index than they have.
func (s *store) clear() {
	_ = s.closeFile() // the bytes that it may fail to write are not needed
	for _, g := range s.segments {
		s.remove(g)
	}
	s.removeRetired() // removes the old ones
	s.removeRetired() // removes the recent ones, which the first call has made old

	s.recent.drop(len(s.recent.chunks))
	s.segments, s.last, s.unsynced = nil, archive.Position{}, false
}

// remove removes a file. It only logs an error.
func (s *store) remove(g segment) {
	if err := s.Files.Remove(s.path(g.first)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		s.Logger.Warn("could not remove a file of the backup's spool; remove it while the member is stopped",
			zap.String("path", s.path(g.first)), zap.Error(err))
	}
	s.dirUnsynced = true
}

// enforceLimit drops the oldest files while all files together are larger than the limit. The
// newest file always stays.
func (s *store) enforceLimit() {
	limit, sum := s.Limit(), s.bytes()

	// Log again only after the spool has shrunk well below the limit, and not for each dropped
	// file.
	if sum <= limit/2 {
		s.dropping = false
	}

	for len(s.segments) > 1 && sum > limit {
		if !s.dropping {
			s.dropping = true
			s.Logger.Warn(
				"the backlog of the backup has reached its limit: its oldest entries are dropped and will be missing in the archive",
				zap.Int64("bytes", sum), zap.Int64("limit", limit))
		}
		sum -= s.segments[0].bytes
		s.retireFiles(1)
	}
}

// trim drops entries before the last archived one, which has the index archived. It drops whole
// files, and whole chunks of the entries in memory.
//
// If it drops chunks, it must drop all files too, because there must be no gap between files and
// memory. The next write then has to create a file. To avoid that, trim keeps archived entries in
// memory if they are smaller than a chunk. They go to the newest file with the others.
func (s *store) trim(archived uint64) {
	if count, bytes := s.recent.countBefore(archived); bytes >= s.recent.chunkBytes {
		s.recent.drop(count)
		s.retireFiles(len(s.segments))
	}
	for len(s.segments) > 1 && s.segments[0].end <= archived {
		s.retireFiles(1)
	}
}

// A program that copies the data directory of a running member lists the files first, and fails if
// a file no longer exists when it is copied. So a file that is not needed any more is only emptied.
// It is removed an hour or two later.

// retireInterval is the minimum time for which an emptied file exists. The engine removes its files
// equally rarely.
const retireInterval = time.Hour

// retiredFiles has the emptied files that still exist. A file is represented by the index of its
// first entry.
type retiredFiles struct {
	recent []uint64 // emptied since the last call of removeRetired
	old    []uint64 // emptied before
}

// retireFiles drops the count oldest files from the store, and truncates them to free their space.
// Their names stay until removeRetired removes them, so that a program that is copying the
// directory still finds them. A file that cannot be truncated is removed at once.
//
// If retireFiles empties all files, the next file may begin after a gap. A crash must then not
// bring the content of the emptied files back, because load assumes that each file ends where the
// next one begins. So retireFiles syncs the newest file after emptying it. One sync is enough,
// because load removes all files up to the newest empty one.
func (s *store) retireFiles(count int) {
	if retiresAll := count >= len(s.segments); retiresAll {
		_ = s.closeFile() // the bytes that it may fail to write are not needed
		s.unsynced = false
	}

	for i, g := range s.segments[:count] {
		isNewest := i == len(s.segments)-1
		if err := s.emptyFile(g, isNewest); err != nil {
			s.remove(g)
			continue
		}
		s.retired.recent = append(s.retired.recent, g.first)
	}

	s.segments = s.segments[count:]
}

// emptyFile truncates a file to zero bytes. If durably is set, it also syncs the file.
func (s *store) emptyFile(g segment, durably bool) error {
	f, err := s.Files.OpenFile(s.path(g.first), os.O_WRONLY|os.O_TRUNC, 0)
	if err != nil {
		return err
	}
	if durably {
		return errors.Join(f.SyncData(), f.Close())
	}
	return f.Close()
}

// removeRetired removes the files that were emptied before its last call. It is called once in
// retireInterval.
func (s *store) removeRetired() {
	for _, first := range s.retired.old {
		s.remove(segment{first: first})
	}
	s.retired = retiredFiles{old: s.retired.recent}
}
