package replay

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"sort"
	"strconv"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
)

// scratchEngine is the storage engine of a replay. It appends the values of revisions to a log on
// disk, and keeps everything else in memory. This is faster than an engine that sorts its data and
// survives a crash. A replay does not need that: revisions come in order and are never overwritten,
// and a replay that crashes begins anew. Removed revisions keep their place in the log until
// reclaimSpace is called.
//
// Only one goroutine may use the engine, and its snapshots must be closed before the next commit.
type scratchEngine struct {
	values    *valueLog
	revisions []storedRevision // in order

	// removedBytes is the size of the values in the log whose revisions were removed.
	removedBytes int64

	tables map[string][]byte // all records except for revisions
	open   int               // the number of open snapshots
}

// storedRevision says where the value of a revision is in the log.
type storedRevision struct {
	main, offset int64
	size         uint32
	sub          uint32 // the sub revision, shifted by subShift, and the bits tombstoneBit and removedBit
}

const (
	tombstoneBit = 1 << iota
	removedBit

	subShift = 2

	// removedShare limits the values of removed revisions to a quarter of the log, before
	// reclaimSpace copies the others.
	removedShare = 4
)

func (s storedRevision) revision() mvcc.Revision {
	return mvcc.Revision{Main: s.main, Sub: int64(s.sub >> subShift)}
}

func (s storedRevision) key() []byte { return s.revision().EngineKey(s.sub&tombstoneBit != 0) }

// newScratchEngine returns an empty engine. It creates the directory dir for the files of the
// engine, of about fileBytes each.
func newScratchEngine(fsys files.System, dir string, fileBytes int64) (*scratchEngine, error) {
	values, err := newValueLog(fsys, dir, fileBytes)
	if err != nil {
		return nil, err
	}
	return &scratchEngine{values: values, tables: map[string][]byte{}}, nil
}

