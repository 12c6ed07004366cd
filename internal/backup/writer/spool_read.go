package writer

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math"
	"path/filepath"
	"slices"
	"sort"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/base/files"
)

// mark says where the record of an entry begins in its file. Marks make it possible to read a few
// entries without the rest of the file.
type mark struct {
	index  uint64
	offset int64
}

// markBytes is the distance between two marks, so that a file has up to 128 of them.
const markBytes = 64 << 10

// addMark adds a mark for the entry that is written next, if the last mark is far enough away.
func (s *segment) addMark(index uint64) {
	if n := len(s.marks); n == 0 && s.bytes == 0 || n > 0 && s.bytes-s.marks[n-1].offset >= markBytes {
		s.marks = append(s.marks, mark{index, s.bytes})
	}
}

// selectPart returns the bounds of the part of the segment's file that must be read to get the
// entries from the index from on. The part may begin before that entry. From that entry on, it has
// at least maxBytes of records, unless the file ends first.
func (s *segment) selectPart(from uint64, maxBytes int) (begin, end mark) {
	// Start with the whole file, and narrow it down if the file has marks. next is the first mark
	// after the wanted entry.
	begin, end = mark{index: s.first, offset: 0}, mark{index: s.end, offset: s.bytes}
	next := sort.Search(len(s.marks), func(i int) bool { return s.marks[i].index > from })
	if next > 0 {
		begin = s.marks[next-1]
	}

	// The exact offset of the wanted entry is unknown, but it is below that of s.marks[next].
	// Counting maxBytes from that mark therefore never yields too few bytes.
	if next < len(s.marks) {
		limit := s.marks[next].offset + int64(maxBytes)
		if i := sort.Search(len(s.marks), func(i int) bool { return s.marks[i].offset >= limit }); i < len(s.marks) {
			end = s.marks[i]
		}
	}
	return begin, end
}

// Run is a sequence of entries without a gap.
type Run struct {
	Entries []archive.Entry
	Records []byte // the records of the entries, see archive.AppendRecord
}

// Before returns the part of a run that ends before an index.
func (r Run) Before(index uint64) Run {
	for n := len(r.Entries); n > 0 && r.Entries[n-1].Index >= index; n-- {
		r = r.withoutLast()
	}
	return r
}

// UpToUnique returns the part of a run that ends with its last unique entry, or all of it if it has
// none. Segments should end with a unique entry, because members recognise their timeline by the
// last entry of a segment.
func (r Run) UpToUnique() Run {
	for part := r; len(part.Entries) > 0; part = part.withoutLast() {
		if part.Entries[len(part.Entries)-1].IsUnique() {
			return part
		}
	}
	return r
}

// withoutLast returns the run without its last entry.
func (r Run) withoutLast() Run {
	n := len(r.Entries) - 1
	return Run{r.Entries[:n], r.Records[:len(r.Records)-r.Entries[n].RecordSize()]}
}

// Buffer is memory for the result of a read. Several reads can use it, one after the other. The
// zero value is ready.
type Buffer struct {
	content []byte          // what was read from files and memory, perhaps with records before the wanted entries
	begin   int             // the offset in content at which the records of entries begin
	bytes   int             // the size of these records
	entries []archive.Entry // the wanted entries, decoded
}

// grow extends content by size bytes, and returns these. Entries that were decoded before stay
// valid.
func (b *Buffer) grow(size int) []byte {
	n := len(b.content)
	b.content = slices.Grow(b.content, size)[:n+size]
	return b.content[n:]
}

func (b *Buffer) reset() { b.content, b.begin, b.entries, b.bytes = b.content[:0], 0, b.entries[:0], 0 }

// next returns the index of the next entry to read. from is the index of the first wanted entry.
func (b *Buffer) next(from uint64) uint64 { return from + uint64(len(b.entries)) }

