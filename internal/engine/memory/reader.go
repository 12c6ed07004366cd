package memory

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"runtime"
	"sync"
	"sync/atomic"
	"unsafe"

	"github.com/klauspost/compress/s2"

	"github.com/dolmen-io/dolmen/internal/engine"
)

// formatV1 is the format before formatVersion, and blockHeaderV1 the size of its block headers.
const (
	formatV1      = 1
	blockHeaderV1 = 8
)

// A checkpointReader reads one checkpoint file: first its header, then its blocks. It reads several
// blocks at a time (a round) and decodes them concurrently. The error is engine.ErrCorrupt for
// damaged data, errUnknownFormat for a format that is not supported, or the error of the underlying
// reader.
type checkpointReader struct {
	r        *bufio.Reader
	format   uint32
	parent   checkpointFile   // the file whose entries this one changes; zero if this one has all entries
	checksum uint32           // the file's total checksum so far; since format 2, without block contents
	offset   int64            // the number of bytes that were read
	head     [headerSize]byte // the buffer of readFixed
	round    []*block
	count    uint64 // the number of entries so far
	last     []byte // the last key so far
}

// block is one block that is being read and decoded. Its buffers are reused in each round. While
// decodeBlocks runs, one of its goroutines owns the block.
type block struct {
	stored    bytes.Buffer
	rawSize   uint32 // the uncompressed size, 0 if the block is not compressed
	storedCRC uint32 // the checksum in the file
	headerCRC uint32 // the computed checksum of the header's fields before storedCRC
	end       int64  // the offset behind the block
	unpacked  []byte
	entries   decodedBlock
	err       error
}

// headerBuffer is the size in bytes of the buffer for the headers between blocks. The content of a
// block bypasses this buffer.
const headerBuffer = 4 << 10

// roundPerProcessor is the number of blocks per processor that are decoded in one round. Besides
// the tree, only the blocks of a round are in memory while a checkpoint is read; maxRound bounds
// their number.
const (
	roundPerProcessor = 4
	maxRound          = 64
)

func newCheckpointReader(r io.Reader) *checkpointReader {
	return &checkpointReader{r: bufio.NewReaderSize(r, headerBuffer)}
}

// corruptBefore returns an error for damaged data in the file, somewhere before an offset.
func corruptBefore(offset int64, format string, args ...any) error {
	return fmt.Errorf("%w before offset %d: %s", engine.ErrCorrupt, offset, fmt.Sprintf(format, args...))
}

func (c *checkpointReader) corruptError(format string, args ...any) error {
	return corruptBefore(c.offset, format, args...)
}

// readContent reads n bytes into buf. n may be wrong in a damaged file, so the buffer grows only as
// bytes arrive.
func (c *checkpointReader) readContent(buf *bytes.Buffer, n int64) error {
	buf.Reset()
	got, err := buf.ReadFrom(io.LimitReader(c.r, n))
	c.offset += got
	if err != nil {
		return fmt.Errorf("read: %w", err)
	}
	if got < n {
		return c.corruptError("file ends %d bytes early", n-got)
	}
	return nil
}

// readFixed reads the next n bytes, at most the size of a header. They are valid until the next
// call.
func (c *checkpointReader) readFixed(n int) ([]byte, error) {
	got, err := io.ReadFull(c.r, c.head[:n])
	c.offset += int64(got)
	switch {
	case errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF):
		return nil, c.corruptError("file ends %d bytes early", n-got)
	case err != nil:
		return nil, fmt.Errorf("read: %w", err)
	}
	return c.head[:n], nil
}

func (c *checkpointReader) updateChecksum(b []byte) {
	c.checksum = crc32.Update(c.checksum, castagnoli, b)
}

// readHeader reads and checks the header, and sets c.format and c.parent. number is the number in
// the file's name, which the header must repeat.
func (c *checkpointReader) readHeader(number uint64) error {
	h, err := c.readFixed(sharedHeader)
	if err != nil {
		return err
	}

	// The first part of the header is the same in all formats. Its crc covers the 20 bytes before.
	magic := h[:8]
	format := binary.LittleEndian.Uint32(h[8:])
	storedNumber := binary.LittleEndian.Uint64(h[12:])
	crc := binary.LittleEndian.Uint32(h[20:])

	if string(magic) != checkpointMagic {
		return c.corruptError("not a checkpoint: it begins with %q", magic)
	}
	if crc != crc32.Checksum(h[:20], castagnoli) {
		return c.corruptError("header checksum does not match")
	}

	c.format = format
	if c.format != formatV1 && c.format != formatVersion {
		return fmt.Errorf("%w %d, this program reads up to %d: start the version that wrote it", errUnknownFormat,
			c.format, formatVersion)
	}
	if storedNumber != number {
		return c.corruptError("it is checkpoint %d under the name of %d", storedNumber, number)
	}

	c.updateChecksum(h)
	if c.format == formatV1 {
		return nil // the header ends here: format 1 has only full checkpoints, without a parent
	}
	return c.readParent(number)
}

