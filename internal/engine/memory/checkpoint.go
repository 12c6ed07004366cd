package memory

import (
	"encoding/binary"
	"errors"
	"hash/crc32"
	"io"
	"sync/atomic"

	"github.com/klauspost/compress/s2"

	"github.com/dolmen-io/dolmen/internal/base/files"
)

// A checkpoint file holds one version of the tree, or the changes since the version in another
// file. Integers are little-endian, and checksums are CRC32C.
//
//	header   +-----------------+-------------+-------------+-----------+-------------+------------+-----------+
//	         | "DOLMENCP", 8 B | format, 4 B | number, 8 B | crc, 4 B  | parent, 8 B | total, 4 B | crc, 4 B  |
//	         +-----------------+-------------+-------------+-----------+-------------+------------+-----------+
//	block    +-------------+----------+-----------+--------------------------------------------+
//	  (0..n) | length, 4 B | raw, 4 B | crc, 4 B  | length B, the entries packed or as they are|   length > 0
//	         +-------------+----------+-----------+--------------------------------------------+
//	           entry = uvarint len(key), uvarint len(value)+1 or 0 for a key that was removed, key, value
//	footer   +-------------+------------+-------------+
//	         | zero, 4 B   | count, 8 B | total, 4 B  |
//	         +-------------+------------+-------------+
//
// number is the number in the file's name. parent is the number of the file that the entries
// change. The parent's total follows it, so that files of different engines do not fit together.
// Both fields are zero in a full checkpoint, which has no removed keys.
//
// Keys ascend strictly over the whole file. An entry never crosses blocks, so a large entry ends
// its block. If the entries are compressed (packed), they form one S2 block and raw is their
// uncompressed size. Otherwise raw is zero. Nothing follows the footer.
//
// The first crc covers the 20 bytes before it. All formats share the header up to this crc. The
// second crc covers the 36 bytes before it. A block's crc covers its length, raw and content. The
// total covers the header, the 12 bytes before each block's content, and the footer's zero and
// count.
//
// The block checksums locate damage and keep the reader from trusting a damaged length. The total
// detects a block that is missing, duplicated or from another file.
//
// Format 1 can still be read. It has no parents and no compression. Its header ends at the first
// crc, a block lacks raw, and an entry stores len(value) without adding 1. Its total covers all
// bytes before it.
const (
	checkpointMagic = "DOLMENCP"
	formatVersion   = 2
	headerSize      = sharedHeader + 16
	sharedHeader    = 24
	footerSize      = 16

	// blockHeader is the size of a block's header, in bytes.
	blockHeader = 12

	// blockSize is the size of the entries after which a block is closed, in bytes. It is large
	// enough for efficient disk writes. Besides the tree, the writer holds only one block in
	// memory.
	blockSize = 256 << 10

	// maxEntrySize limits an entry, and thereby a block, in bytes. Commit refuses larger entries,
	// although requests of that size are refused much earlier. The limit lets the reader reject a
	// damaged length.
	maxEntrySize = 1 << 30

	// A block is stored compressed only if that saves 1/minSaving of its size. Otherwise
	// decompressing it costs more than reading it from disk.
	minSaving = 8
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// errUnknownFormat says that the file has a format that this program does not support.
var errUnknownFormat = errors.New("unknown checkpoint format")

// checkpointFile identifies a complete checkpoint file. The zero value is none.
type checkpointFile struct {
	number   uint64
	checksum uint32

	// size is that of the file, in bytes.
	size int64
}

// checkpointWriter writes one checkpoint and computes its total checksum meanwhile.
type checkpointWriter struct {
	w io.Writer

	// checksum is the total checksum so far.
	checksum uint32

	// block holds blockHeader bytes for the header, followed by the entries of the current block.
	block      []byte
	compressed []byte // the output buffer of compressBlock
	count      uint64 // the number of entries so far
}

// newCheckpointWriter writes the header of a checkpoint to w, and returns the writer for its
// entries. The checkpoint holds the changes since parent, or all entries if parent is zero. After
// an error from this function or from a method, the file is incomplete and must be abandoned.
func newCheckpointWriter(w io.Writer, number uint64, parent checkpointFile) (*checkpointWriter, error) {
	c := &checkpointWriter{w: w, block: newBlockBuffer()}

	// The layout is described at the top of this file. Each of the two crcs covers all bytes before
	// it. There are two because the header of format 1 ends with the first crc, and all formats
	// share that part.
	h := make([]byte, 0, headerSize)
	h = append(h, checkpointMagic...)
	h = binary.LittleEndian.AppendUint32(h, formatVersion)
	h = binary.LittleEndian.AppendUint64(h, number)
	h = binary.LittleEndian.AppendUint32(h, crc32.Checksum(h, castagnoli))
	h = binary.LittleEndian.AppendUint64(h, parent.number)
	h = binary.LittleEndian.AppendUint32(h, parent.checksum)
	h = binary.LittleEndian.AppendUint32(h, crc32.Checksum(h, castagnoli))

	c.updateChecksum(h)
	_, err := w.Write(h)
	return c, err
}

// newBlockBuffer returns an empty buffer for checkpointWriter.block. Its spare capacity is for the
// last entry of a block, which usually ends beyond blockSize.
func newBlockBuffer() []byte { return make([]byte, blockHeader, blockSize+blockSize/8) }

func (c *checkpointWriter) updateChecksum(b []byte) {
	c.checksum = crc32.Update(c.checksum, castagnoli, b)
}

// add appends an entry, and writes the block when it is full. Keys must ascend. If removed is set,
// the entry records that the key was removed, and value must be nil.
func (c *checkpointWriter) add(key, value []byte, removed bool) error {
	c.count++
	c.block = binary.AppendUvarint(c.block, uint64(len(key)))
	// The length of a value is stored plus 1, because 0 stands for a removed key.
	if removed {
		c.block = append(c.block, 0)
	} else {
		c.block = binary.AppendUvarint(c.block, uint64(len(value))+1)
	}
	c.block = append(c.block, key...)

	if len(value) >= blockSize {
		// Copying a large value into c.block would make that buffer as large as the value. So
		// closeBlock writes the value directly, after the buffer.
		return c.closeBlock(value)
	}
	c.block = append(c.block, value...)
	if len(c.block) >= blockSize {
		return c.closeBlock(nil)
	}
	return nil
}

// closeBlock writes the buffered entries as one block. tail is the large value of the last entry,
// which is not in the buffer, or nil. A block with a tail is not compressed.
func (c *checkpointWriter) closeBlock(tail []byte) error {
	if len(c.block) == blockHeader { // there are no entries
		return nil
	}

	out, rawSize := c.block, 0 // rawSize stays 0 if the block is not compressed
	if tail == nil {
		out, rawSize = c.compressBlock()
	}

	// The block's header has three fields of 4 bytes: the length of the content, its size before
	// compression, and a crc. The crc covers the first two fields and the content with its tail.
	header, content := out[:blockHeader], out[blockHeader:]
	binary.LittleEndian.PutUint32(header, uint32(len(content)+len(tail)))
	binary.LittleEndian.PutUint32(header[4:], uint32(rawSize))
	crc := crc32.Checksum(header[:8], castagnoli)
	crc = crc32.Update(crc, castagnoli, content)
	crc = crc32.Update(crc, castagnoli, tail)
	binary.LittleEndian.PutUint32(header[8:], crc)

	// The total checksum of the file covers the content only through this crc.
	c.updateChecksum(header)

	// out may share its memory with c.block, so the buffer is emptied only after the write. A
	// failed write is never repeated, so its entries need not be kept either.
	_, err := c.w.Write(out)
	c.block = c.block[:blockHeader]
	if cap(c.block) > 2*blockSize { // a large key has enlarged the buffer
		c.block = newBlockBuffer()
	}
	if err != nil || tail == nil {
		return err
	}
	_, err = c.w.Write(tail)
	return err
}

// compressBlock returns the block with compressed entries, and their uncompressed size. If the
// block is too large or compression saves too little, it returns the block unchanged and 0. Either
// way, out begins with room for the header.
func (c *checkpointWriter) compressBlock() (out []byte, rawSize int) {
	entries := c.block[blockHeader:]

	// Large blocks stay uncompressed, because readBlock refuses a block that unpacks to more than
	// 2*blockSize bytes. maxPacked is the worst-case compressed size, or negative if the entries
	// are too large for S2.
	maxPacked := s2.MaxEncodedLen(len(entries))
	if maxPacked < 0 || len(entries) > 2*blockSize {
		return c.block, 0
	}
	if cap(c.compressed) < blockHeader+maxPacked {
		c.compressed = make([]byte, blockHeader+maxPacked)
	}

	// The destination has room for maxPacked bytes, so Encode allocates nothing: packed lies in
	// c.compressed, directly after the room for the header.
	packed := s2.Encode(c.compressed[blockHeader:cap(c.compressed)], entries)
	if saved := len(entries) - len(packed); saved < len(entries)/minSaving {
		return c.block, 0
	}
	return c.compressed[:blockHeader+len(packed)], len(entries)
}

// writeFooter writes the last block and the footer, whose format is described above.
func (c *checkpointWriter) writeFooter() error {
	if err := c.closeBlock(nil); err != nil {
		return err
	}

	f := make([]byte, 0, footerSize)
	f = binary.LittleEndian.AppendUint32(f, 0)
	f = binary.LittleEndian.AppendUint64(f, c.count)
	c.updateChecksum(f)
	f = binary.LittleEndian.AppendUint32(f, c.checksum)
	_, err := c.w.Write(f)
	return err
}

// meteredFile writes to a file, syncs it every syncIntervalBytes bytes, and adds its size to a
// meter.
type meteredFile struct {
	f        files.File
	written  int64
	unsynced int64
	meter    *atomic.Int64
}

// Write implements io.Writer.
func (m *meteredFile) Write(p []byte) (int, error) {
	n, err := m.f.Write(p)
	m.written += int64(n)
	m.unsynced += int64(n)
	m.meter.Add(int64(n))
	if err == nil && m.unsynced >= syncIntervalBytes {
		m.unsynced = 0
		err = m.f.Sync()
	}
	return n, err
}

// subtractSize subtracts the file's size from the meter, because the file was removed or has become
// the current checkpoint.
func (m *meteredFile) subtractSize() { m.meter.Add(-m.written) }
