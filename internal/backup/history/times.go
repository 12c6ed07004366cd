// Package history records which revision of a store was current at which time, in bounded space,
// and which user wrote each revision. The raft log has the names of the users, but not the
// revisions.
package history

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"os"
	"path/filepath"
	"sort"
	"sync"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/base/machine"
)

const (
	// MaxGap is the longest pause after a span that lookups accept, until the next span or until
	// now. After a longer one, the member was not running or not up to date, and the revision in
	// between is unknown. Add also ignores a revision that Refresh reported longer ago than this.
	MaxGap = 3 * time.Second

	// maxSpans bounds the memory to 3 MiB. A full index drops a quarter, so it has at least the
	// last 27 hours if every second has a write, and much more if writes pause.
	maxSpans = 1 << 17

	// maxStep is how far the clock may be set without a clockStep. If it was set back by less, a
	// sample gets the time a millisecond after the last one.
	maxStep = time.Second
)

// Errors of RevisionAt, which wraps them and adds the times.
var (
	ErrUnknown = errors.New("this member does not know the revision at that time")
	ErrFuture  = errors.New("this time is in the future")
)

// timeSpan is a period in which the revision did not change, from the first sample with this
// revision to the last one.
type timeSpan struct {
	from, to int64 // milliseconds on the axis, see clock.go
	revision int64
}

// TimeIndex maps times to revisions and back, from samples of the current revision. Its methods may
// be called from any goroutine.
type TimeIndex struct {
	// mu guards all fields.
	mu    sync.Mutex
	spans []timeSpan // by ascending times; revisions never decrease

	// latest is the newest revision that Refresh has reported since the last Add, zero if there is
	// none. Its revision is not lower than that of the last span. Lookups use it, but only
	// TimeFile.Close records it.
	latest timeSpan

	steps     []clockStep // oldest first
	summaries []summary   // of the time before the spans, oldest first

	// drift, which may be nil, tells how far the clock was set while this process ran. The steps
	// include notedDrift of that.
	drift      func(now time.Time) time.Duration
	notedDrift time.Duration

	// lastSpanEnded says that the last span must not be extended, because the member has restarted
	// since, or spans of higher revisions were dropped. The same revision then does not prove that
	// nothing was written meanwhile: an old copy of the data directory takes the cluster back to it.
	lastSpanEnded bool
}

// Add records a sample: revision is current at the time now. If Refresh has reported a higher
// revision within the last MaxGap, Add records that revision instead.
//
// needsRewrite tells a TimeFile that appending a record to its file is not enough, in three cases:
//   - Add has dropped spans of higher revisions, because the store has returned to an earlier one.
//   - The clock was set.
//   - The sample begins a second span of a revision. Only a rewrite separates the two in the file.
func (ti *TimeIndex) Add(now time.Time, revision int64) (needsRewrite bool) {
	ti.mu.Lock()
	defer ti.mu.Unlock()
	hasStep := ti.recordStep(now)

	// The caller may have read its revision before a concurrent Refresh reported a newer one. So
	// take the higher of the two. The sample then supersedes ti.latest.
	at := now.UnixMilli() - ti.offset()
	if isRefreshed := at-ti.latest.to <= MaxGap.Milliseconds(); isRefreshed {
		revision = max(revision, ti.latest.revision)
	}
	ti.latest = timeSpan{}

	hasDropped := ti.dropRevisionsAbove(revision)

	// Times in the index must ascend, even if the clock was set back by less than maxStep.
	if n := len(ti.spans); n > 0 {
		at = max(at, ti.spans[n-1].to+1)
	}

	isSecondSpan := ti.extendOrBegin(at, revision)
	return hasStep || hasDropped || isSecondSpan
}

// dropRevisionsAbove drops the spans of higher revisions, and reports whether there were any. They
// exist if the store has returned to an earlier revision. The caller holds mu.
func (ti *TimeIndex) dropRevisionsAbove(revision int64) (dropped bool) {
	for len(ti.spans) > 0 && ti.spans[len(ti.spans)-1].revision > revision {
		ti.spans = ti.spans[:len(ti.spans)-1]
		dropped = true
	}
	for len(ti.summaries) > 0 && ti.summaries[len(ti.summaries)-1].revision > revision {
		ti.summaries = ti.summaries[:len(ti.summaries)-1]
		dropped = true
	}
	if dropped {
		// The span that is now last must not be extended over the time of the dropped ones.
		ti.lastSpanEnded = true
	}
	return dropped
}