// readParent reads the second part of the header, which identifies the file whose entries this one
// changes. It sets c.parent, which is zero for a full checkpoint. number is that of this file.
func (c *checkpointReader) readParent(number uint64) error {
	h, err := c.readFixed(headerSize - sharedHeader)
	if err != nil {
		return err
	}

	// The parent's number has 8 bytes, and its total checksum 4. A crc follows, which covers the
	// file from its first byte. So the crc must equal the running checksum at this point.
	parent, crc := h[:12], h[12:]
	c.updateChecksum(parent)
	if binary.LittleEndian.Uint32(crc) != c.checksum {
		return c.corruptError("header checksum does not match")
	}
	c.updateChecksum(crc)

	c.parent = checkpointFile{
		number:   binary.LittleEndian.Uint64(parent),
		checksum: binary.LittleEndian.Uint32(parent[8:]),
	}
	if c.parent.number >= number {
		return c.corruptError("it changes checkpoint %d, which is not before it", c.parent.number)
	}
	return nil
}

// fileRead returns the identity of the checkpoint after all of it was read.
func (c *checkpointReader) fileRead(number uint64) checkpointFile {
	return checkpointFile{number: number, checksum: c.checksum, size: c.offset}
}

// readBlocks reads everything after the header and calls take for every block, in order. The file
// is valid only if readBlocks returns nil, because the total checksum comes last. take may keep the
// decoded data, except for the keys of operations, which are valid until take returns.
func (c *checkpointReader) readBlocks(take func(*decodedBlock)) error {
	// Each round reads up to len(c.round) blocks and decodes them concurrently. Allocate the blocks
	// here, so that all rounds reuse their buffers.
	for range min(roundPerProcessor*runtime.GOMAXPROCS(0), maxRound) {
		c.round = append(c.round, &block{})
	}

	for {
		// The n blocks before a read error are decoded too. If one of them is damaged, its error is
		// returned instead of readErr, because it comes first in the file.
		n, isFooterNext, readErr := c.fillRound()
		c.decodeBlocks(c.round[:n])
		for _, b := range c.round[:n] {
			if b.err != nil {
				return b.err
			}
			if err := c.acceptBlock(b, take); err != nil {
				return err
			}
		}

		if readErr != nil {
			return readErr
		}
		if isFooterNext {
			return c.readFooter()
		}
	}
}

// fillRound reads the next n blocks: as many as the round may have, or fewer if the file has no
// more. Then last is true, and the footer is next. After an error, n blocks were read before it,
// and last means nothing.
func (c *checkpointReader) fillRound() (n int, last bool, err error) {
	for n < len(c.round) {
		more, err := c.readBlock(c.round[n])
		if err != nil || !more {
			return n, !more, err
		}
		n++
	}
	return n, false, nil
}

