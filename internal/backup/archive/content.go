package archive

import (
	"bufio"
	"bytes"
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io"

	"github.com/klauspost/compress/zstd"
)

// SegmentFormat is the format that SegmentWriter writes. It is raised when older programs cannot
// replay a segment.
const SegmentFormat = 1

// SegmentHeader is written at the beginning of a segment, as JSON. MinTTL and MaxLearners are
// settings of the member that change what its entries do: state.Config has the same.
type SegmentHeader struct {
	Format      int    `json:"format"` // set by SegmentWriter
	Timeline    string `json:"line"`
	Cluster     uint64 `json:"cluster,string"`
	Member      uint64 `json:"member,string"`
	Program     string `json:"program"` // the version that wrote it
	First       uint64 `json:"first"`   // indexes of the first and the last entry
	Last        uint64 `json:"last"`
	Previous    string `json:"previous"`         // the name of the object that this one follows
	Origin      string `json:"origin,omitempty"` // see Origin.String; early versions do not write it
	MinTTL      int64  `json:"min-ttl"`          // in seconds
	MaxLearners int    `json:"max-learners"`
}

const (
	segmentMagic = "DOLMENSG"

	// maxDirectRead is the largest record whose memory is allocated before its bytes have been
	// read.
	maxDirectRead = 1 << 20
)

// SegmentWriter writes segments, one after the other, in the same memory. The zero value is ready.
type SegmentWriter struct {
	// Stored turns off the compression, which takes too much time under high load. Readers need no
	// setting for it.
	Stored bool

	encoder *zstd.Encoder
	stored  storedWriter
}

// begin begins a zstd frame in w. The caller writes the content of the segment to the result, and
// closes it to end the frame.
func (s *SegmentWriter) begin(w io.Writer) (to io.WriteCloser, err error) {
	if s.Stored {
		return &s.stored, s.stored.reset(w)
	}
	if s.encoder == nil {
		if s.encoder, err = newEncoder(nil, segmentWindow); err != nil {
			return nil, err
		}
	}
	s.encoder.Reset(w)
	return s.encoder, nil
}

// Write writes a segment to w. records has the records of the entries from h.First to h.Last, see
// AppendRecord.
func (s *SegmentWriter) Write(w io.Writer, h SegmentHeader, records []byte) error {
	h.Format = SegmentFormat
	text, err := json.Marshal(h)
	if err != nil {
		return err
	}

	z, err := s.begin(w)
	if err != nil {
		return err
	}

	// The magic comes first. The header follows as a record, with length and checksum.
	header := append([]byte(segmentMagic), make([]byte, prefixBytes)...)
	header = append(header, text...)
	sealRecord(header[len(segmentMagic):])

	if _, err := z.Write(header); err != nil {
		return err
	}
	if _, err := z.Write(records); err != nil {
		return err
	}
	return z.Close()
}

// ReadSegment calls fn for each entry of a segment in order, and verifies all checksums. fn may
// keep Entry.Data, but not the two pointers that it gets. An error of fn or r ends the reading and
// is returned unchanged. If the segment is damaged, the error is ErrDamaged, but fn may already
// have been called for the entries before the damage. A segment of a newer format is refused with
// another error.
func ReadSegment(r io.Reader, fn func(*SegmentHeader, *Entry) error) error {
	d, err := newDecoder(r)
	if err != nil {
		return err
	}
	defer d.Close()

	in := bufio.NewReaderSize(d.Decoder, 64<<10)
	h, err := readHeader(in)
	if err != nil {
		return d.explain(err)
	}
	if h.Format > SegmentFormat {
		return fmt.Errorf("the segment has format %d, and this program reads formats up to %d; use version %s",
			h.Format, SegmentFormat, h.Program)
	}

	var e Entry
	for index := h.First; ; index++ {
		body, err := readRecord(in)
		if err != nil {
			return d.explain(err)
		}
		if !e.decode(body) || e.Index != index {
			return d.explain(fmt.Errorf("it lacks entry %d", index))
		}
		if err := fn(h, &e); err != nil {
			return err
		}
		if index == h.Last {
			break
		}
	}

	// Nothing may follow the last entry. Reading to the end also makes the decoder verify the
	// checksum of the zstd frame, which only compressed segments have.
	switch _, err := in.ReadByte(); {
	case err == nil:
		return d.explain(errors.New("it has extra data after its last entry"))
	case !errors.Is(err, io.EOF):
		return d.explain(err)
	}
	return nil
}

// ReadSegmentHeader reads the beginning of a segment.
func ReadSegmentHeader(ctx context.Context, t Target, s Segment) (h *SegmentHeader, err error) {
	object, err := t.Open(ctx, s.Name())
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, object.Close()) }()
	errRead := errors.New("the header is read") // ends ReadSegment at the first entry
	err = ReadSegment(object, func(header *SegmentHeader, _ *Entry) error { h = header; return errRead })
	if errors.Is(err, errRead) {
		err = nil
	}
	return h, err
}

