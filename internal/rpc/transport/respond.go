package transport

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math/bits"
	"slices"
	"sync"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/request"
)

// outbox is the part of a response that is not yet in the connection's output buffer. The
// connection's lock guards it.
type outbox struct {
	window  int64 // send window of the stream; a SETTINGS frame can make it negative
	headers bool  // the response's header has been written

	// sharesFrames is true if the client accepts several messages in one DATA frame. Otherwise the
	// frames are those that grpc-go would send, and each piece of pending is one message.
	sharesFrames bool

	// pending is the data that waits for a flow-control window or for room in the output buffer, in
	// order.
	pending []piece

	// parts encodes the rest of the message, which follows pending. It is nil unless the message is
	// sent in parts.
	parts PartMarshaler

	// pendingBytes is the size of pending, plus the bytes that parts has not encoded yet.
	pendingBytes int64

	sent int64 // bytes that have left pending

	// reservation and pooled are the reserved memory and the pooled buffer of a unary response.
	// Either may be nil. releaseResponse releases them when pendingBytes falls to 0.
	reservation *request.Reservation
	pooled      []byte

	admittedBytes int64 // the size of the response if reservation.IsAdmitted, otherwise 0

	queued bool // the stream is in sendQueue.streams

	// lastInPlace is the number of the output buffer in which sendInPlace last encoded a message of
	// this stream, or 0 if it has encoded none; see output.bufferNumber.
	lastInPlace uint64

	finished      bool           // the handler adds nothing more
	endedByHeader bool           // the header has ended the response, which is not gRPC
	status        *status.Status // the status of a finished response; nil is OK

	// quotaFreed is signalled when pendingBytes falls to streamQuota or below. It is nil until a
	// sender first has to wait.
	quotaFreed chan struct{}
}

// piece is a part of the data that a stream has yet to send.
type piece struct {
	data []byte

	// pooled is the buffer that holds data, if it returns to the pool as soon as data is sent.
	// Otherwise it is nil.
	pooled []byte
}

// encodePiece encodes a message of a stream like encodeMessage, but into a pooled buffer if its
// size is known in advance. Events with large values then cause no garbage.
func (st *stream) encodePiece(v any) (piece, error) {
	raw, ok := v.(Marshaler)
	if !ok || st.compressor != nil {
		b, err := st.encodeMessage(v)
		return piece{data: b}, err
	}

	n := raw.Size()
	b := appendFramed(st.c.srv.buffers.get(prefixSize+n), raw, n)
	st.c.srv.cfg.OnSent(n)
	return piece{data: b, pooled: b}, nil
}

// encodeMessage encodes a message with its gRPC prefix. If the client uses compression, it
// compresses the message, except an empty one, which could only grow. It reports the uncompressed
// size to OnSent.
func (st *stream) encodeMessage(v any) ([]byte, error) {
	b := make([]byte, prefixSize, prefixSize+64)
	var err error
	switch m := v.(type) {
	case Marshaler:
		b = m.AppendTo(slices.Grow(b, m.Size()))
	case proto.Message:
		if b, err = (proto.MarshalOptions{}).MarshalAppend(b, m); err != nil {
			return nil, status.Errorf(codes.Internal, "grpc: error while marshaling: %v", err)
		}
	default:
		return nil, status.Errorf(codes.Internal, "grpc: error while marshaling: rpc: cannot encode a %T", v)
	}
	st.c.srv.cfg.OnSent(len(b) - prefixSize)

	format := byte(formatPlain)
	isEmpty := len(b) == prefixSize
	if comp := st.compressor; comp != nil && !isEmpty {
		if b, err = compress(comp, b[prefixSize:]); err != nil {
			return nil, status.Errorf(codes.Internal, "grpc: error while compressing: %v", err)
		}
		format = formatCompressed
	}

	// Fill in the prefix: the flag for compression, and the length of the message.
	b[0] = format
	binary.BigEndian.PutUint32(b[1:], uint32(len(b)-prefixSize))
	return b, nil
}

// unmarshal decodes a message, which may keep references to data.
func unmarshal(data []byte, v any) error {
	switch m := v.(type) {
	case proto.Message:
		return proto.Unmarshal(data, m)
	case Unmarshaler:
		return m.UnmarshalFrom(data)
	}
	return fmt.Errorf("rpc: cannot decode a %T", v)
}

// respond sends the single message of a unary call and its status.
func (st *stream) respond(v any) error {
	if raw, ok := v.(Marshaler); ok && st.compressor == nil {
		st.respondMarshaler(raw)
		return nil
	}

	b, err := st.encodeMessage(v)
	if err != nil {
		ReservationOf(v).Release()
		return err
	}
	st.respondLater(queuedResponse{data: b, reservation: ReservationOf(v)})
	return nil
}