// decode decodes records, and appends the entries to b.entries. It skips those whose index is below
// firstWanted. records must be a suffix of b.content. decodeRecord returns the first entry of its
// argument and the size of its record, or size 0 if the record is damaged.
//
// records should have the entries with the indexes [first, end). decode stops at the first one that
// is missing or damaged, and returns its index. It returns 0 if all are intact.
func (b *Buffer) decode(
	records []byte, first, end, firstWanted uint64, decodeRecord func([]byte) (archive.Entry, int),
) (missing uint64) {
	for index := first; index < end; index++ {
		e, size := decodeRecord(records)
		if size == 0 || e.Index != index {
			return index
		}
		if index >= firstWanted {
			if len(b.entries) == 0 {
				b.begin = len(b.content) - len(records) // the offset of this record in b.content
			}
			b.entries, b.bytes = append(b.entries, e), b.bytes+size
		}
		records = records[size:]
	}

	// Bytes remain if a crash has left an incomplete record in the file. Cut them off b.content, so
	// that the records that are added next follow the last entry directly.
	b.content = b.content[:len(b.content)-len(records)]
	return 0
}

// run returns the entries of the buffer, as many as have records of up to maxBytes together, but at
// least one.
func (b *Buffer) run(maxBytes int) Run {
	r := Run{b.entries, b.content[b.begin:][:b.bytes]}
	for len(r.Entries) > 1 && len(r.Records) > maxBytes {
		r = r.withoutLast()
	}
	return r
}

// read returns consecutive entries from the index from on, for Spool.ReadInto. Their records have
// at most maxBytes, unless the first one alone is larger. The result uses the memory of b.
//
// Older entries come from files, and the newest ones from memory. If a file is damaged, read drops
// that file and all earlier ones, and returns errDamaged.
func (s *store) read(b *Buffer, from uint64, maxBytes int) (Run, error) {
	b.reset()
	for i, g := range s.segments {
		next := b.next(from)
		if next < g.first || next >= g.end {
			continue // this file does not have the next entry
		}
		err := s.readSegment(b, &g, next, maxBytes-b.bytes)
		if errors.Is(err, errDamaged) {
			s.dropDamaged(i, err)
		}
		if err != nil {
			return Run{}, err
		}
		// Stop if there are enough entries. Otherwise readSegment has read this file to its end.
		// The second condition only makes sure of that, because the result must have no gap.
		if b.bytes >= maxBytes || b.next(from) < g.end {
			return b.run(maxBytes), nil
		}
	}

	// Continue with the chunks in memory. Allocate once for all of them: the bytes that are still
	// wanted, but no more than the chunks have. The extra chunkBytes leave room for the last
	// record, which may exceed maxBytes.
	b.content = slices.Grow(b.content, min(s.recent.bytes, maxBytes-b.bytes+s.recent.chunkBytes))
	for i := range s.recent.chunks {
		c := &s.recent.chunks[i]
		next := b.next(from)
		if hasNext := c.first <= next && next < c.end; hasNext && b.bytes < maxBytes {
			part, end := c.selectPart(next, maxBytes-b.bytes)
			records := b.grow(len(part))
			copy(records, part)
			// Records in memory cannot be damaged. So SplitRecord skips their checksums, and decode
			// cannot report a missing entry.
			b.decode(records, next, end, next, archive.SplitRecord)
		}
	}
	return b.run(maxBytes), nil
}

// readSegment adds entries of the file seg to the buffer, beginning at the index from. It reads at
// least maxBytes of records, or else the rest of the file. It may read more, because a read ends
// only at a mark or at the end of the file. The error is errDamaged if an entry is missing or
// damaged.
func (s *store) readSegment(b *Buffer, seg *segment, from uint64, maxBytes int) error {
	begin, end := seg.selectPart(from, maxBytes)
	records := b.grow(int(end.offset - begin.offset))

	// A missing or short file counts as damage. The bytes that could not be read are zeroed, here
	// or by readPart, so that decode fails at the first missing entry.
	switch err := s.readPart(seg, records, begin.offset); {
	case errors.Is(err, fs.ErrNotExist):
		clear(records)
	case err != nil && !errors.Is(err, io.EOF):
		return fmt.Errorf("read the spool of the backup: %w", err)
	}

	if missing := b.decode(records, begin.index, end.index, from, archive.DecodeRecord); missing > 0 {
		return fmt.Errorf("%w: %s lacks entry %d", errDamaged, s.path(seg.first), missing)
	}
	return nil
}