// readHeader reads and checks the magic and the header, which precede the entries of a segment.
func readHeader(in *bufio.Reader) (*SegmentHeader, error) {
	magic := make([]byte, len(segmentMagic))
	if _, err := io.ReadFull(in, magic); err != nil {
		return nil, err
	}
	if string(magic) != segmentMagic {
		return nil, errors.New("it is not a segment")
	}

	text, err := readRecord(in)
	if err != nil {
		return nil, err
	}
	h := &SegmentHeader{}
	if err := json.Unmarshal(text, h); err != nil {
		return nil, err
	}

	if h.Format < 1 || h.First == 0 || h.First > h.Last {
		return nil, fmt.Errorf("a segment of format %d cannot have the entries from %d to %d",
			h.Format, h.First, h.Last)
	}
	return h, nil
}

// readRecord returns the body of the next record, without its length and checksum. The caller may
// keep it.
func readRecord(in *bufio.Reader) ([]byte, error) {
	prefix, err := in.Peek(prefixBytes)
	if err != nil {
		return nil, err
	}
	length, sum := binary.LittleEndian.Uint32(prefix), binary.LittleEndian.Uint32(prefix[4:])
	if _, err := in.Discard(prefixBytes); err != nil {
		return nil, err
	}

	var body []byte
	if length <= maxDirectRead {
		body = make([]byte, length)
		_, err = io.ReadFull(in, body)
	} else {
		// The length may be damaged. So the buffer grows only as bytes arrive.
		var grown bytes.Buffer
		_, err = io.CopyN(&grown, in, int64(length))
		body = grown.Bytes()
	}
	if err != nil {
		return nil, err
	}

	if crc32.Checksum(body, castagnoli) != sum {
		return nil, errors.New("a record does not match its checksum")
	}
	return body, nil
}

// storedWriter writes a frame of zstd whose blocks are not compressed. The frame has no checksum:
// each record of a segment has one.
type storedWriter struct{ w io.Writer }

const (
	// storedBytes is the size of the largest block that zstd allows. The window must be as large.
	storedBytes = 128 << 10
	lastBlock   = 1 // the flag in the header of a frame's last block
)

// reset begins a frame in w.
func (s *storedWriter) reset(w io.Writer) error {
	s.w = w

	// The magic number, a header without any flags, and the window: 2 to the power of 10+7.
	_, err := w.Write([]byte{0x28, 0xb5, 0x2f, 0xfd, 0, 7 << 3})
	return err
}

// Write implements io.Writer.
func (s *storedWriter) Write(p []byte) (n int, err error) {
	for n < len(p) {
		block := p[n:min(len(p), n+storedBytes)]
		if err := s.beginBlock(len(block), 0); err != nil {
			return n, err
		}
		written, err := s.w.Write(block)
		n += written
		if err != nil {
			return n, err
		}
	}
	return n, nil
}

// Close ends the frame with an empty block.
func (s *storedWriter) Close() error { return s.beginBlock(0, lastBlock) }

// beginBlock writes the header of a block that is not compressed.
func (s *storedWriter) beginBlock(size, flags int) error {
	header := size<<3 | flags
	_, err := s.w.Write([]byte{byte(header), byte(header >> 8), byte(header >> 16)})
	return err
}

const (
	// segmentWindow and fullWindow are how far back repetitions are found: an encoder takes about
	// twice as much memory.
	segmentWindow = 1 << 20
	fullWindow    = 4 << 20

	// maxWindow is the largest window that a reader accepts. It is the limit of the zstd program
	// too, up to its level 19.
	maxWindow = 8 << 20
)

// newEncoder returns an encoder that works in the goroutine of its caller.
func newEncoder(w io.Writer, window int) (*zstd.Encoder, error) {
	return zstd.NewWriter(w,
		zstd.WithEncoderLevel(zstd.SpeedFastest),
		zstd.WithWindowSize(window),
		zstd.WithEncoderConcurrency(1),
		zstd.WithLowerEncoderMem(true))
}

// decoder decompresses an object. Its method explain distinguishes damage from errors of the
// target.
type decoder struct {
	*zstd.Decoder
	source *SourceReader
}

// newDecoder returns a decoder for the compressed object r. The caller must close it.
func newDecoder(r io.Reader) (*decoder, error) {
	source := &SourceReader{Reader: r, Context: context.Background()}
	d, err := zstd.NewReader(source, zstd.WithDecoderConcurrency(1), zstd.WithDecoderLowmem(true),
		zstd.WithDecoderMaxWindow(maxWindow))
	if err != nil {
		return nil, err
	}
	return &decoder{d, source}, nil
}

