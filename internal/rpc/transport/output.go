package transport

import (
	"encoding/base64"
	"encoding/binary"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/net/http2"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/request"
)

// output holds the encoded frames that are ready to be sent, and the state that their encoding
// depends on. The connection's lock guards it.
type output struct {
	// buf collects frames until the writer takes it. spare is an empty buffer that then replaces
	// it, or nil.
	buf, spare []byte

	lastSize     int // size of the buffer that was taken last, as an estimate for the next one
	messageBytes int // bytes of small messages that the writer has yet to report to Config.OnSent
	buffers      *bufferPool
	control      int // frames in buf that reply to control frames or reset streams
	lastData     lastDataFrame
	takeCount    uint64 // how often takeFrames has returned buf

	lastStream    uint32 // the stream ID that a GOAWAY names; fixed after the final GOAWAY of a drain
	window        int64  // send window of the connection
	initialWindow int64  // initial send window of a stream
	peerMaxFrame  int    // the largest frame that the client accepts
	table         hpackTable

	queue sendQueue
}

// sendQueue has the streams that wait to send data, in the order of their turns. A stream whose
// window is used up leaves the queue in its next turn, and so does a closed stream.
type sendQueue struct {
	// streams has each stream at most once. Invariant: a stream is in it exactly if its
	// outbox.queued is set.
	streams []*stream

	// closed is the number of closed streams in the queue.
	closed int

	// held is the sum of outbox.pendingBytes over all streams, including those outside the queue.
	held int64

	// admitted is the sum of outbox.admittedBytes over all streams.
	admitted int64
}

// pop removes the stream whose turn it is.
func (q *sendQueue) pop() *stream {
	st := q.streams[0]
	q.streams[0] = nil
	q.streams = q.streams[1:]
	return st
}

// lastDataFrame is the DATA frame at the end of buf. Further messages of its stream are appended to
// that frame, if outbox.sharesFrames allows it. Some clients end a connection on which many small
// DATA frames wait to be read.
type lastDataFrame struct {
	id         uint32 // the stream; 0 if buf does not end with DATA
	begin, end int    // offsets in buf
}

// endsBuffer reports whether a buffer of this size ends with DATA of the stream id.
func (f lastDataFrame) endsBuffer(id uint32, size int) bool { return f.id == id && f.end == size }

const (
	// firstBuffer is the size of a connection's first buffer, in bytes.
	firstBuffer = 2 << 10

	// keptBuffer is the largest capacity, in bytes, of a buffer that stays with its connection
	// after it was sent.
	keptBuffer = 64 << 10
)

func (o *output) init(b *bufferPool) {
	o.buffers, o.window, o.initialWindow, o.peerMaxFrame = b, initialWindow, initialWindow, maxFrame
}

// grow grows buf so that it has space for n more bytes.
func (o *output) grow(n int) {
	if cap(o.buf)-len(o.buf) >= n {
		return
	}
	larger := append(o.buffers.get(max(2*cap(o.buf), len(o.buf)+n, o.lastSize, firstBuffer)), o.buf...)
	o.buffers.put(o.buf)
	o.buf = larger
}

func (o *output) empty() bool { return len(o.buf) == 0 }

// bufferNumber returns the number of the buffer that is being filled. The first one has the number
// 1, so 0 can stand for no buffer.
func (o *output) bufferNumber() uint64 { return o.takeCount + 1 }

// takeFrames returns the frames to send, nil if there are none. The caller returns the buffer with
// recycleBuffer.
func (o *output) takeFrames() []byte {
	if o.empty() {
		return nil // the buffer is kept for later frames
	}

	b := o.buf
	o.takeCount++
	o.lastSize = min(len(b), maxReady)
	o.buf, o.spare, o.control, o.lastData = o.spare[:0], nil, 0, lastDataFrame{}
	return b
}