// readBlock reads the next block into b, without verifying or decoding its content. It returns
// false if it finds the footer instead, and has then read the footer's first 4 bytes.
//
// The header of a block has fields of 4 bytes: the length of the stored content, its uncompressed
// size (not in format 1), and the block's crc.
//
// readBlock works on two checksums:
//   - The block's crc covers the fields before it and the content. readBlock computes the part for
//     the fields, in b.headerCRC. block.decode adds the content and checks the result.
//   - The file's total checksum, c.checksum, covers the whole header of the block. In format 1, it
//     covers the content too.
func (c *checkpointReader) readBlock(b *block) (more bool, err error) {
	h, err := c.readFixed(4)
	if err != nil {
		return false, err
	}

	c.updateChecksum(h)
	length := binary.LittleEndian.Uint32(h)
	// A length of zero is the beginning of the footer.
	if length == 0 {
		return false, nil
	}
	b.headerCRC, b.rawSize = crc32.Checksum(h, castagnoli), 0

	// The writer closes a block once it has blockSize bytes, so only the last entry goes beyond
	// that size. A larger length means damage.
	if length > maxEntrySize+blockSize {
		return false, c.corruptError("block of %d bytes", length)
	}

	// The header continues with the uncompressed size. Format 1 lacks this field, so b.rawSize
	// stays 0, which means not compressed. compressBlock compresses at most 2*blockSize bytes.
	if c.format > formatV1 {
		if h, err = c.readFixed(4); err != nil {
			return false, err
		}
		c.updateChecksum(h)
		b.headerCRC = crc32.Update(b.headerCRC, castagnoli, h)
		if b.rawSize = binary.LittleEndian.Uint32(h); b.rawSize > 2*blockSize {
			return false, c.corruptError("block of %d bytes, packed", b.rawSize)
		}
	}

	// The header ends with the block's crc.
	if h, err = c.readFixed(4); err != nil {
		return false, err
	}
	c.updateChecksum(h)
	b.storedCRC = binary.LittleEndian.Uint32(h)

	if err := c.readContent(&b.stored, int64(length)); err != nil {
		return false, err
	}
	if c.format == formatV1 { // the total checksum of later formats does not cover the content
		c.updateChecksum(b.stored.Bytes())
	}
	b.end = c.offset
	return true, nil
}

// decodeBlocks decodes blocks concurrently.
func (c *checkpointReader) decodeBlocks(blocks []*block) {
	full := c.parent.number == 0 // a full checkpoint has no parent

	// Each worker takes the next block until none is left. The calling goroutine is a worker too.
	var next atomic.Int64
	work := func() {
		for {
			i := next.Add(1) - 1
			if i >= int64(len(blocks)) {
				return
			}
			blocks[i].decode(c.format, full)
		}
	}

	workers := min(runtime.GOMAXPROCS(0), len(blocks))
	var others sync.WaitGroup
	for range workers - 1 {
		others.Go(work)
	}
	work()
	others.Wait()
}

// decode verifies, decompresses and decodes the content of the block. full says that the
// checkpoint has all entries and not only changes. If the block is damaged, decode sets b.err.
func (b *block) decode(format uint32, full bool) {
	b.entries, b.err = decodedBlock{}, nil
	content := b.stored.Bytes()
	if crc32.Update(b.headerCRC, castagnoli, content) != b.storedCRC {
		b.err = corruptBefore(b.end, "block checksum does not match")
		return
	}

	if b.rawSize > 0 { // the block is compressed
		if n, err := s2.DecodedLen(content); err != nil || n != int(b.rawSize) {
			b.err = corruptBefore(b.end, "packed block of %d bytes, not %d", n, b.rawSize)
			return
		}
		var err error
		if b.unpacked, err = s2.Decode(b.unpacked[:cap(b.unpacked)], content); err != nil {
			b.err = corruptBefore(b.end, "block does not unpack: %v", err)
			return
		}
		content = b.unpacked
	}

	if err := b.entries.decodeEntries(content, format, full); err != nil {
		b.err = corruptBefore(b.end, "%v", err)
	}
}

// acceptBlock checks that the keys of a decoded block follow those of the previous blocks, and
// passes the block to take.
func (c *checkpointReader) acceptBlock(b *block, take func(*decodedBlock)) error {
	if bytes.Compare(c.last, b.entries.first) >= 0 {
		return corruptBefore(b.end, "keys out of order")
	}
	c.last = append(c.last[:0], b.entries.last...)
	c.count += uint64(b.entries.count)
	take(&b.entries)
	return nil
}

// readFooter reads the rest of the footer, whose first 4 bytes readBlock has read as a length of
// zero. It checks the number of entries and the total checksum, and that the file ends there.
func (c *checkpointReader) readFooter() error {
	f, err := c.readFixed(footerSize - 4)
	if err != nil {
		return err
	}

	// f has the number of entries at offset 0, and the total checksum at 8. That checksum covers
	// the number of entries too.
	c.updateChecksum(f[:8])
	if n := binary.LittleEndian.Uint64(f); n != c.count {
		return c.corruptError("%d entries, the footer says %d", c.count, n)
	}
	if binary.LittleEndian.Uint32(f[8:]) != c.checksum {
		return c.corruptError("total checksum does not match")
	}

	switch _, err := c.r.ReadByte(); {
	case err == nil:
		return c.corruptError("bytes after the footer")
	case !errors.Is(err, io.EOF):
		return fmt.Errorf("read: %w", err)
	}
	return nil
}