// respondMarshaler sends the response of a unary call, uncompressed and followed by the status OK.
// The size of the response decides when it is encoded, and into which buffer.
func (st *stream) respondMarshaler(raw Marshaler) {
	// A response that fits one frame goes directly into the output buffer, if flow control allows
	// it.
	n := raw.Size()
	if n <= maxFrame-prefixSize && st.respondInPlace(raw, n) {
		ReservationOf(raw).Release()
		return
	}

	// Report the size to OnSent here. For a response that is encoded in place, the connection's
	// writer does that.
	st.c.srv.cfg.OnSent(n)

	// A long response is encoded part by part while it is sent. Only its gRPC prefix is queued now.
	// One buffer from the pool holds each part in turn.
	if long, ok := raw.(PartMarshaler); ok && n >= minInParts {
		prefix := binary.BigEndian.AppendUint32([]byte{formatPlain}, uint32(n))
		st.respondLater(queuedResponse{
			data:        prefix,
			parts:       long,
			partsBytes:  n,
			reservation: ReservationOf(raw),
			pooled:      st.c.srv.buffers.get(partSize),
		})
		return
	}

	// Any other response is encoded as a whole into a buffer from the pool, and is queued.
	b := appendFramed(st.c.srv.buffers.get(prefixSize+n), raw, n)
	st.respondLater(queuedResponse{data: b, reservation: ReservationOf(raw), pooled: b})
}

// queuedResponse is a unary response that waits in its stream's outbox until it can be sent.
type queuedResponse struct {
	// data is the encoded message with its prefix. If parts is not nil, data is only the prefix,
	// and parts encodes the partsBytes bytes that follow it.
	data       []byte
	parts      PartMarshaler
	partsBytes int

	// reservation is the memory that the response has reserved, and pooled is a buffer from the
	// pool. Either may be nil.
	reservation *request.Reservation
	pooled      []byte
}

// respondLater queues a response with the status OK. Its reservation and its pooled buffer are
// released when the response is sent, or at once if the stream is closed.
func (st *stream) respondLater(r queuedResponse) {
	st.c.mu.Lock()
	defer st.c.mu.Unlock()

	box := &st.outbox
	box.reservation, box.pooled = r.reservation, r.pooled
	if st.closed != nil {
		st.releaseResponse()
		return
	}

	r.reservation.Deliver(st) // lets request.Budget abort the response if the client reads too slowly
	if r.reservation.IsAdmitted() {
		box.admittedBytes = int64(len(r.data) + r.partsBytes)
		st.c.mu.out.queue.admitted += box.admittedBytes
	}
	box.parts = r.parts
	st.queueData(piece{data: r.data})

	// queueData has counted only r.data. The bytes that are not encoded yet count as unsent too.
	box.pendingBytes += int64(r.partsBytes)
	st.c.mu.out.queue.held += int64(r.partsBytes)
	st.finish(nil)
}

// releaseResponse releases the buffer and the memory that the response has reserved. Called with
// the lock; it may be called again.
func (st *stream) releaseResponse() {
	if st.outbox.pooled != nil {
		st.c.srv.buffers.put(st.outbox.pooled)
		st.outbox.pooled = nil
	}
	st.outbox.reservation.Release()
	st.outbox.reservation = nil
	st.c.mu.out.queue.admitted -= st.outbox.admittedBytes
	st.outbox.admittedBytes = 0
}

// respondInPlace encodes a response of n bytes directly in the output buffer, followed by the
// status OK. It returns false if the response cannot be sent at once; see encodeInPlace. For a
// closed stream it sends nothing and returns true.
func (st *stream) respondInPlace(raw Marshaler, n int) bool {
	st.c.mu.Lock()
	defer st.c.mu.Unlock()

	if st.closed != nil {
		return true // the client has gone or has cancelled the call
	}
	if !st.encodeInPlace(raw, n) {
		return false
	}

	// Record whether Call.Release may reuse the stream. It may not if the send queue or a claim can
	// refer to the stream after it is closed.
	inQueue := st.outbox.queued || st.inbox.hasClaimed
	st.finish(nil) // writes the status and closes the stream
	st.early.unused = !inQueue
	return true
}

