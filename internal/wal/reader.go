package wal

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"math"
	"path/filepath"

	"google.golang.org/protobuf/encoding/protowire"

	"github.com/dolmen-io/dolmen/internal/base/files"
)

// Types of records, as in etcd's storage/wal/wal.go (v3.7.3).
const (
	metadataType int64 = iota + 1
	entryType
	stateType
	crcType
	snapshotType
)

const (
	// frameSize is the size of the length field before each record.
	frameSize = 8

	// sectorSize is the unit that disks write whole.
	sectorSize = 512

	// windowBytes is how much a reader reads at once.
	windowBytes = 1 << 20
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

var (
	// errTorn means that a record is incomplete, and that a crash can be the reason: the file ends
	// within the record, or a whole sector of the record is zero.
	errTorn = fmt.Errorf("the record is cut short: %w", io.ErrUnexpectedEOF)

	// errChecksum means that the checksum of a record is wrong.
	errChecksum = errors.New("crc mismatch")

	errEncoding = errors.New("the encoding is damaged")
)

// readError is an error of the file system. It distinguishes such errors from those about the
// content of a file.
type readError struct{ err error }

func (e *readError) Error() string { return e.err.Error() }

func (e *readError) Unwrap() error { return e.err }

func isReadError(err error) bool {
	return errors.As(err, new(*readError))
}

// reader reads the records of a segment in order. It follows the same rules as decoder.decodeRecord
// and isTornEntry in etcd's storage/wal/decoder.go (v3.7.3); TestReaderIsEtcds compares the two.
type reader struct {
	file   files.File
	size   int64
	offset int64  // the position of the next record
	crc    uint32 // the checksum over the data of all earlier records in the log

	window      []byte // a buffered part of the file, which begins at windowStart
	windowStart int64
}

// record is an undecoded record. Its data is valid until the next call of the reader.
type record struct {
	kind int64  // such as entryType
	crc  uint32 // the checksum in the record
	data []byte
	size int64 // the size on disk, with length field and padding
}

// newReader returns a reader at the beginning of a segment. crc is the checksum at the end of the
// segment before.
func newReader(f files.File, crc uint32) (*reader, error) {
	info, err := f.Stat()
	if err != nil {
		return nil, err
	}
	return &reader{file: f, size: info.Size(), crc: crc}, nil
}

// readBytes returns n bytes of the file, or fewer at its end. It reads at least windowBytes at a
// time and keeps them for the next call. The result is valid until that call.
func (r *reader) readBytes(offset, n int64) ([]byte, error) {
	if n = min(n, r.size-offset); n <= 0 {
		return nil, nil
	}

	isInWindow := offset >= r.windowStart && offset+n <= r.windowStart+int64(len(r.window))
	if !isInWindow {
		want := min(max(n, windowBytes), r.size-offset)
		if int64(cap(r.window)) < want {
			r.window = make([]byte, want)
		}
		got, err := r.file.ReadAt(r.window[:want], offset)
		if err != nil && !errors.Is(err, io.EOF) {
			return nil, &readError{err}
		}
		r.window, r.windowStart = r.window[:got], offset

		// The file can be shorter than r.size says, because a running member shortens its last
		// segment when it begins the next one.
		if int64(got) < want {
			r.size = offset + int64(got)
			n = min(n, int64(got))
		}
	}
	return r.window[offset-r.windowStart:][:n], nil
}

// nextRecord returns the next record and advances the reader. It returns io.EOF after the last
// record, where the file ends or the next length is zero. Other errors are errTorn, errChecksum,
// another error about damage, or a readError.
func (r *reader) nextRecord() (record, error) {
	frame, err := r.readBytes(r.offset, frameSize)
	if err != nil {
		return record{}, err
	}
	if len(frame) == 0 {
		return record{}, io.EOF
	}
	if len(frame) < frameSize { // the file ends within the length field
		return record{}, errTorn
	}
	length := binary.LittleEndian.Uint64(frame)
	if length == 0 {
		return record{}, io.EOF
	}

	size, padding := frameLength(length)
	if size > r.size-r.offset-frameSize-padding { // the file ends within the record
		return record{}, errTorn
	}
	data, err := r.readBytes(r.offset+frameSize, size+padding)
	if err != nil {
		return record{}, err
	}
	if int64(len(data)) < size+padding { // the file has become shorter meanwhile, see readBytes
		return record{}, errTorn
	}

	rec, crc, err := decodeAndVerify(data[:size], r.crc)
	if err != nil {
		// A sector that a crash has kept from reaching the disk reads as zeros. So an invalid
		// record counts as torn if it has such a sector, and otherwise as damaged.
		if hasZeroSector(data, r.offset+frameSize) {
			return record{}, errTorn
		}
		return record{}, err
	}

	rec.size = frameSize + size + padding
	r.offset, r.crc = r.offset+rec.size, crc
	return rec, nil
}

// decodeAndVerify decodes a record and verifies its checksum. crcBefore is the checksum over the
// data of all earlier records in the log, and crcAfter includes this record.
func decodeAndVerify(b []byte, crcBefore uint32) (rec record, crcAfter uint32, err error) {
	rec, err = decodeRawRecord(b)
	if err != nil {
		return record{}, 0, err
	}
	if rec.kind == crcType { // a checksum record has no data; walkSegment compares its checksum
		return rec, crcBefore, nil
	}

	crcAfter = crc32.Update(crcBefore, castagnoli, rec.data)
	if crcAfter != rec.crc {
		return record{}, 0, errChecksum
	}
	return rec, crcAfter, nil
}

// frameLength returns the size of a record and of its padding, which the length field in front of
// the record contains. The highest bit of the field says that there is padding.
func frameLength(field uint64) (size, padding int64) {
	if field>>63 != 0 {
		padding = int64(field >> 56 & 7)
	}
	return int64(field &^ (0xff << 56)), padding
}

// hasZeroSector reports whether a record has lost a sector in a crash. data is the record, which
// begins at this offset of the file. A sector counts as lost if all bytes of data in it are zero.
func hasZeroSector(data []byte, offset int64) bool {
	for len(data) > 0 {
		n := min(int64(len(data)), sectorSize-offset%sectorSize)
		if isZero(data[:n]) {
			return true
		}
		data, offset = data[n:], offset+n
	}
	return false
}

// isZero reports whether all bytes are zero. The race detector would make it 200 times slower,
// which is seconds for the unused part of a segment. Only the reader's goroutine uses the bytes.
//
//go:norace
func isZero(b []byte) bool {
	for ; len(b) >= 8; b = b[8:] {
		if binary.LittleEndian.Uint64(b) != 0 {
			return false
		}
	}
	for _, c := range b {
		if c != 0 {
			return false
		}
	}
	return true
}

// decodeRawRecord decodes a walpb.Record, but not its data. The result shares memory with b.
func decodeRawRecord(b []byte) (rec record, err error) {
	var kind, crc uint64
	err = decodeFields(b, []*uint64{1: &kind, 2: &crc}, 3, &rec.data)
	rec.kind, rec.crc = int64(kind), uint32(crc)
	return rec, err
}

// decodeFields decodes some fields of a protobuf message without allocating. It stores the integer
// field with number n in *ints[n], and the field with number bytesField in *bytes. If bytesField is
// 0, bytes may be nil. decodeFields skips all other fields.
func decodeFields(b []byte, ints []*uint64, bytesField protowire.Number, bytes *[]byte) error {
	for len(b) > 0 {
		num, typ, n := protowire.ConsumeTag(b)
		if n < 0 || num > protowire.MaxValidNumber {
			return errEncoding
		}
		b = b[n:]

		switch {
		case typ == protowire.VarintType && int(num) < len(ints) && ints[num] != nil:
			*ints[num], n = protowire.ConsumeVarint(b)
		case typ == protowire.BytesType && num == bytesField:
			*bytes, n = protowire.ConsumeBytes(b)
		default:
			n = protowire.ConsumeFieldValue(num, typ, b)
		}
		if n < 0 {
			return errEncoding
		}
		b = b[n:]
	}
	return nil
}

// decodeEntryPosition decodes only the index and the term of an entry.
func decodeEntryPosition(data []byte) (index, term uint64, err error) {
	var ignored []byte
	err = decodeFields(data, []*uint64{2: &term, 3: &index}, math.MaxInt32, &ignored)
	return index, term, err
}

// CorruptionError says where a log is damaged. It wraps ErrCorrupt.
type CorruptionError struct {
	Path   string
	Offset int64

	// LastRecord is the last sound record; nil if there is none.
	LastRecord *Record
	Err        error
}

// Error describes the damage and names the last sound record before it.
func (e *CorruptionError) Error() string {
	before := "nothing sound precedes it"
	if e.LastRecord != nil {
		before = "the last sound record is " + e.LastRecord.String()
	}
	return fmt.Sprintf("%v: %s at offset %d: %v; %s", ErrCorrupt, e.Path, e.Offset, e.Err, before)
}

// Unwrap returns ErrCorrupt and the reason.
func (e *CorruptionError) Unwrap() []error { return []error{ErrCorrupt, e.Err} }

// recordPos is the position of a record in the log, with everything that is needed to read the
// record again.
type recordPos struct {
	segment int32  // the position in walker.segments
	crc     uint32 // the checksum over the data of all earlier records in the log
	offset  int64  // in the segment
}

// walker reads the segments of a log in order.
type walker struct {
	fsys     files.System
	dir      string
	segments []segment

	// unsynced says that the log was written without syncing. A crash can then leave holes
	// anywhere, so a hole is no sign of damage.
	unsynced bool

	copied  bool        // the log is a copy that was made while the original was being written
	last    recordPos   // the last sound record, if hasLast is set
	hasLast bool        // there is a sound record
	syncs   syncTracker // of the last segment
}

// newWalker returns a walker for all segments, or for consecutive ones.
func newWalker(dir string, all []segment, opts Options) *walker {
	return &walker{fsys: opts.Files, dir: dir, segments: all, unsynced: opts.UnsafeNoFsync, copied: opts.Copied}
}

// listSegments returns the segments of the log in dir, oldest first. It returns a CorruptionError
// if there is none.
func listSegments(fsys files.System, dir string) ([]segment, error) {
	all, err := findFilledSegments(fsys, dir)
	if err != nil {
		return nil, err
	}
	if len(all) == 0 {
		return nil, &CorruptionError{Path: dir, Err: errors.New("there is no segment in it")}
	}
	return all, nil
}

// walk reads all segments and calls fn for each record. The record's data is valid during the call.
// walk returns where the log ends.
//
// It returns a *CorruptionError if a segment is missing, a record is damaged, or fn fails. An error
// of fn means that the record's content is invalid. File system errors are returned unchanged.
func (w *walker) walk(fn func(recordPos, record) error) (logEnd, error) {
	var crc uint32
	for i, s := range w.segments {
		if i > 0 && s.seq != w.segments[i-1].seq+1 {
			return logEnd{}, w.corruptionError(i, 0,
				fmt.Errorf("segment %016x, which should be before it, is missing", s.seq-1))
		}
		end, err := w.walkSegment(i, crc, fn)
		if err != nil || i == len(w.segments)-1 {
			return end, err
		}
		crc = end.crc
	}
	return logEnd{}, nil
}

func (w *walker) segmentPath(segment int) string {
	return filepath.Join(w.dir, w.segments[segment].name)
}

// walkSegment reads the segment w.segments[i], verifies its records, and calls fn for each. crc is
// the checksum at the end of the previous segment. For the last segment, walkSegment returns where
// the log ends. For an older one, the result has only the checksum at its end.
//
// Only the last segment may end with an incomplete record, which a crash can leave. examineEnd
// decides whether that is a torn write or damage.
func (w *walker) walkSegment(i int, crc uint32, fn func(recordPos, record) error) (_ logEnd, err error) {
	f, err := files.Open(w.fsys, w.segmentPath(i))
	if err != nil {
		return logEnd{}, err
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	r, err := newReader(f, crc)
	if err != nil {
		return logEnd{}, err
	}

	isLastSegment := i == len(w.segments)-1
	for {
		at := recordPos{segment: int32(i), crc: r.crc, offset: r.offset}
		rec, err := r.nextRecord()
		switch {
		case err == nil: // the record is sound, and is processed below
		case isReadError(err):
			return logEnd{}, err
		case isLastSegment: // the log ends here: cleanly, with a torn write, or with damage
			return w.examineEnd(r, err)
		case errors.Is(err, io.EOF): // an older segment ends after a whole record
			return logEnd{crc: r.crc}, nil
		default:
			return logEnd{}, w.corruptionError(i, at.offset, err)
		}

		if rec.kind == crcType {
			// A checksum record repeats the checksum of the log before it. The first record of the
			// walk cannot be checked, because the segment before it was deleted or skipped. The
			// reader takes its checksum from that record, so that it can verify the next ones.
			isFirstRecord := i == 0 && at.offset == 0
			if !isFirstRecord && rec.crc != at.crc {
				return logEnd{}, w.corruptionError(i, at.offset,
					errors.New("the segment does not follow on the one before, of which the end "+
						"is missing, or is damaged at its beginning"))
			}
			r.crc = rec.crc
		}

		if err := fn(at, rec); err != nil {
			return logEnd{}, w.corruptionError(i, at.offset, err)
		}

		// examineEnd needs to know how much of the last segment was synced, and corruptionError
		// names the last sound record.
		if isLastSegment {
			w.syncs.addRecord(rec, r.offset)
		}
		w.last, w.hasLast = at, true
	}
}

// corruptionError returns a CorruptionError for a position in a segment. It reads the last sound
// record again, so that the error can name it.
func (w *walker) corruptionError(segment int, offset int64, err error) error {
	d := &CorruptionError{Path: w.segmentPath(segment), Offset: offset, Err: err}
	if w.hasLast {
		if rec, err := w.readRecordAt(w.last); err == nil {
			d.LastRecord = &rec
		}
	}
	return d
}

// readRecordAt reads the record at a position again.
func (w *walker) readRecordAt(at recordPos) (_ Record, err error) {
	path := w.segmentPath(int(at.segment))
	f, err := files.Open(w.fsys, path)
	if err != nil {
		return Record{}, err
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	r, err := newReader(f, at.crc)
	if err != nil {
		return Record{}, err
	}

	r.offset = at.offset
	rec, err := r.nextRecord()
	if err != nil {
		return Record{}, err
	}
	return decodeRecord(path, at.offset, rec)
}
