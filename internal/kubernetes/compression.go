package kubernetes

import (
	"bytes"
	"compress/flate"
	"encoding/binary"
	"hash/crc32"
	"io"
)

// Since Kubernetes 1.38, the API server can store an object in a frame: frameMagic, a byte for the
// algorithm, a CRC-32C of all other bytes, and the body. It encrypts the frame, if at all,
// afterwards (k8s.io/apiserver/pkg/storage/value/compression).
const (
	frameMagic                           = "\x00k8s"
	algorithmAt, checksumAt, frameBodyAt = 4, 5, 9

	// The body is the object itself, or its length as a varint and a raw DEFLATE stream.
	algorithmStored, algorithmDeflate = 0, 1

	// maxInflatedBytes is a little more than the largest object that the API server compresses.
	maxInflatedBytes = 1536 << 10
)

func isFramed(value []byte) bool { return bytes.HasPrefix(value, []byte(frameMagic)) }

// decompress returns the object in a frame. It returns other values unchanged, also frames that are
// damaged or have an unknown algorithm.
func decompress(value []byte) []byte {
	if !isFramed(value) || len(value) < frameBodyAt {
		return value
	}
	table, body := crc32.MakeTable(crc32.Castagnoli), value[frameBodyAt:]
	sum := crc32.Update(crc32.Checksum(value[:checksumAt], table), table, body)
	if sum != binary.LittleEndian.Uint32(value[checksumAt:]) {
		return value
	}

	var object []byte
	switch value[algorithmAt] {
	case algorithmStored:
		object = body
	case algorithmDeflate:
		object = inflate(body)
	}
	if len(object) == 0 || isFramed(object) { // the API server unpacks only one frame
		return value
	}
	return object
}

// inflate returns the content of a body with algorithmDeflate, nil if it is malformed.
func inflate(body []byte) []byte {
	size, n := binary.Uvarint(body)
	if n <= 0 || size > maxInflatedBytes {
		return nil
	}
	object, err := io.ReadAll(io.LimitReader(flate.NewReader(bytes.NewReader(body[n:])), int64(size)+1))
	if err != nil || uint64(len(object)) != size {
		return nil
	}
	return object
}