// readPart fills records with the bytes of a file from an offset on. If the file is too short, the
// error is io.EOF, and the rest of records is zeroed, because it may hold those of an earlier read.
func (s *store) readPart(g *segment, records []byte, offset int64) error {
	f, err := files.Open(s.Files, s.path(g.first))
	if err != nil {
		return err
	}
	n, err := f.ReadAt(records, offset)
	clear(records[n:])
	return errors.Join(err, f.Close())
}

// recent has the newest entries, which are in memory and not in files yet. Under high load, most of
// them are archived before they have to be written to files.
type recent struct {
	chunkBytes int // the size at which the next chunk begins
	chunks     []chunk
	bytes      int // the size of all chunks

	spare [][]byte // the memory of dropped chunks, for new ones
	peak  int      // the largest number of chunks since the last call of age
}

// chunk has the records of entries without a gap.
type chunk struct {
	first, end uint64 // the index of the first entry, and the index after the last one
	records    []byte
	aged       bool // the chunk existed at the last call of age; it gets no more entries
}

// selectPart returns the chunk's records, beginning with the entry at the index from. It stops
// after the record with which their size reaches maxBytes, so the result may exceed maxBytes and
// has at least one record. end is the index after the last returned entry. The chunk must have the
// entry at from. records shares the chunk's memory.
func (c *chunk) selectPart(from uint64, maxBytes int) (records []byte, end uint64) {
	if from == c.first && len(c.records) <= maxBytes {
		return c.records, c.end
	}

	// Skip the records before the first wanted one.
	rest := c.records
	for index := c.first; index < from; index++ {
		_, size := archive.SplitRecord(rest)
		rest = rest[size:]
	}

	// Take records until they are large enough.
	taken := 0 // in bytes
	for index := from; index < c.end; index++ {
		_, size := archive.SplitRecord(rest[taken:])
		taken += size
		if taken >= maxBytes {
			return rest[:taken], index + 1
		}
	}
	return rest[:taken], c.end
}

// maxSpare limits how many dropped chunks leave their memory for new ones.
const maxSpare = 16

// append encodes an entry into the last chunk, and returns the size of its record. It first begins
// a new chunk if there is none, or if the last one is full or aged.
func (r *recent) append(e *archive.Entry) (size int) {
	n := len(r.chunks)
	isLastOpen := n > 0 && !r.chunks[n-1].aged // an aged chunk takes no more entries
	isLastFull := isLastOpen && len(r.chunks[n-1].records) >= r.chunkBytes
	if !isLastOpen || isLastFull {
		// Begin a new chunk. Reuse the memory of a dropped chunk if there is any.
		next := chunk{first: e.Index}
		if last := len(r.spare) - 1; last >= 0 {
			next.records, r.spare = r.spare[last][:0], r.spare[:last]
		} else if isLastFull {
			// The previous chunk has become full, so allocate the full size for this one at once.
			// The extra eighth is for the record that crosses chunkBytes.
			next.records = make([]byte, 0, r.chunkBytes+r.chunkBytes/8)
		}
		r.chunks = append(r.chunks, next)
		r.peak = max(r.peak, len(r.chunks))
	}

	c := &r.chunks[len(r.chunks)-1]
	before := len(c.records)
	c.records, c.end = archive.AppendRecord(c.records, e), e.Index+1
	size = len(c.records) - before
	r.bytes += size
	return size
}