// extendOrBegin stores a sample that is later than all others. It extends the last span if that has
// the same revision. Otherwise it begins a new span. The caller holds mu.
//
// After a restart or a return to an earlier revision (ti.lastSpanEnded), other revisions may have
// been current since the last span. The sample then begins a new span even if its revision is the
// same, and isSecondSpan reports this case.
func (ti *TimeIndex) extendOrBegin(at, revision int64) (isSecondSpan bool) {
	n := len(ti.spans)
	hasSameRevision := n > 0 && ti.spans[n-1].revision == revision
	if hasSameRevision && !ti.lastSpanEnded {
		ti.spans[n-1].to = at
		return false
	}

	if n >= maxSpans { // the index is full, so drop its oldest quarter
		ti.dropOldest(maxSpans / 4)
	}
	ti.spans = append(ti.spans, timeSpan{at, at, revision})
	ti.lastSpanEnded = false
	return hasSameRevision
}

// dropTimesFrom cuts the index off just before a point of the axis. The caller holds mu.
func (ti *TimeIndex) dropTimesFrom(at int64) {
	for len(ti.spans) > 0 && ti.spans[len(ti.spans)-1].from >= at {
		ti.spans = ti.spans[:len(ti.spans)-1]
	}
	if n := len(ti.spans); n > 0 {
		ti.spans[n-1].to = min(ti.spans[n-1].to, at-1)
	}
}

// Refresh tells the index that revision is current at the time now, so that lookups know it before
// the next Add. It stores no sample and only updates ti.latest, so frequent calls do not make the
// index grow. It ignores a revision below the newest known one, and all calls between a step of
// the clock and the next Add.
func (ti *TimeIndex) Refresh(now time.Time, revision int64) {
	ti.mu.Lock()
	defer ti.mu.Unlock()

	at := now.UnixMilli() - ti.offset()
	if ti.hasUnrecordedStep(now) {
		return
	}
	if n := len(ti.spans); n > 0 {
		last := ti.spans[n-1]
		if revision < last.revision {
			return // only Add handles a return to an earlier revision, because it removes spans
		}
		at = max(at, last.to) // the clock may have been set back by less than maxStep
	}

	// Replace or extend ti.latest. A revision below that of ti.latest is out of date, and is
	// ignored.
	switch {
	case revision > ti.latest.revision:
		ti.latest = timeSpan{at, at, revision}
	case revision == ti.latest.revision:
		ti.latest.to = max(ti.latest.to, at)
	}
}

// length returns the number of spans that lookups see: those that are recorded, and latest unless
// it extends the last one.
func (ti *TimeIndex) length() int {
	if ti.latest.revision == 0 || ti.latestExtends() {
		return len(ti.spans)
	}
	return len(ti.spans) + 1
}

// latestExtends reports whether latest continues the last recorded span.
func (ti *TimeIndex) latestExtends() bool {
	return len(ti.spans) > 0 && !ti.lastSpanEnded && ti.spans[len(ti.spans)-1].revision == ti.latest.revision
}

// span returns a span as lookups see it. The one after the recorded spans is latest.
func (ti *TimeIndex) span(i int) timeSpan {
	if i == len(ti.spans) {
		return ti.latest
	}
	s := ti.spans[i]
	if i == len(ti.spans)-1 && ti.latestExtends() {
		s.to = max(s.to, ti.latest.to)
	}
	return s
}

// Last returns the last recorded sample, zero if there is none.
func (ti *TimeIndex) Last() (at time.Time, revision int64) {
	ti.mu.Lock()
	defer ti.mu.Unlock()
	if len(ti.spans) == 0 {
		return time.Time{}, 0
	}
	last := ti.spans[len(ti.spans)-1]
	return ti.wallTime(last.to), last.revision
}

// lastOnAxis is Last with the time that a file stores.
func (ti *TimeIndex) lastOnAxis() (at, revision int64) {
	ti.mu.Lock()
	defer ti.mu.Unlock()
	if len(ti.spans) == 0 {
		return 0, 0
	}
	last := ti.spans[len(ti.spans)-1]
	return last.to, last.revision
}

