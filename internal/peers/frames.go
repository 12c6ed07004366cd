package peers

import (
	"encoding/binary"
	"fmt"
	"io"
	"slices"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"
)

// A link carries frames. A frame is a length of four bytes, big-endian, and a raftpb.Message of
// that length. A frame of length 0 only shows that the connection works.
const (
	frameHeaderBytes = 4

	// maxFrameBytes is the size of the largest message, as on rafthttp's streams.
	maxFrameBytes = 512 << 20

	// keptBufferBytes is the largest buffer that a link keeps for further frames. It holds raft's
	// usual messages, which have at most 1 MiB of entries.
	keptBufferBytes = 2 << 20
)

// appendFrame appends the frame of a message to b. A nil message gives the empty frame.
func appendFrame(b []byte, m *raftpb.Message) ([]byte, error) {
	start := len(b)
	b, err := proto.MarshalOptions{}.MarshalAppend(append(b, make([]byte, frameHeaderBytes)...), m)
	if err != nil {
		return nil, fmt.Errorf("encode a raft message: %w", err)
	}

	size := len(b) - start - frameHeaderBytes
	if size > maxFrameBytes {
		return nil, fmt.Errorf("a raft message has %d bytes, and the limit is %d", size, maxFrameBytes)
	}
	binary.BigEndian.PutUint32(b[start:], uint32(size))
	return b, nil
}

// frameReader decodes frames.
type frameReader struct {
	from   io.Reader
	header [frameHeaderBytes]byte
	buffer []byte
}

// next returns the message of the next frame, nil for an empty frame, and the size of the frame.
// The message shares no memory with the reader.
func (r *frameReader) next() (m *raftpb.Message, frameBytes int, err error) {
	if _, err := io.ReadFull(r.from, r.header[:]); err != nil {
		return nil, 0, err
	}
	announced := binary.BigEndian.Uint32(r.header[:])
	switch {
	case announced == 0:
		return nil, frameHeaderBytes, nil
	case announced > maxFrameBytes:
		return nil, 0, fmt.Errorf("a raft message has %d bytes, and the limit is %d", announced, maxFrameBytes)
	}

	// Read the message in pieces of at most keptBufferBytes, and grow the buffer for each piece. So
	// a wrong length cannot allocate much more memory than the data that really arrives.
	size, b := int(announced), r.buffer[:0]
	for len(b) < size {
		n := min(size-len(b), keptBufferBytes)
		b = slices.Grow(b, n)[:len(b)+n]
		if _, err := io.ReadFull(r.from, b[len(b)-n:]); err != nil {
			return nil, 0, err
		}
	}
	if cap(b) <= keptBufferBytes {
		r.buffer = b
	}

	m = &raftpb.Message{}
	if err := proto.Unmarshal(b, m); err != nil {
		return nil, 0, fmt.Errorf("decode a raft message: %w", err)
	}
	return m, frameHeaderBytes + size, nil
}