// age marks all chunks as aged. It is called once a second, after the chunks that were aged before
// have been written to files. So an entry is written only if it was not archived within one to two
// seconds. age also frees spare memory that was not needed since the last call.
func (r *recent) age() {
	for i := range r.chunks {
		r.chunks[i].aged = true
	}

	if unused := len(r.chunks) + len(r.spare) - r.peak; unused > 0 {
		r.spare = slices.Clone(r.spare[:max(0, len(r.spare)-unused)])
	}
	r.peak = len(r.chunks)
}

// countAged returns how many chunks are aged. These are always the first ones.
func (r *recent) countAged() int {
	return sort.Search(len(r.chunks), func(i int) bool { return !r.chunks[i].aged })
}

// countBefore returns how many chunks end before the entry at an index, and their size. It does not
// count the last chunk, so that one always stays.
func (r *recent) countBefore(index uint64) (count, bytes int) {
	for count+1 < len(r.chunks) && r.chunks[count].end <= index {
		bytes += len(r.chunks[count].records)
		count++
	}
	return count, bytes
}

// drop drops the first chunks, and keeps some of their memory for new ones.
func (r *recent) drop(count int) {
	for _, c := range r.chunks[:count] {
		r.bytes -= len(c.records)
		if len(r.spare) < maxSpare && cap(c.records) <= 2*r.chunkBytes {
			r.spare = append(r.spare, c.records)
		}
	}
	r.chunks = slices.Delete(r.chunks, 0, count)
}

// SpoolSettings are the settings of a member that change the effect of entries. state.Config has
// the same settings.
type SpoolSettings struct {
	MinTTL      int64 `json:"min-ttl"`
	MaxLearners int   `json:"max-learners"`
}

// period is a sequence of entries that the member has applied with the same settings. It ends where
// the next one begins.
type period struct {
	First uint64 `json:"first"`
	SpoolSettings
}

const (
	// settingsFile has the periods, as JSON. They must survive a restart, because the spool can
	// have entries that were applied with other settings.
	settingsFile = "settings.json"

	// maxPeriods limits the number of periods. Each restart with other settings adds one.
	maxPeriods = 16
)

// openSettings loads s.periods, which says with which settings the entries in the spool were
// applied. applied is the member's applied index at its start. All later entries get the current
// settings, so a new period begins there if these differ from the previous ones. openSettings
// writes changed periods back to settingsFile.
//
// If the file cannot be read, openSettings replaces it with a single period that has the current
// settings, and returns the error. s.periods is valid after any error, but the caller must discard
// the stored entries, because the record of their settings may be lost.
func (s *store) openSettings(applied uint64) error {
	path := filepath.Join(s.Dir, settingsFile)
	known, err := files.ReadJSON[[]period](s.Files, path) // if err is set, continue without periods

	// A period that begins after applied is obsolete: the member applies its entries in this run,
	// with the current settings.
	s.periods = slices.DeleteFunc(slices.Clone(known), func(p period) bool { return p.First > applied })

	switch n := len(s.periods); {
	case n == 0: // no earlier settings are known, so the current ones count for all entries
		s.periods = []period{{SpoolSettings: s.Settings}}
	case s.periods[n-1].SpoolSettings != s.Settings:
		s.periods = append(s.periods, period{First: applied + 1, SpoolSettings: s.Settings})
	}
	s.periods = s.periods[max(0, len(s.periods)-maxPeriods):] // keep only the newest ones

	if !slices.Equal(known, s.periods) {
		err = errors.Join(err, files.WriteJSON(s.Files, path, s.periods))
	}
	if err != nil {
		return fmt.Errorf("the settings of entries that wait for the backup: %w", err)
	}
	return nil
}

// SettingsOf returns the settings with which the member has applied an entry, and the index of the
// first later entry that it has applied with other settings.
func (s *Spool) SettingsOf(index uint64) (settings SpoolSettings, next uint64) {
	next = math.MaxUint64
	for _, p := range slices.Backward(s.store.periods) {
		if settings = p.SpoolSettings; p.First <= index {
			break
		}
		next = p.First
	}
	return settings, next
}