// recycleBuffer takes back a buffer of takeFrames after it was sent. A small buffer becomes the
// spare one, and a large one goes to the pool.
func (o *output) recycleBuffer(b []byte) {
	if cap(b) <= keptBuffer {
		request.OverwriteBuffer(b[:cap(b)])
		o.spare = b[:0]
		return
	}
	o.buffers.put(b)
}

// frameHeader is the size of a frame's header in bytes (RFC 9113, 4.1).
const frameHeader = 9

func (o *output) appendFrameHeader(n int, t http2.FrameType, flags http2.Flags, id uint32) {
	o.buf = append(o.buf, byte(n>>16), byte(n>>8), byte(n), byte(t), byte(flags))
	o.buf = binary.BigEndian.AppendUint32(o.buf, id)
}

func (o *output) appendSettings(all []http2.Setting) {
	o.appendFrameHeader(6*len(all), http2.FrameSettings, 0, 0)
	for _, s := range all {
		o.buf = binary.BigEndian.AppendUint16(o.buf, uint16(s.ID))
		o.buf = binary.BigEndian.AppendUint32(o.buf, s.Val)
	}
}

func (o *output) appendSettingsAck() {
	o.control++
	o.appendFrameHeader(0, http2.FrameSettings, http2.FlagSettingsAck, 0)
}

// Values for the argument ack of appendPing.
const (
	pingRequest = false
	pingAck     = true
)

func (o *output) appendPing(ack bool, data [8]byte) {
	var flags http2.Flags
	if ack {
		o.control++
		flags = http2.FlagPingAck
	}
	o.appendFrameHeader(len(data), http2.FramePing, flags, 0)
	o.buf = append(o.buf, data[:]...)
}

func (o *output) appendWindowUpdate(id uint32, n int64) {
	o.appendFrameHeader(4, http2.FrameWindowUpdate, 0, id)
	o.buf = binary.BigEndian.AppendUint32(o.buf, uint32(n))
}

func (o *output) appendReset(id uint32, code http2.ErrCode) {
	o.control++
	o.appendFrameHeader(4, http2.FrameRSTStream, 0, id)
	o.buf = binary.BigEndian.AppendUint32(o.buf, uint32(code))
}

func (o *output) appendGoAway(last uint32, code http2.ErrCode, debug string) {
	o.appendFrameHeader(8+len(debug), http2.FrameGoAway, 0, 0)
	o.buf = binary.BigEndian.AppendUint32(o.buf, last)
	o.buf = binary.BigEndian.AppendUint32(o.buf, uint32(code))
	o.buf = append(o.buf, debug...)
}

// beginFrame starts a frame whose payload the caller appends to buf; endFrame fills in the frame's
// length.
func (o *output) beginFrame(t http2.FrameType, id uint32) (at int) {
	at = len(o.buf)
	o.appendFrameHeader(0, t, 0, id)
	return at
}

// endFrame fills in the length and the flags of the last frame, which begins at buf[at]. It also
// marks the end of a header block, and splits a block that exceeds the client's frame size.
func (o *output) endFrame(at int, flags http2.Flags) {
	// Bytes 0 to 2 of a frame header are the length, byte 3 is the type, and byte 4 has the flags.
	header := o.buf[at : at+frameHeader]
	length := len(o.buf) - at - frameHeader
	if http2.FrameType(header[3]) == http2.FrameHeaders {
		if length > o.peerMaxFrame {
			o.splitHeaders(at, flags)
			return
		}
		flags |= http2.FlagHeadersEndHeaders
	}

	header[0], header[1], header[2] = byte(length>>16), byte(length>>8), byte(length)
	header[4] = byte(flags)
}

// beginData starts or continues a DATA frame for n bytes. It continues the last frame in buf if
// that is DATA of the same stream and the bytes fit.
func (o *output) beginData(id uint32, n int) (at int) {
	if t := o.lastData; t.endsBuffer(id, len(o.buf)) && t.end-t.begin-frameHeader+n <= maxFrame {
		return t.begin
	}
	return o.beginFrame(http2.FrameData, id)
}

