package etcdfile

import (
	"bufio"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"

	"github.com/klauspost/compress/zstd"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/engine"
)

// A packed file has the records of etcd's file without its pages. Dolmen members send each other
// such files: they are smaller, and are written and read in one pass.
//
//	+----------+--------------------------------+------------------------------------------+
//	| "DOLMEN" | version | bytes of all records | one zstd frame, with its checksum:       |
//	| 6 B      | 2 B     | 8 B, big-endian      | the buckets in the order of their names  |
//	+----------+--------------------------------+------------------------------------------+
//
//	bucket:  name's length, name, records, 0
//	record:  key's length + 1, key, value's length, value
//
// Lengths are varints. An empty name follows the last bucket.
const (
	packedMagic   = "DOLMEN\x00\x01"
	packedHeader  = len(packedMagic) + 8
	packedBuffer  = 128 << 10 // compressed in one go, so it must not exceed a step of package bulk
	maxPackedPart = 1 << 30   // the largest key or value that is read, in bytes; requests are far smaller
)

// Pack writes the content of an engine's snapshot to a new packed file at path, and returns the
// size of the file in bytes. It fails if path exists. If writing fails, it removes the incomplete
// file.
func Pack(ctx context.Context, sn engine.Snapshot, path string) (size int64, err error) {
	f, err := files.OS().OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, files.FileMode)
	if err != nil {
		return 0, err
	}
	defer func() {
		if err = errors.Join(err, f.Close()); err != nil {
			size, err = 0, errors.Join(fmt.Errorf("write the packed file %s: %w", path, err), os.Remove(path))
		}
	}()

	// Write a placeholder for the header, which contains the size of all records.
	if _, err := f.Write(make([]byte, packedHeader)); err != nil {
		return 0, err
	}

	z, err := zstd.NewWriter(f, zstd.WithEncoderLevel(zstd.SpeedFastest), zstd.WithEncoderConcurrency(1),
		zstd.WithEncoderCRC(true))
	if err != nil {
		return 0, err
	}
	p := &packer{w: bufio.NewWriterSize(z, packedBuffer)}
	if err := errors.Join(
		p.writeBuckets(&exporter{ctx: ctx, sn: sn, packed: true}),
		p.w.Flush(),
		z.Close(),
	); err != nil {
		return 0, err
	}

	if _, err := f.WriteAt(binary.BigEndian.AppendUint64([]byte(packedMagic), uint64(p.bytes)), 0); err != nil {
		return 0, err
	}
	info, err := f.Stat()
	if err != nil {
		return 0, err
	}
	return info.Size(), nil
}

// packer writes the uncompressed content of a packed file to w.
type packer struct {
	w     *bufio.Writer
	bytes int64 // the size of the records so far
}

// writeBuckets writes all buckets in the format that is described at packedMagic.
func (p *packer) writeBuckets(e *exporter) error {
	for _, b := range allBuckets() {
		if err := p.writePart(len(b.name), []byte(b.name)); err != nil {
			return err
		}
		if _, err := e.exportBucket(b, func(key, value []byte) error {
			p.bytes += int64(len(key) + len(value))
			// The length of a key is written plus one, because 0 marks the end of the bucket.
			return errors.Join(p.writePart(len(key)+keyBias, key), p.writePart(len(value), value))
		}); err != nil {
			return fmt.Errorf("bucket %q: %w", b.name, err)
		}
		if err := p.writePart(0, nil); err != nil { // the end of the bucket
			return err
		}
	}
	return p.writePart(0, nil) // an empty name follows the last bucket
}

// writePart writes the number n as a varint, and then b. n is the length of b, or one more for a
// key.
func (p *packer) writePart(n int, b []byte) error {
	_, err := p.w.Write(binary.AppendUvarint(p.w.AvailableBuffer(), uint64(n)))
	if err == nil {
		_, err = p.w.Write(b)
	}
	return err
}