// RevisionAt returns the revision that was current at the time t, exact to the interval of the
// samples. The error is ErrFuture if t is after now, ErrUnknown if no sample from about that time
// exists, and a DoubtError if the clock was set in a way that changes the answer.
func (ti *TimeIndex) RevisionAt(t, now time.Time) (int64, error) {
	ti.mu.Lock()
	defer ti.mu.Unlock()

	if t.After(now) {
		return 0, fmt.Errorf("%w: %s", ErrFuture, formatTime(t))
	}
	if ti.hasUnrecordedStep(now) {
		return 0, fmt.Errorf("%w: its clock has just been set; try again", ErrUnknown)
	}

	at, nowAt := t.UnixMilli()-ti.offset(), now.UnixMilli()-ti.offset()
	revision, err := ti.findRevision(at, nowAt, t.Location())

	var candidates []int64
	if err == nil {
		candidates = append(candidates, revision)
	}
	isInDoubt := ti.hasEstimateAfter(at)
	for _, reading := range ti.earlierReadings(at) {
		other, err := ti.findRevision(reading, nowAt, t.Location())
		if err == nil {
			candidates = append(candidates, other)
		}
		isInDoubt = isInDoubt || other != revision
	}
	if isInDoubt && len(candidates) > 0 {
		return 0, ti.newDoubtError(candidates, t.Location())
	}
	return revision, err
}

// findRevision returns the revision at a point of the axis, or 0 and ErrUnknown. The caller holds
// mu.
func (ti *TimeIndex) findRevision(at, now int64, zone *time.Location) (int64, error) {
	// next is the first span that begins after at. If no span precedes it, at is before all
	// samples.
	next := sort.Search(ti.length(), func(i int) bool { return ti.span(i).from > at })
	if next == 0 {
		if ti.length() == 0 {
			return 0, fmt.Errorf("%w: it has not been up to date since its start", ErrUnknown)
		}
		return 0, fmt.Errorf("%w: it knows the revisions since %s", ErrUnknown,
			formatTime(ti.wallTime(ti.span(0).from).In(zone)))
	}

	// A time within a span has the revision of that span.
	s := ti.span(next - 1)
	if at <= s.to {
		return s.revision, nil
	}

	// at lies in the gap after s, which lasts until the next span or until now. The revision of s
	// counts there too, unless the gap is so long that samples must be missing.
	gapEnd := now
	if next < ti.length() {
		gapEnd = ti.span(next).from
	}
	if gapEnd-s.to > MaxGap.Milliseconds() {
		return 0, fmt.Errorf("%w: it was not up to date between %s and %s, after revision %d", ErrUnknown,
			formatTime(ti.wallTime(s.to).In(zone)), formatTime(ti.wallTime(gapEnd).In(zone)), s.revision)
	}
	return s.revision, nil
}

// TimeOf returns when a revision was written, exact to the interval of the samples. It returns an
// error if the samples around that time are missing, or if the clock was set since.
func (ti *TimeIndex) TimeOf(revision int64) (time.Time, error) {
	ti.mu.Lock()
	defer ti.mu.Unlock()

	// Find the span in which the revision was seen first. It was written between that span and the
	// one before, so both must exist and be close together.
	i := sort.Search(ti.length(), func(i int) bool { return ti.span(i).revision >= revision })
	if i == 0 || i == ti.length() || ti.span(i).from-ti.span(i-1).to > MaxGap.Milliseconds() {
		return time.Time{}, fmt.Errorf("this member does not know when revision %d was written", revision)
	}
	if ti.isTimeInDoubt(ti.span(i).from) {
		return time.Time{}, fmt.Errorf("the clock of this member was set after revision %d was written", revision)
	}
	return ti.wallTime(ti.span(i).from), nil
}

func formatTime(t time.Time) string { return t.Format("2006-01-02 15:04:05 MST") }

// A file begins with magic. Records of recordBytes follow: the time of a sample on the
// axis, the revision, and the CRC-32C of both, all big-endian. Later records replace
// earlier ones with a higher revision or a later time. Reading ends at the first damaged record,
// which a crash may leave. The file is cut there. A record that repeats the one before ends a span,
// so that the next one begins another span even with the same revision.
//
// Steps of the clock and summaries precede the samples. The record of a step has a negative second
// number, and that of a summary a negative first one. Older versions take them for damage, and so
// give no answer instead of a wrong one.
const (
	magic       = "DOLTIME1"
	recordBytes = 20

	// spareRecords is how many superfluous records a file may have before it is written anew.
	spareRecords = 20_000

	// extendInterval is how often a sample is written to the file while the revision does not
	// change.
	extendInterval = time.Minute
)