// endData completes the frame that beginData has returned.
func (o *output) endData(at int) {
	o.endFrame(at, 0)
	o.lastData = lastDataFrame{binary.BigEndian.Uint32(o.buf[at+5:]), at, len(o.buf)}
}

// endStream ends a stream. If the stream's last DATA frame is still at the end of buf, it sets the
// flag on that frame. Otherwise it appends an empty DATA frame with the flag.
func (o *output) endStream(id uint32) {
	if t := o.lastData; t.endsBuffer(id, len(o.buf)) {
		o.buf[t.begin+4] |= byte(http2.FlagDataEndStream)
		o.lastData = lastDataFrame{}
		return
	}
	o.appendFrameHeader(0, http2.FrameData, http2.FlagDataEndStream, id)
}

// splitHeaders replaces the HEADERS frame that begins at buf[at] by smaller frames: one
// HEADERS frame, followed by CONTINUATION frames. The header block must not be empty.
func (o *output) splitHeaders(at int, flags http2.Flags) {
	// Take the frame out of buf. The block is copied, because the new frames overwrite it.
	id := binary.BigEndian.Uint32(o.buf[at+5:]) // a frame header ends with the stream ID
	block := append([]byte(nil), o.buf[at+frameHeader:]...)
	o.buf = o.buf[:at]

	frameType := http2.FrameHeaders
	for len(block) > 0 {
		part := block[:min(len(block), o.peerMaxFrame)]
		block = block[len(part):]
		if len(block) == 0 {
			flags |= http2.FlagHeadersEndHeaders
		}

		o.appendFrameHeader(len(part), frameType, flags, id)
		o.buf = append(o.buf, part...)
		frameType, flags = http2.FrameContinuation, 0 // only the HEADERS frame may end the stream
	}
}

// hpackTable mirrors the HPACK table (RFC 7541) of the client's decoder. The server adds only two
// fields to the table, which all responses share. It adds none if the table is disabled. All other
// fields are sent as literals without indexing.
type hpackTable struct {
	disabled     bool // the client's table is smaller than RFC 9113's default, so it is not used
	clearPending bool // the next header block must set the table's size to 0

	// contentType and statusOK are the indices of the two fields in the table, or 0 for a field
	// that is not added yet.
	contentType int
	statusOK    int
}

const (
	// Indices of RFC 7541's static table.
	staticStatus200   = 8
	staticContentType = 31
	firstDynamic      = 62

	// addToTable marks a literal field that the client also adds to its table (RFC 7541, 6.2.1).
	// The lower bits of its byte are the index of the name, or 0 if the name follows.
	addToTable = 0x40
)

// setSize applies the client's SETTINGS_HEADER_TABLE_SIZE.
func (t *hpackTable) setSize(n uint32) {
	if n < 4096 && !t.disabled {
		t.disabled, t.clearPending = true, true
		t.contentType, t.statusOK = 0, 0
	}
}

// beginHeaderBlock starts a header block. It appends an update of the table's size if one is due.
func (o *output) beginHeaderBlock() {
	if o.table.clearPending {
		o.table.clearPending = false
		o.buf = append(o.buf, 0x20) // dynamic table size update to 0
	}
}

func (o *output) appendIndexed(i int) { o.buf = append(o.buf, 0x80|byte(i)) }

// appendStatus appends :status.
func (o *output) appendStatus(code int) {
	if code == 200 {
		o.appendIndexed(staticStatus200)
		return
	}
	o.buf = append(o.buf, staticStatus200) // literal without indexing, name 8
	o.appendString([]byte{byte('0' + code/100), byte('0' + code/10%10), byte('0' + code%10)})
}

const grpcContentType = "application/grpc"