// explain returns the error for an object whose decoding has failed with err. If the target has
// failed, it is the target's error, otherwise ErrDamaged.
func (d *decoder) explain(err error) error {
	switch {
	case d.source.Err != nil:
		return d.source.Err
	case errors.Is(err, io.EOF), errors.Is(err, io.ErrUnexpectedEOF):
		return fmt.Errorf("%w: its end is missing", ErrDamaged)
	}
	return fmt.Errorf("%w: %w", ErrDamaged, err)
}

// SourceReader records the error of a reader. A decoder that reads from it may wrap or replace
// errors, but its caller can still find the original one here. Reads fail when the context has
// ended.
type SourceReader struct {
	io.Reader
	Context context.Context
	Err     error // the first error other than io.EOF
}

// Read implements io.Reader.
func (s *SourceReader) Read(p []byte) (n int, err error) {
	if s.Err == nil {
		s.Err = s.Context.Err()
	}
	if s.Err != nil {
		return 0, s.Err
	}
	if n, err = s.Reader.Read(p); err != nil && !errors.Is(err, io.EOF) {
		s.Err = err
	}
	return n, err
}

// nameMagic begins a zstd frame that decompressors skip. Full snapshots begin with such a frame,
// which contains the name of the object. It shows that a file was copied here from another cluster,
// because nothing else in a snapshot file names its cluster.
const nameMagic = 0x184d2a5d

// WriteFull writes a full snapshot to w: first name, which is the object's name in the archive,
// and then the compressed snapshot file db. The name is in a frame that decompressors skip (see
// nameMagic), so `zstd -d` still yields the snapshot file.
func WriteFull(w io.Writer, name string, db io.Reader) error {
	frame := binary.LittleEndian.AppendUint32(nil, nameMagic)
	frame = binary.LittleEndian.AppendUint32(frame, uint32(len(name)))
	if _, err := w.Write(append(frame, name...)); err != nil {
		return err
	}

	z, err := newEncoder(w, fullWindow)
	if err != nil {
		return err
	}
	if _, err := io.Copy(z, db); err != nil {
		return err
	}
	return z.Close()
}

// CheckFull checks the name at the beginning of a full snapshot. The error is ErrDamaged if it is
// the name of another object. isNamed is false if there is no name, because an early version wrote
// the snapshot.
func CheckFull(r io.Reader, name string) (isNamed bool, err error) {
	return checkName(bufio.NewReader(r), name)
}

// checkName checks that the full snapshot r begins with the given object name, as WriteFull writes
// it. It consumes nothing from r. The error is ErrDamaged if r has another name. isNamed is false
// if r has no name, because an early version wrote it.
func checkName(r *bufio.Reader, name string) (isNamed bool, err error) {
	const prefix = 8 // the magic and the length of the name
	frame, err := r.Peek(prefix + len(name))
	if err != nil && !errors.Is(err, io.EOF) {
		return false, err
	}

	// An object without the frame has no name. If it is damaged instead, its decompression fails
	// later.
	if len(frame) < prefix || binary.LittleEndian.Uint32(frame) != nameMagic {
		return false, nil
	}
	if binary.LittleEndian.Uint32(frame[4:]) != uint32(len(name)) || string(frame[prefix:]) != name {
		return false, fmt.Errorf("%w: it has the content of another object", ErrDamaged)
	}
	return true, nil
}

// ReadFull decompresses the full snapshot r, whose object has the given name, and writes the
// snapshot file to w. The error is ErrDamaged if r is not what WriteFull wrote for this name.
// Errors of r and w are returned unchanged. isNamed is false if there is no name in r, because an
// early version wrote the snapshot.
func ReadFull(r io.Reader, name string, w io.Writer) (isNamed bool, err error) {
	in := bufio.NewReader(r)
	if isNamed, err = checkName(in, name); err != nil {
		return false, err
	}
	return isNamed, decompress(in, w)
}

// decompress decompresses the full snapshot r and writes the snapshot file to w. An empty result
// counts as damage. The error is ErrDamaged, or an unchanged error of r or w.
func decompress(r io.Reader, w io.Writer) error {
	d, err := newDecoder(r)
	if err != nil {
		return err
	}
	defer d.Close()

	to := &sinkWriter{Writer: w}
	n, err := io.Copy(to, d.Decoder)
	switch {
	case to.err != nil:
		return to.err
	case err != nil:
		return d.explain(err)
	case n == 0: // r is empty, or ends after the object's name (see nameMagic)
		return d.explain(io.EOF)
	}
	return nil
}

// sinkWriter keeps the error of a writer, so that it can be distinguished from errors of the
// source.
type sinkWriter struct {
	io.Writer
	err error
}

// Write implements io.Writer.
func (s *sinkWriter) Write(p []byte) (n int, err error) {
	n, err = s.Writer.Write(p)
	if err != nil {
		s.err = err
	}
	return n, err
}
