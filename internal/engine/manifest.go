package engine

import (
	"bytes"
	"encoding/binary"
	"errors"
	"hash/crc32"
	"io"
)

const (
	blockSize      = 32 << 10
	headerSize     = 7
	fullChunkType  = 1 // a whole record
	firstChunkType = 2
	lastChunkType  = 4

	// The header of a chunk begins with the crc. These are the offsets of its other fields.
	lengthOffset = 4
	typeOffset   = 6
)

// ManifestResult describes the first corrupt chunk of a manifest and the data after it.
type ManifestResult struct {
	// CorruptOffset is the offset of the first corrupt chunk, or -1 if there is none.
	CorruptOffset int64

	// StartsWithZeros says that the corrupt chunk begins with zeros, like data that a power cut has
	// lost.
	StartsWithZeros bool

	// RecordsAfter is the number of records that begin after the corrupt chunk.
	RecordsAfter int
}

// FindManifestCorruption reads a manifest and finds its first corrupt chunk. With the result, the
// caller can distinguish a manifest that is damaged from one whose end was lost in a power cut,
// which is harmless. An error comes from reading r, and the result is then incomplete.
//
// Pebble and RocksDB list their tables in a manifest. It has the log format that LevelDB defined:
// records in blocks of 32 KiB. A record consists of one or more chunks, and a chunk never crosses
// blocks:
//
//	+-----------+-------------+----------+--------------+
//	| crc, 4 B  | length, 2 B | type, 1 B| length bytes |
//	+-----------+-------------+----------+--------------+
//
// The crc is the masked CRC-32C of type and bytes. Integers are little-endian.
//
// The writer begins the next record in the current block if the 7 bytes of a header still fit
// there. If only the header fits, the record's first chunk is empty. If fewer than 7 bytes are
// left, the writer fills them with zeros. Checked in Pebble v2.1.7 (record/record.go: Writer.Next,
// singleWriter.Write) and RocksDB (db/log_writer.cc at 02fd86f2: Writer::AddRecord).
//
// After a power cut, any part of the data that was written since the last sync may be lost, and
// reads as zeros. So a corrupt chunk proves damage only if it was synced. The number of records
// that begin after it is the evidence for that:
//
//   - Pebble syncs after each record (version_set.go: UpdateVersionLocked). So a single later
//     record proves damage.
//   - RocksDB syncs after each change, which can have several records (db/version_set.cc:
//     VersionSet::ProcessManifestWrites). So a few later records can belong to the lost change.
//
// Chunks that only continue a record are not counted, because they may belong to the same record as
// the corrupt chunk. Damage in the data that was written last cannot be distinguished from a lost
// write.
func FindManifestCorruption(r io.Reader) (ManifestResult, error) {
	buf := make([]byte, blockSize)
	res := ManifestResult{CorruptOffset: -1}

	for offset := 0; ; offset += blockSize {
		n, err := io.ReadFull(r, buf)
		if errors.Is(err, io.EOF) {
			return res, nil
		}
		if err != nil && !errors.Is(err, io.ErrUnexpectedEOF) {
			return res, err
		}
		block := buf[:n] // the last block may be short

		if isAfterCorruption := res.CorruptOffset >= 0; isAfterCorruption {
			res.RecordsAfter += countRecords(block, 0)
			continue
		}

		corruptAt := skipValidChunks(block)
		if corruptAt == len(block) {
			continue // the whole block is valid
		}
		header := block[corruptAt:min(corruptAt+headerSize, len(block))]
		res.CorruptOffset = int64(offset + corruptAt)
		res.StartsWithZeros = len(bytes.Trim(header, "\x00")) == 0
		res.RecordsAfter = countRecords(block, corruptAt)
	}
}

// countRecords returns the number of valid chunks that begin a record, from the offset at to the
// end of a block. It tries every offset, because a valid chunk may begin anywhere after a corrupt
// one.
func countRecords(block []byte, at int) int {
	count := 0
	for at < len(block) {
		size := chunkSize(block, at)
		if size == 0 { // no valid chunk begins here
			at++
			continue
		}
		if chunkType := block[at+typeOffset]; chunkType == fullChunkType || chunkType == firstChunkType {
			count++
		}
		at += size
	}
	return count
}

// skipValidChunks returns the offset of the first corrupt chunk in a block, or the block's size if
// there is none.
func skipValidChunks(block []byte) int {
	at := 0
	for blockSize-at >= headerSize && at < len(block) {
		size := chunkSize(block, at)
		if size == 0 {
			return at
		}
		at += size
	}
	return len(block)
}

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// chunkSize returns the size of the chunk at an offset of a block, including its header. It returns
// 0 if there is no valid chunk.
func chunkSize(block []byte, at int) int {
	c := block[at:]
	if len(c) < headerSize {
		return 0
	}

	size := headerSize + int(binary.LittleEndian.Uint16(c[lengthOffset:]))
	chunkType := c[typeOffset]
	if chunkType < fullChunkType || chunkType > lastChunkType || size > len(c) {
		return 0
	}

	// A chunk is empty only if it begins a record where the block has room for just the header.
	mayBeEmpty := chunkType == firstChunkType && at+headerSize == blockSize
	if size == headerSize && !mayBeEmpty {
		return 0
	}

	// The format stores the crc masked: rotated and increased by a constant, as in Snappy.
	sum := crc32.Checksum(c[typeOffset:size], castagnoli)
	masked := (sum>>15 | sum<<17) + 0xa282ead8
	if masked != binary.LittleEndian.Uint32(c) {
		return 0
	}
	return size
}