// operation is an entry of a checkpoint that holds only changes.
type operation struct {
	key, value []byte
	removed    bool
}

// decodedBlock is the content of a block: leaves if the checkpoint holds all entries, operations if
// it holds only changes.
type decodedBlock struct {
	leaves     []*node
	operations []operation

	// first and last are the block's first and last key. They may point into the block's buffers.
	first, last []byte
	count       int

	// size is the total size of the keys and values, in bytes.
	size int64
}

// loadedGen is the generation of nodes that were loaded from a checkpoint, as if the first commit
// had made them.
const loadedGen = 1

// decodeEntries decodes the entries in b, the content of a block. The entries of a full checkpoint
// go into d.leaves. Those of a checkpoint that has only changes go into d.operations.
//
// All values and the keys in leaves are copies, so that the tree does not keep b in memory. The
// keys of operations, d.first and d.last point into b.
func (d *decodedBlock) decodeEntries(b []byte, format uint32, full bool) error {
	for len(b) > 0 {
		klen, n := binary.Uvarint(b)
		if n <= 0 {
			return errors.New("bad key length")
		}
		vlen, m := binary.Uvarint(b[n:])
		if m <= 0 {
			return errors.New("bad value length")
		}

		// Since format 2, the length of a value is stored plus 1, and 0 stands for a removed key.
		removed := false
		if format > formatV1 {
			removed = vlen == 0
			if !removed {
				vlen--
			}
		}

		b = b[n+m:]
		validKeyLength := klen > 0 && klen <= maxKeySize
		fitsInBlock := klen <= uint64(len(b)) && vlen <= uint64(len(b))-klen
		if !validKeyLength || !fitsInBlock {
			return fmt.Errorf("entry of %d and %d bytes in %d", klen, vlen, len(b))
		}
		key, value := b[:klen:klen], bytes.Clone(b[klen:klen+vlen])
		b = b[klen+vlen:]

		switch {
		case bytes.Compare(d.last, key) >= 0:
			return errors.New("keys out of order")
		case !full:
			d.operations = append(d.operations, operation{key, value, removed})
		case removed: // a full checkpoint lists only keys that exist
			return errors.New("a removed key, and the checkpoint changes no other")
		default:
			d.appendEntry(key, value)
		}

		if d.count == 0 {
			d.first = key
		}
		d.last = key
		d.count++
		d.size += int64(klen + vlen)
	}
	return nil
}

// appendEntry appends an entry to the last leaf, or to a new one if that is full. It copies the key
// and keeps the value.
func (d *decodedBlock) appendEntry(key, value []byte) {
	var n *node
	if len(d.leaves) > 0 {
		n = d.leaves[len(d.leaves)-1]
	}
	if n == nil || len(n.slots) == maxEntries {
		// Allocate room for a full leaf, assuming that its other keys are as long as this one.
		// longKey caps the estimate, so that one long key does not waste much memory.
		n = &node{
			gen:   loadedGen,
			slots: make([]slot, 0, maxEntries),
			keys:  make([]byte, 0, min(len(key), longKey)*maxEntries),
		}
		d.leaves = append(d.leaves, n)
	}

	n.keys = append(n.keys, key...)
	n.slots = append(n.slots,
		slot{value: unsafe.SliceData(value), length: uint32(len(value)), end: uint32(len(n.keys))})
}

// buildVersion builds a version from leaves in ascending order. It builds the tree from the bottom,
// one level after the other. count is the number of entries, and size that of their keys and values
// in bytes.
func buildVersion(leaves []*node, count int, size int64) *version {
	v := &version{root: &node{gen: loadedGen}, seq: loadedGen, count: count, size: size}
	level := make([]child, 0, len(leaves))
	for _, n := range leaves {
		level = append(level, child{n, bytes.Clone(n.key(0))})
	}

	// Each pass groups the nodes of a level under new parents, until only the root is left. The
	// lower bound of a parent's keys is that of its first child.
	for len(level) > 1 {
		var parents []child
		for len(level) > 0 {
			groupSize := min(len(level), maxEntries)
			n := &node{gen: loadedGen, children: make([]child, 0, maxEntries)}
			n.children = append(n.children, level[:groupSize]...)
			parents = append(parents, child{n, level[0].bound})
			level = level[groupSize:]
		}
		level = parents
	}

	if len(level) == 1 { // without any leaves, v keeps its empty root
		v.root = level[0].node
	}
	return v
}