// TimeFile is a TimeIndex that is stored in a file. Only one goroutine may call Add and Close.
type TimeFile struct {
	TimeIndex
	fsys files.System
	path string

	// The goroutine that calls Add and Close owns the following fields. mu does not guard them.
	file    files.File
	size    int64    // of the magic and the valid records in the file
	written timeSpan // its to and revision are those of the last record; invalid while stale is set

	// stale says that the last rewrite has failed. No record may be appended before one succeeds.
	stale bool
}

// OpenTimes reads the file, or creates it if there is none.
func OpenTimes(fsys files.System, path string) (*TimeFile, error) {
	f := &TimeFile{fsys: fsys, path: path}
	f.drift = machine.NewClockDrift()
	file, err := fsys.OpenFile(path, os.O_RDWR|os.O_CREATE, files.FileMode)
	if err != nil {
		return nil, fmt.Errorf("open the times of revisions: %w", err)
	}
	f.file = file
	if err := f.load(); err != nil {
		return nil, errors.Join(fmt.Errorf("read the times of revisions: %w", err), file.Close())
	}
	f.lastSpanEnded = true
	return f, nil
}

// load reads the samples of the file and cuts off everything after the last valid record. A file
// without the magic is written anew.
func (f *TimeFile) load() error {
	info, err := f.file.Stat()
	if err != nil {
		return err
	}

	// A valid file is not larger than maxFileBytes, so the limit only bounds the memory for a
	// damaged one.
	content, err := io.ReadAll(io.NewSectionReader(f.file, 0, min(info.Size(), maxFileBytes)))
	if err != nil {
		return err
	}

	if len(content) < len(magic) || string(content[:len(magic)]) != magic {
		return f.rewrite()
	}

	// Add the records to the index, up to the first damaged one. f.size counts the valid bytes.
	f.size = int64(len(magic))
	for rest := content[len(magic):]; len(rest) >= recordBytes; rest = rest[recordBytes:] {
		first, second, ok := decodeRecord(rest)
		if !ok {
			break
		}
		f.size += recordBytes
		switch {
		case first < 0:
			f.summaries = append(f.summaries, summary{observed: -1 - first, revision: second})
		case second < 0:
			f.steps = append(f.steps, decodeStep(first, second))
		default:
			f.replay(timeSpan{first, first, second})
		}
	}

	if f.size == info.Size() {
		return nil
	}

	// Cut off the rest. The truncation must be durable before a new record overwrites the damaged
	// one. Otherwise, after a crash, load could read on into the old records behind it.
	if err := f.file.Truncate(f.size); err != nil {
		return err
	}
	return f.file.Sync()
}

// maxFileBytes is an upper bound of the size of a file.
const maxFileBytes = int64(len(magic)) + (2*maxSpans+maxSteps+maxSummaries+spareRecords+2)*recordBytes

// replay adds a sample of the file to the index. It replaces samples with a higher revision or a
// later time.
func (f *TimeFile) replay(s timeSpan) {
	if s == f.written {
		f.lastSpanEnded = true
		return
	}
	f.dropRevisionsAbove(s.revision)
	f.dropTimesFrom(s.to)
	f.extendOrBegin(s.to, s.revision)
	f.written = s
}

// encodeRecord appends a record to out.
func encodeRecord(out []byte, at, revision int64) []byte {
	begin := len(out)
	out = binary.BigEndian.AppendUint64(out, uint64(at))
	out = binary.BigEndian.AppendUint64(out, uint64(revision))
	return binary.BigEndian.AppendUint32(out, crc32.Checksum(out[begin:], castagnoli()))
}

// decodeRecord decodes the record at the beginning of in. ok is false if it is damaged.
func decodeRecord(in []byte) (first, second int64, ok bool) {
	first, second = int64(binary.BigEndian.Uint64(in)), int64(binary.BigEndian.Uint64(in[8:]))
	isIntact := binary.BigEndian.Uint32(in[16:]) == crc32.Checksum(in[:16], castagnoli())
	return first, second, isIntact && first != 0 && second != 0
}

// castagnoli returns the table for CRC-32C. It is cheap, because crc32 builds the table only once.
func castagnoli() *crc32.Table { return crc32.MakeTable(crc32.Castagnoli) }