// Commit implements engine.Engine. After an error the engine must not be used.
func (e *scratchEngine) Commit(b *engine.Batch) error {
	// Snapshots read the engine itself, so a commit would change them.
	if e.open > 0 {
		return errors.New("commit to the engine of a replay while a snapshot is open")
	}

	for _, op := range b.Ops() {
		isRevision := bytes.Compare(op.Key, engine.RevisionsEnd) < 0
		var err error
		switch {
		case !isRevision && op.Kind == engine.OpPut:
			e.tables[string(op.Key)] = op.Value
		case !isRevision:
			delete(e.tables, string(op.Key))
		case op.Kind == engine.OpPut:
			err = e.appendRevision(op.Key, op.Value)
		default:
			err = e.removeRevision(op.Key)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// appendRevision adds a revision. key is the engine's key of the revision, which must be higher
// than all others. If writing to the log fails, the revision is still listed in e.revisions. That
// does no harm, because the engine must not be used after an error.
func (e *scratchEngine) appendRevision(key, value []byte) error {
	rev, tombstone, err := mvcc.ParseEngineKey(key)
	if err != nil {
		return err
	}

	n := len(e.revisions)
	isNewest := n == 0 || compareRevisions(e.revisions[n-1].revision(), rev) < 0
	subFits := rev.Sub < 1<<(32-subShift) // storedRevision.sub also holds the flags
	if !isNewest || !subFits {
		return fmt.Errorf("revision %d.%d is out of order", rev.Main, rev.Sub)
	}

	s := storedRevision{main: rev.Main, sub: uint32(rev.Sub) << subShift, size: uint32(len(value))}
	if tombstone {
		s.sub |= tombstoneBit
	}

	if len(e.revisions) == cap(e.revisions) {
		// Double the slice. append would grow it by a quarter, and copy it more often.
		e.revisions = slices.Grow(e.revisions, max(len(e.revisions), 4096))
	}
	s.offset, err = e.values.append(value)
	e.revisions = append(e.revisions, s)
	return err
}

// removeRevision marks a revision as removed, if it exists. Its value stays in the log.
func (e *scratchEngine) removeRevision(key []byte) error {
	i, found, err := e.findRevision(key)
	if found {
		e.revisions[i].sub |= removedBit
		e.removedBytes += int64(e.revisions[i].size)
	}
	return err
}

// reclaimSpace frees the memory of removed revisions. If their values take more than a quarter of
// the log, it also frees their disk space: it copies all other values to new files, and removes
// each old file as soon as its values are copied.
//
// An error, also that of ctx, can leave the values partly copied. The engine must then not be used.
func (e *scratchEngine) reclaimSpace(ctx context.Context) error {
	e.revisions = slices.DeleteFunc(e.revisions, func(s storedRevision) bool { return s.sub&removedBit != 0 })

	if isWorthCopying := removedShare*e.removedBytes > e.values.size(); !isWorthCopying {
		return nil
	}

	// Write out all values, as the valueReader below requires. Then begin a new file for the
	// copies, so that all old files can be removed.
	if err := e.values.flush(); err != nil {
		return err
	}
	if err := e.values.addFile(); err != nil {
		return err
	}

	oldFilesEnd := e.values.written
	old := valueReader{log: e.values, ahead: writeBytes}
	for i := range e.revisions {
		s := &e.revisions[i]
		value, err := old.read(s.offset, int64(s.size))
		if err != nil {
			return err
		}
		// Values are copied in the order of their offsets. So the files that end before this value
		// have nothing left to copy.
		if err := e.values.removeBefore(s.offset); err != nil {
			return err
		}
		if s.offset, err = e.values.append(value); err != nil {
			return err
		}
		if i%checkInterval == 0 && ctx.Err() != nil {
			return ctx.Err()
		}
	}

	e.removedBytes = 0
	return e.values.removeBefore(oldFilesEnd)
}

// checkInterval is how many values are copied between two checks of a context.
const checkInterval = 4096

func compareRevisions(a, b mvcc.Revision) int {
	return cmp.Or(cmp.Compare(a.Main, b.Main), cmp.Compare(a.Sub, b.Sub))
}

// findRevision returns the position of a revision in e.revisions. found is false if there is none
// with this key, or if it was removed.
func (e *scratchEngine) findRevision(key []byte) (i int, found bool, err error) {
	rev, tombstone, err := mvcc.ParseEngineKey(key)
	if err != nil {
		return 0, false, err
	}
	i = e.seekRevision(rev)
	found = i < len(e.revisions) && e.revisions[i].revision() == rev
	return i, found && e.revisions[i].sub&removedBit == 0 && (e.revisions[i].sub&tombstoneBit != 0) == tombstone, nil
}

// seekRevision returns the position of the first element of e.revisions that is not below rev. It
// guesses the position, moves a window from the guess until the position is inside, and makes a
// binary search in this window.
func (e *scratchEngine) seekRevision(rev mvcc.Revision) int {
	n := len(e.revisions)
	if n == 0 {
		return 0
	}

	isBelow := func(i int) bool { return compareRevisions(e.revisions[i].revision(), rev) < 0 }

	// Most transactions change one key, so each main revision usually has one element. If rev.Main
	// is k below the last main revision, rev is then k elements before the last element. min and
	// max keep the guess within the slice.
	distance := min(max(e.revisions[n-1].main-rev.Main, 0), int64(n-1))
	guess := n - 1 - int(distance)

	// Move the window away from the guess in doubling steps, until from <= position <= to. It moves
	// up if the guessed element is below rev, and otherwise down.
	from, to := guess, guess
	if isBelow(guess) {
		for step := 1; to < n && isBelow(to); step *= 2 {
			from = to + 1 // the position is after the old window
			to += step
		}
	} else {
		for step := 1; from > 0 && !isBelow(from-1); step *= 2 {
			to = from - 1 // the position is before the old window
			from -= step
		}
	}

	// The last step may have gone beyond an end of the slice.
	from, to = max(from, 0), min(to, n)
	return from + sort.Search(to-from, func(i int) bool { return !isBelow(from + i) })
}

// Get implements engine.Engine. A malformed revision key counts as not found, and the error then
// wraps the parse error too. If reading the log fails, the returned value must be ignored.
func (e *scratchEngine) Get(key []byte) ([]byte, error) {
	if isRevision := bytes.Compare(key, engine.RevisionsEnd) < 0; !isRevision {
		if value, found := e.tables[string(key)]; found {
			return value, nil
		}
		return nil, engine.ErrNotFound
	}

	i, found, err := e.findRevision(key)
	if err != nil || !found {
		return nil, errors.Join(err, engine.ErrNotFound)
	}
	s := e.revisions[i]
	value := make([]byte, s.size)
	return value, e.values.readAt(value, s.offset)
}

// GetDurable implements engine.Engine.
func (e *scratchEngine) GetDurable(key []byte) ([]byte, error) { return e.Get(key) }

// Flush implements engine.Engine. It writes all values to the files, but syncs no file: nothing of
// a replay needs to survive a crash.
func (e *scratchEngine) Flush() error { return e.values.flush() }

// size returns the amount of data in the engine, including removed revisions whose space was not
// reclaimed yet.
func (e *scratchEngine) size() growth {
	return growth{revisions: len(e.revisions), bytes: e.values.size()}
}

// Stats implements engine.Engine.
func (e *scratchEngine) Stats() engine.Stats {
	return engine.Stats{DiskBytes: e.values.size(), LiveBytes: e.values.size() - e.removedBytes}
}

// Close implements engine.Engine.
func (e *scratchEngine) Close() error { return e.values.close() }

// Snapshot implements engine.Engine.
func (e *scratchEngine) Snapshot() (engine.Snapshot, error) {
	if err := e.Flush(); err != nil {
		return nil, err
	}
	e.open++
	return &scratchSnapshot{scratchEngine: e, names: slices.Sorted(maps.Keys(e.tables))}, nil
}

// scratchSnapshot is a snapshot of a scratchEngine. It reads the engine itself, which refuses
// commits meanwhile.
type scratchSnapshot struct {
	*scratchEngine
	names []string // the sorted keys of tables
}

// Close implements engine.Snapshot.
func (s *scratchSnapshot) Close() error {
	s.open--
	return nil
}

// Scan implements engine.Snapshot. The keys of revisions sort before all other keys. So a forward
// scan visits the revisions and then the records in s.tables, and a reverse scan does the opposite.
func (s *scratchSnapshot) Scan(lo, hi []byte, reverse bool, fn func(key, value []byte) bool) error {
	// Narrow the revisions and the keys of the other records (names) to the range from lo up to hi.
	// Both lists are sorted. A nil hi means no upper bound.
	revisions := s.revisions[countRevisionsBelow(s.revisions, lo):]
	names := s.names[sort.SearchStrings(s.names, string(lo)):]
	if hi != nil {
		revisions = revisions[:countRevisionsBelow(revisions, hi)]
		names = names[:sort.SearchStrings(names, string(hi))]
	}

	if !reverse {
		const readAhead = writeBytes
		if more, err := s.scanRevisions(revisions, readAhead, fn); err != nil || !more {
			return err
		}
		for _, name := range names {
			if !fn([]byte(name), s.tables[name]) {
				return nil
			}
		}
		return nil
	}

	for _, name := range slices.Backward(names) {
		if !fn([]byte(name), s.tables[name]) {
			return nil
		}
	}

	// In reverse, each value is read separately, because a valueReader only reads forward.
	const noReadAhead = 0
	for i := range slices.Backward(revisions) {
		if more, err := s.scanRevisions(revisions[i:i+1], noReadAhead, fn); err != nil || !more {
			return err
		}
	}
	return nil
}

// countRevisionsBelow returns how many of the sorted revisions have an engine key below limit.
func countRevisionsBelow(revisions []storedRevision, limit []byte) int {
	return sort.Search(len(revisions), func(i int) bool { return bytes.Compare(revisions[i].key(), limit) >= 0 })
}

// scanRevisions calls fn with the key and value of each given revision, and skips removed ones.
// Each read from the value log takes up to readAheadBytes, or a whole value if that is larger. more
// is false if fn has ended the scan, or after an error.
func (s *scratchSnapshot) scanRevisions(
	revisions []storedRevision, readAheadBytes int64, fn func(key, value []byte) bool,
) (more bool, err error) {
	values := valueReader{log: s.values, ahead: readAheadBytes}
	for _, r := range revisions {
		if r.sub&removedBit != 0 {
			continue
		}
		value, err := values.read(r.offset, int64(r.size))
		if err != nil {
			return false, err
		}
		if !fn(r.key(), value) {
			return false, nil
		}
	}
	return true, nil
}

const (
	// writeBytes is how much is written or read at a time.
	writeBytes = 1 << 20

	// logFileBytes is the size at which the next file of a log begins. It is also the additional
	// disk space that reclaimSpace needs.
	logFileBytes = 128 << 20
)

// valueLog is a log of values in several files. A value has an offset in the log, and is never
// split between two files. Values are written in the background, one write at a time, while the
// caller appends further ones.
//
// Only one goroutine may use a valueLog. After an error it must not be used.
type valueLog struct {
	fsys      files.System
	dir       string
	fileBytes int64

	created int       // how many files were created so far
	files   []logFile // in the order of their offsets; the last one is written to

	written int64      // the size of the log without tail
	tail    []byte     // the values at the end of the log for which no write has begun
	writing chan error // gets the result of the write in progress; nil if there is none
	spare   []byte     // the buffer of the last write, which becomes the next tail
}

// logFile is a file of a valueLog.
type logFile struct {
	files.File
	begin int64 // the offset in the log at which the file begins
}

// newValueLog returns an empty log. It creates the directory dir for the files of the log, of about
// fileBytes each.
func newValueLog(fsys files.System, dir string, fileBytes int64) (*valueLog, error) {
	if err := fsys.Mkdir(dir, files.DirMode); err != nil {
		return nil, err
	}
	l := &valueLog{fsys: fsys, dir: dir, fileBytes: fileBytes}
	return l, l.addFile()
}

// addFile creates the next file, which begins at the offset written. All later writes go to it.
func (l *valueLog) addFile() error {
	f, err := l.fsys.OpenFile(filepath.Join(l.dir, strconv.Itoa(l.created)), os.O_RDWR|os.O_CREATE|os.O_EXCL,
		files.FileMode)
	if err != nil {
		return err
	}
	l.created++
	l.files = append(l.files, logFile{f, l.written})
	return nil
}

// append copies a value to the end of the log and returns its offset.
func (l *valueLog) append(value []byte) (offset int64, err error) {
	offset = l.written + int64(len(l.tail))
	l.tail = append(l.tail, value...)
	if len(l.tail) >= writeBytes {
		err = l.startWrite()
	}
	return offset, err
}

// startWrite waits for the write in progress, and then begins to write the tail, the values that
// are only in memory so far. If the last file is full, the tail goes to a new one.
func (l *valueLog) startWrite() error {
	if err := l.awaitWrite(); err != nil || len(l.tail) == 0 {
		return err
	}

	if lastFileBytes := l.written - l.files[len(l.files)-1].begin; lastFileBytes >= l.fileBytes {
		if err := l.addFile(); err != nil {
			return err
		}
	}

	last, data := l.files[len(l.files)-1], l.tail
	at := l.written - last.begin
	l.written += int64(len(data))

	// Swap the two buffers. spare is free, because the write that used it has ended above.
	l.tail, l.spare = l.spare[:0], data

	// The goroutine owns data until awaitWrite has received the result.
	result := make(chan error, 1)
	l.writing = result
	go func() {
		_, err := last.WriteAt(data, at)
		result <- err
	}()
	return nil
}

// awaitWrite waits for the write in progress, if there is one.
func (l *valueLog) awaitWrite() (err error) {
	if l.writing != nil {
		err, l.writing = <-l.writing, nil
	}
	return err
}

// flush returns when all values are in the files.
func (l *valueLog) flush() error { return errors.Join(l.startWrite(), l.awaitWrite()) }

// fileAt returns the file that contains an offset of the log, and the offset at which that file
// ends.
func (l *valueLog) fileAt(offset int64) (f logFile, end int64) {
	next := sort.Search(len(l.files), func(i int) bool { return l.files[i].begin > offset })
	if next == len(l.files) {
		return l.files[next-1], l.written
	}
	return l.files[next-1], l.files[next].begin
}

// readAt fills b from an offset of the log on. The bytes must be in one file, or in the tail.
func (l *valueLog) readAt(b []byte, offset int64) error {
	if offset >= l.written {
		copy(b, l.tail[offset-l.written:])
		return nil
	}
	if err := l.awaitWrite(); err != nil {
		return err
	}
	f, _ := l.fileAt(offset)
	_, err := f.ReadAt(b, offset-f.begin)
	return err
}

// removeBefore removes the files that end at an offset or before it. The last file always stays.
func (l *valueLog) removeBefore(offset int64) error {
	for len(l.files) > 1 && l.files[1].begin <= offset {
		first := l.files[0]
		l.files = l.files[1:]
		if err := errors.Join(first.Close(), l.fsys.Remove(first.Name())); err != nil {
			return err
		}
	}
	return nil
}

// size returns the size of the log in bytes, without removed files.
func (l *valueLog) size() int64 { return l.written + int64(len(l.tail)) - l.files[0].begin }

// close closes the files, but does not remove them.
func (l *valueLog) close() error {
	err := l.awaitWrite()
	for _, f := range l.files {
		err = errors.Join(err, f.Close())
	}
	return err
}

// valueReader reads values of a log in ascending order of their offsets. The log must have been
// flushed after the last of them.
type valueReader struct {
	log *valueLog

	// ahead is how many bytes are read at a time. Larger values are read as a whole.
	ahead  int64
	window []byte // what was read last
	begin  int64  // the offset of window in the log
}

// read returns the value of size bytes at an offset in the log. The result points into the buffer
// r.window, and is valid until the next call. The offset must not be lower than that of the
// previous call, because the window moves only forward.
func (r *valueReader) read(offset, size int64) ([]byte, error) {
	// Move the window if the value ends after it. The log has several files, and readAt reads from
	// only one, so the window must not extend beyond the value's file.
	if offset+size > r.begin+int64(len(r.window)) {
		_, end := r.log.fileAt(offset)
		n := min(max(r.ahead, size), end-offset)
		if int64(cap(r.window)) < n {
			r.window = make([]byte, n)
		}
		r.begin, r.window = offset, r.window[:n]
		if err := r.log.readAt(r.window, offset); err != nil {
			return nil, err
		}
	}
	at := offset - r.begin
	return r.window[at : at+size : at+size], nil
}