// packedSize reports whether a file is packed, and returns the size of its records.
func packedSize(f io.ReaderAt) (size int64, packed bool) {
	header := make([]byte, packedHeader)
	if _, err := f.ReadAt(header, 0); err != nil || string(header[:len(packedMagic)]) != packedMagic {
		return 0, false
	}
	return int64(binary.BigEndian.Uint64(header[len(packedMagic):])), true
}

// unpacker reads a packed file.
type unpacker struct {
	r          *bufio.Reader
	key, value []byte // reused from record to record
}

// scanPacked reads a packed file of size bytes. It passes each record to s.scanRecord.
func (s *scanner) scanPacked(f io.ReaderAt, size int64) error {
	z, err := zstd.NewReader(io.NewSectionReader(f, int64(packedHeader), size-int64(packedHeader)),
		zstd.WithDecoderConcurrency(1),
		zstd.WithDecoderMaxWindow(64<<20)) // limits the memory that a damaged frame can claim
	if err != nil {
		return err
	}
	defer z.Close()

	u := &unpacker{r: bufio.NewReaderSize(z, packedBuffer)}
	for {
		name, err := u.readPart(nil, noBias) // each bucket begins with its name
		if err != nil {
			return err
		}
		if len(name) == 0 { // an empty name follows the last bucket
			break
		}
		kind, err := s.beginBucket(name)
		if err != nil {
			return err
		}
		if err := u.readRecords(func(key, value []byte) error { return s.scanRecord(kind, key, value) }); err != nil {
			return err
		}
	}

	// Try to read one more byte, which must fail with io.EOF. zstd then reaches the end of the
	// frame and verifies its checksum.
	switch _, err := u.r.ReadByte(); {
	case err == nil:
		return fmt.Errorf("%w: something follows its end", ErrDamaged)
	case !errors.Is(err, io.EOF):
		return fmt.Errorf("%w: something follows its end: %w", ErrDamaged, err)
	}
	return s.checkComplete()
}

// readRecords calls fn for each record of a bucket. The bytes are valid only within the call.
func (u *unpacker) readRecords(fn func(key, value []byte) error) (err error) {
	for {
		if u.key, err = u.readPart(u.key, keyBias); err != nil || u.key == nil { // nil is the end of the bucket
			return err
		}
		if u.value, err = u.readPart(u.value, noBias); err != nil {
			return err
		}
		if err := fn(u.key, u.value); err != nil {
			return err
		}
	}
}

// The writer adds one of these numbers to each length that it stores. A key gets 1, so that a
// stored 0 can mark the end of a bucket.
const (
	noBias  = 0 // for the name of a bucket, and for a value
	keyBias = 1
)

// readPart reads a bucket name, a key or a value: a length, and then that many bytes. It reuses the
// memory of b if that is large enough.
//
// bias is the number that the writer has added to the length. With keyBias, a stored 0 marks the
// end of the bucket, and readPart returns nil without an error.
func (u *unpacker) readPart(b []byte, bias uint64) ([]byte, error) {
	stored, err := binary.ReadUvarint(u.r)
	if err != nil {
		return nil, fmt.Errorf("%w: it ends too early: %w", ErrDamaged, err)
	}
	if endOfBucket := stored < bias; endOfBucket {
		return nil, nil
	}
	length := stored - bias
	if length > maxPackedPart {
		return nil, fmt.Errorf("%w: a record of %d bytes", ErrDamaged, stored)
	}

	// Read in portions, so that a damaged length cannot allocate much memory.
	b = b[:0]
	for uint64(len(b)) < length {
		begin := len(b)
		portion := min(length-uint64(begin), packedBuffer)
		b = append(b, make([]byte, portion)...)
		if _, err := io.ReadFull(u.r, b[begin:]); err != nil {
			return nil, fmt.Errorf("%w: it ends too early: %w", ErrDamaged, err)
		}
	}

	// An empty key or value must not be nil, because nil stands for the end of a bucket.
	if b == nil {
		b = []byte{}
	}
	return b, nil
}