// appendResponseHeaders appends the two fields with which each response begins: :status and
// content-type. The first response with the usual content type adds that field to the HPACK table,
// and later responses send only its index.
func (o *output) appendResponseHeaders(contentType string) {
	o.appendIndexed(staticStatus200)

	table := &o.table
	switch {
	case contentType != grpcContentType || table.disabled:
		o.appendLiteral("content-type", contentType)
	case table.contentType > 0: // the table has the field
		o.appendIndexed(table.contentType)
	default:
		o.buf = append(o.buf, addToTable|staticContentType)
		o.appendString([]byte(grpcContentType))

		// A new field gets the lowest dynamic index, and an older field moves up by one.
		table.contentType = firstDynamic
		if table.statusOK > 0 {
			table.statusOK++
		}
	}
}

// appendStatusOK appends grpc-status 0. Unless the HPACK table is disabled, the first call adds the
// field to the table, and later calls send only its index.
func (o *output) appendStatusOK() {
	table := &o.table
	switch {
	case table.disabled:
		o.appendLiteral("grpc-status", "0")
	case table.statusOK > 0: // the table has the field
		o.appendIndexed(table.statusOK)
	default:
		o.buf = append(o.buf, addToTable) // the name and the value follow
		o.appendString([]byte("grpc-status"))
		o.appendString([]byte("0"))

		// A new field gets the lowest dynamic index. So the content type moves up by one, if it is
		// in the table already.
		table.statusOK = firstDynamic
		if table.contentType > 0 {
			table.contentType++
		}
	}
}

// appendLiteral appends a field as a literal without indexing.
func (o *output) appendLiteral(name, value string) {
	o.buf = append(o.buf, 0)
	o.appendString([]byte(name))
	o.appendString([]byte(value))
}

// appendString appends s as an HPACK string literal without Huffman coding: its length, and then
// its bytes (RFC 7541, sections 5.1 and 5.2).
func (o *output) appendString(s []byte) {
	n := len(s)

	// A length below 127 fits the first byte. Otherwise that byte is 127, and n-127 follows in
	// groups of 7 bits, lowest first. The high bit says that another group follows.
	if n < 127 {
		o.buf = append(o.buf, byte(n))
	} else {
		o.buf = append(o.buf, 127)
		for n -= 127; n >= 128; n >>= 7 {
			o.buf = append(o.buf, byte(n)|0x80)
		}
		o.buf = append(o.buf, byte(n))
	}
	o.buf = append(o.buf, s...)
}

// appendError appends the fields of a status that is not OK.
func (o *output) appendError(s *status.Status) {
	o.appendLiteral("grpc-status", strconv.Itoa(int(s.Code())))
	o.appendLiteral("grpc-message", percentEncode(s.Message()))
	if p := s.Proto(); len(p.GetDetails()) > 0 {
		if b, err := proto.Marshal(p); err == nil { // the details come from a Status, so they can be encoded
			o.appendLiteral("grpc-status-details-bin", base64.RawStdEncoding.EncodeToString(b))
		}
	}
}

// appendMetadata appends the metadata that a handler has set, as header fields sorted by name. As
// gRPC requires, a value is encoded in base64 if its name ends in "-bin".
func (o *output) appendMetadata(md metadata.MD) {
	if len(md) == 0 {
		return
	}

	names := make([]string, 0, len(md))
	for name := range md {
		names = append(names, name)
	}
	slices.Sort(names)

	for _, name := range names {
		if isReservedField(name) {
			continue // the transport sets these fields itself
		}
		for _, v := range md[name] {
			if strings.HasSuffix(name, "-bin") {
				v = base64.RawStdEncoding.EncodeToString([]byte(v))
			}
			o.appendLiteral(name, v)
		}
	}
}

// isReservedField reports whether only the transport may set a field, as in grpc-go.
func isReservedField(name string) bool {
	if strings.HasPrefix(name, ":") {
		return true
	}
	switch name {
	case "content-type", "user-agent", "grpc-message-type", "grpc-encoding", "grpc-message", "grpc-status",
		"grpc-timeout", "te":
		return true
	}
	return false
}