// Add adds a sample to the index, and appends it to the file if the revision has changed or the
// last record is a minute old. It does not sync what it appends. After an error the sample is still
// in memory.
//
// Add rewrites and syncs the whole file instead if an appended record cannot express the change
// (see TimeIndex.Add), if the file has grown too large, or if the last rewrite has failed.
func (f *TimeFile) Add(now time.Time, revision int64) error {
	// Remember the previous sample before the new one takes its place as the last.
	previousAt, previousRevision := f.lastOnAxis()
	needsRewrite := f.TimeIndex.Add(now, revision)
	if needsRewrite || f.stale || f.size >= f.sizeLimit() {
		return f.rewrite()
	}

	// Continue with the sample as the index has stored it, perhaps with a later time or a higher
	// revision.
	at, revision := f.lastOnAxis()

	// While the revision stays the same, one record per extendInterval is enough.
	hasRecentRecord := revision == f.written.revision && at-f.written.to < extendInterval.Milliseconds()
	if hasRecentRecord {
		return nil
	}

	// If the revision has changed, the previous sample says how long the old one was current. Write
	// that sample first, if the check above has skipped it in an earlier call.
	hadSample := previousRevision != 0
	isUnwritten := hadSample && previousAt > f.written.to
	if revision != previousRevision && isUnwritten {
		if err := f.append(previousAt, previousRevision); err != nil {
			return err
		}
	}
	return f.append(at, revision)
}

// Clear forgets all samples, because their revisions are those of another history.
func (f *TimeFile) Clear() error {
	f.mu.Lock()
	f.spans, f.steps, f.summaries, f.latest = nil, nil, nil, timeSpan{}
	f.mu.Unlock()
	f.written = timeSpan{}
	return f.rewrite()
}

// sizeLimit returns the size at which the file is written anew: that of the records that the index
// needs, and of spareRecords more.
func (f *TimeFile) sizeLimit() int64 {
	f.mu.Lock()
	defer f.mu.Unlock()
	return int64(len(magic)) + int64(2*len(f.spans)+spareRecords)*recordBytes
}

// append writes a record to the end of the file.
func (f *TimeFile) append(at, revision int64) error {
	if _, err := f.file.WriteAt(encodeRecord(nil, at, revision), f.size); err != nil {
		return fmt.Errorf("write the times of revisions: %w", err)
	}
	f.size += recordBytes
	f.written = timeSpan{at, at, revision}
	return nil
}

// rewrite replaces the file by a new one that has only the first and the last sample of each of
// f.spans. Such a span is a period during which the revision stayed the same.
func (f *TimeFile) rewrite() error {
	// If the file cannot be replaced, f.stale stays set. The next Add then rewrites the file again
	// and does not read f.written. So f.written can be set below before the file is written.
	f.stale = true

	f.mu.Lock()
	content := []byte(magic)
	for _, s := range f.steps {
		content = s.encode(content)
	}
	for _, s := range f.summaries {
		content = encodeRecord(content, -1-s.observed, s.revision)
	}
	for i, s := range f.spans {
		content = encodeRecord(content, s.from, s.revision)
		if s.to > s.from {
			content = encodeRecord(content, s.to, s.revision)
		}

		// load would join two spans of the same revision. Repeating the last record of the first
		// span tells load that this span has ended.
		if i+1 < len(f.spans) && f.spans[i+1].revision == s.revision {
			content = encodeRecord(content, s.to, s.revision)
		}
	}
	if len(f.spans) > 0 {
		f.written = f.spans[len(f.spans)-1]
	}
	f.mu.Unlock()

	// Write without mu, so that lookups do not wait for the disk. Sync before the rename, so that a
	// crash does not leave an incomplete file under the name.
	next, err := files.NewPendingFile(f.fsys, f.path+".tmp")
	if err != nil {
		return fmt.Errorf("write the times of revisions: %w", err)
	}
	_, err = next.Write(content)
	if err == nil {
		err = next.SyncData()
	}
	if err == nil {
		err = next.Replace(f.path)
	}
	if err == nil {
		err = f.fsys.SyncDir(filepath.Dir(f.path))
	}
	if err != nil {
		return errors.Join(fmt.Errorf("write the times of revisions: %w", err), next.Discard())
	}

	old := f.file
	f.file, f.size, f.stale = next, int64(len(content)), false
	return old.Close()
}

// Close writes the last sample if it is not in the file yet, and a later revision from Refresh.
// Then it closes the file.
func (f *TimeFile) Close() error {
	var err error
	at, revision := f.lastOnAxis()
	if f.stale {
		err = f.rewrite()
	} else if revision != 0 && at > f.written.to {
		err = f.append(at, revision)
	}

	f.mu.Lock()
	latest := f.latest
	f.mu.Unlock()
	if err == nil && latest.revision > revision {
		err = f.append(max(latest.from, at+1), latest.revision)
	}
	return errors.Join(err, f.file.Close())
}