// sendInPlace sends one message of a stream without blocking. It returns false if it has not taken
// the message: the stream is closed, or the message exceeds one frame, must be compressed, or would
// take the stream's queue beyond streamQuota.
//
// It usually encodes the message directly in the output buffer. It queues the message on the stream
// instead if the message has to wait, or can share a frame with later ones.
func (st *stream) sendInPlace(raw Marshaler) bool {
	n := raw.Size()
	if n > maxFrame-prefixSize || st.compressor != nil {
		return false
	}

	st.c.mu.Lock()
	defer st.c.mu.Unlock()
	if st.closed != nil {
		return false
	}

	// Queue the message if that avoids a small frame (isInterleaved), or if it has to wait anyway.
	if !st.isInterleaved() && st.encodeInPlace(raw, n) {
		st.outbox.lastInPlace = st.c.mu.out.bufferNumber() // for the next call of isInterleaved
	} else if queued := st.queueSmall(raw, n); !queued {
		return false // the stream's quota is used up
	}

	// Wake the writer, unless the message can share a write with later ones.
	if batchable, ok := raw.(Batchable); ok {
		if batch := batchable.Batch(); batch != nil {
			st.c.addTo(batch) // responseReady now leaves the writer asleep until the batch is sent
		}
		if batchable.MoreFollows() {
			// The next message wakes the writer. Only record that the client gets a response,
			// which entitles it to another ping.
			st.c.mu.respondedSincePing, st.c.mu.hasResponse = true, true
			return true
		}
	}
	st.c.responseReady()
	return true
}

// isInterleaved reports whether the stream's previous message is still in the output buffer, with
// other frames behind it. The next message would then need a frame of its own, and some clients end
// a connection that has many small frames. So that message is better queued, to share a frame with
// later ones. Called with the lock.
func (st *stream) isInterleaved() bool {
	o := &st.c.mu.out
	isInBuffer := st.outbox.lastInPlace == o.bufferNumber()
	return st.outbox.sharesFrames && isInBuffer && !o.lastData.endsBuffer(st.id, len(o.buf))
}

// queueSmall encodes a message of n bytes at the end of outbox.pending. It does nothing and returns
// false if the pending data would exceed streamQuota bytes. Called with the lock. The caller wakes
// the writer.
func (st *stream) queueSmall(raw Marshaler, n int) bool {
	box := &st.outbox
	size := n + prefixSize
	if box.pendingBytes+int64(size) > streamQuota {
		return false
	}

	last := len(box.pending) - 1
	fitsLastPiece := last >= 0 && cap(box.pending[last].data)-len(box.pending[last].data) >= size
	switch {
	case !box.sharesFrames:
		box.pending = append(box.pending, piece{data: appendFramed(make([]byte, 0, size), raw, n)})
	case fitsLastPiece:
		box.pending[last].data = appendFramed(box.pending[last].data, raw, n)
	default:
		// Begin a new piece. Its capacity is at least the size of all pending data, so that many
		// messages take few allocations.
		b := st.c.srv.buffers.get(max(size, int(box.pendingBytes)))
		box.pending = append(box.pending, piece{data: appendFramed(b, raw, n), pooled: b})
	}

	// Count the new bytes, and add the stream to those that wait for their turn to send.
	box.pendingBytes += int64(size)
	st.c.mu.out.queue.held += int64(size)
	st.c.mu.out.messageBytes += n
	st.enqueue()
	return true
}

// appendFramed appends a message of n bytes with its gRPC prefix.
func appendFramed(b []byte, raw Marshaler, n int) []byte {
	return raw.AppendTo(binary.BigEndian.AppendUint32(append(b, formatPlain), uint32(n)))
}

// encodeInPlace encodes a message of n bytes directly in the output buffer. It does nothing and
// returns false if the message has to wait: for earlier data of the stream, for a flow-control
// window, or for room in the buffer. Called with the lock.
func (st *stream) encodeInPlace(raw Marshaler, n int) bool {
	o, size := &st.c.mu.out, int64(n)+prefixSize
	earlierDataWaits := st.outbox.pendingBytes > 0 // the message must not overtake that data
	fitsWindows := size <= st.outbox.window && size <= o.window
	bufferFull := len(o.buf) > maxReady
	if earlierDataWaits || !fitsWindows || bufferFull {
		return false
	}

	o.grow(frameHeader + int(size))
	st.openResponse()

	// If encoding panics, remove the partial frame, so that the connection's other requests
	// continue.
	lengthBefore, isEncoded := len(o.buf), false
	defer func() {
		if !isEncoded {
			o.buf = o.buf[:lengthBefore]
		}
	}()

	at := st.beginData(int(size))
	o.buf = append(o.buf, formatPlain, byte(n>>24), byte(n>>16), byte(n>>8), byte(n)) // the gRPC prefix
	o.buf = raw.AppendTo(o.buf)
	o.endData(at)
	isEncoded = true

	o.messageBytes += n
	st.outbox.window -= size
	o.window -= size

	// A client replies to data with frames such as window updates. Credit it with these frames, so
	// that they do not count against the flood limit.
	st.c.flood.earned.Add(repliesToData + size/bytesPerReply)
	return true
}

// PartMarshaler is a Marshaler that can be encoded in parts, so that a long message is never
// encoded as a whole.
type PartMarshaler interface {
	Marshaler

	// NextPart appends the next part of the encoding to b, which is empty, and returns it. The part
	// fits the capacity of b, which is at least 1 KiB. All parts together equal the output of
	// AppendTo. NextPart may be called on any goroutine, with a lock held. It must not panic,
	// because nothing recovers the panic there.
	NextPart(b []byte) []byte
}

const (
	// partSize is the size of the buffer for a part, in bytes.
	partSize = 64 << 10

	// minInParts is the size in bytes of the shortest message that is sent in parts. Buffers for
	// shorter messages are pooled.
	minInParts = 1 << 20
)

// encodeNextPart makes the next part of the message pending. Called with the lock.
func (box *outbox) encodeNextPart() {
	box.pending = append(box.pending[:0], piece{data: box.parts.NextPart(box.pooled[:0])})
}

// EncodesInParts reports whether a PartMarshaler is encoded in parts on this stream. Compressed
// messages are not.
func (st *stream) EncodesInParts() bool { return st.compressor == nil }

// compress returns the compressed data, with free space for the message prefix before it.
func compress(c encoding.Compressor, data []byte) ([]byte, error) {
	out := bytes.NewBuffer(make([]byte, prefixSize, prefixSize+len(data)/2))
	w, err := c.Compress(out)
	if err != nil {
		return nil, err
	}

	_, err = w.Write(data)
	if err = errors.Join(err, w.Close()); err != nil {
		return nil, err
	}
	return out.Bytes(), nil
}

// inflatingBytes is about the memory that unpack holds while it waits in reserve: the compressed
// message, the beginning of the result, and the decompressor.
const inflatingBytes = 3 * request.LargeRequest

// unpack returns the content of a received message. format is the first byte of its prefix, and c
// the compressor of its call, or nil. If the message becomes a large request only by decompression,
// unpack calls reserve before it continues. It fails if the content has more than limit bytes, and
// then stops without decompressing the rest. The error texts are grpc-go's.
func unpack(format byte, data []byte, c encoding.Compressor, limit int, reserve func() error) ([]byte, error) {
	switch {
	case format == formatPlain:
		return data, nil
	case format != formatCompressed:
		return nil, status.Errorf(codes.Internal, "grpc: received unexpected payload format %d", format)
	case c == nil:
		return nil, status.Error(codes.Internal, "grpc: compressed flag set with identity or empty encoding")
	}

	r, err := c.Decompress(bytes.NewReader(data))
	if err != nil {
		return nil, status.Errorf(codes.Internal, "grpc: failed to decompress the message: %v", err)
	}

	// One byte beyond a limit shows that the message exceeds it.
	r = io.LimitReader(r, int64(limit)+1)
	out, err := io.ReadAll(io.LimitReader(r, request.LargeRequest+1))
	if err == nil && len(out) > request.LargeRequest {
		if len(data) <= request.LargeRequest {
			if err := reserve(); err != nil {
				return nil, err
			}
		}
		out, err = io.ReadAll(io.MultiReader(bytes.NewReader(out), r))
	}
	if err != nil {
		return nil, status.Errorf(codes.Internal, "grpc: failed to read decompressed data: %v", err)
	}

	if len(out) > limit {
		return nil, status.Errorf(codes.ResourceExhausted,
			"grpc: received message after decompression larger than max %d", limit)
	}
	return out, nil
}

// bufferPool pools the buffers in which responses are encoded and sent. Zeroing and collecting a
// new buffer of a hundred KiB for each page of keys would cost as much as copying the page. All
// connections share the pool, so that an idle connection holds no buffer. The garbage collector
// frees unused buffers.
type bufferPool [bufferClasses]sync.Pool

const (
	// smallestBuffer is the size in bytes of the smallest pooled buffer. There is a class for each
	// power of two from there up to largestBuffer; larger buffers are not pooled.
	smallestBuffer = 1 << smallestShift
	smallestShift  = 14
	bufferClasses  = 8
	largestBuffer  = smallestBuffer << (bufferClasses - 1)
)

// get returns an empty buffer with room for n bytes.
func (p *bufferPool) get(n int) []byte {
	if n <= smallestBuffer/2 || n > largestBuffer {
		return make([]byte, 0, n)
	}

	class := max(bits.Len(uint(n-1))-smallestShift, 0)
	if b, _ := p[class].Get().(*[]byte); b != nil {
		return (*b)[:0]
	}
	return make([]byte, 0, smallestBuffer<<class)
}

// put returns a buffer to the pool. The caller must not use any part of it afterwards. Buffers of a
// size that is not pooled are ignored.
func (p *bufferPool) put(b []byte) {
	request.OverwriteBuffer(b[:cap(b)])
	if n := cap(b); n >= smallestBuffer && n <= largestBuffer {
		p[bits.Len(uint(n))-1-smallestShift].Put(new(b[:0]))
	}
}
