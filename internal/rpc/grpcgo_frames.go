package rpc

import (
	"encoding/binary"
	"errors"
	"net"
	"os"
	"reflect"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/net/http2"
	"google.golang.org/grpc"

	"github.com/dolmen-io/dolmen/internal/request"
)

const (
	frameHeaderSize   = 9     // RFC 9113, 4.1
	windowUpdateSize  = 4     // RFC 9113, 6.9
	initialConnWindow = 65535 // RFC 9113, 6.9.2
)

// frameConn is a connection that grpc-go serves. It follows the frames in both directions, so that
// responses can be aborted if clients read them too slowly. grpc-go neither reports how much of a
// response was sent, nor has a function that ends one.
type frameConn struct {
	net.Conn

	// Only Read uses received, and only Write uses written.
	received, written frameScanner

	window  atomic.Int64 // flow-control window of the connection for what the client receives
	sent    atomic.Int64 // bytes written
	writing atomic.Bool  // a Write is in progress

	// responseCount is the number of elements in mu.responses, for reads without the lock. aborted
	// is set once any response was aborted.
	responseCount atomic.Int64
	aborted       atomic.Bool

	// uploads has the *request.Claim of each stream whose message is being read. uploadCount is
	// their number.
	uploads     sync.Map
	uploadCount atomic.Int64

	mu struct {
		sync.Mutex
		responses map[uint32]*frameDelivery // by stream
		resets    []uint32                  // streams that grpc-go is to reset
		woken     bool                      // the read deadline is set to let Read return a reset
	}

	// injected is the rest of an injected frame, which Read returns next. Only Read uses it.
	injected []byte
}

func newFrameConn(conn net.Conn) *frameConn {
	c := &frameConn{Conn: conn, received: frameScanner{preface: len(preface)}}
	c.window.Store(initialConnWindow)
	c.mu.responses = map[uint32]*frameDelivery{}
	return c
}

// RemoteAddr implements net.Conn.
func (c *frameConn) RemoteAddr() net.Addr { return taggedAddr{c.Conn.RemoteAddr(), c} }

// frameDelivery is the response on a stream of a frameConn.
type frameDelivery struct {
	conn   *frameConn
	stream uint32

	// conn.mu guards size, sent and aborted.
	size    int64 // bytes of the response, as reserved
	sent    int64
	aborted bool
}

// follow returns the request.Delivery of a response that is about to be sent.
func (c *frameConn) follow(stream uint32, size int64) request.Delivery {
	c.mu.Lock()
	defer c.mu.Unlock()
	d := c.mu.responses[stream]
	if d == nil {
		d = &frameDelivery{conn: c, stream: stream}
		c.mu.responses[stream] = d
		c.responseCount.Add(1)
	}
	d.size = size
	return d
}

// Progress implements request.Delivery.
func (d *frameDelivery) Progress() request.Progress {
	c := d.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	return request.Progress{
		// An Unsent of 0 would mean that nothing is left to send.
		Sent:             d.sent,
		Unsent:           max(d.size-d.sent, 1),
		ConnectionSent:   c.sent.Load(),
		AwaitsConnection: c.writing.Load() || c.window.Load() <= 0,
	}
}

// Abort implements request.Delivery. grpc-go resets a stream on which it receives an invalid frame,
// so Read returns such a frame. If that has not helped, the connection is closed.
func (d *frameDelivery) Abort(closeConnection bool) {
	c := d.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	if closeConnection || d.aborted {
		_ = c.Close() // grpc-go notices it
		return
	}

	d.aborted, c.mu.woken = true, true
	c.aborted.Store(true)
	c.mu.resets = append(c.mu.resets, d.stream)
	_ = c.SetReadDeadline(time.Unix(1, 0)) // it fails only if the connection is gone
}

// Read implements net.Conn. Between two frames of the client, it returns the frames that make
// grpc-go reset aborted streams. The read deadline that Abort sets only interrupts a waiting Read,
// so its error is not returned.
func (c *frameConn) Read(p []byte) (int, error) {
	for {
		// c.injected is the unread rest of an injected frame. Such a frame must not split a frame
		// of the client, and is returned completely before further bytes of the client.
		if len(c.injected) == 0 && c.received.betweenFrames() {
			c.injected = c.nextReset()
		}
		if len(c.injected) > 0 {
			n := copy(p, c.injected)
			c.injected = c.injected[n:]
			return n, nil
		}

		n, err := c.Conn.Read(p)
		c.received.scan(p[:n], c.onReceived)

		// If the deadline of Abort has interrupted the read, clear it and look for a reset again.
		timedOut := n == 0 && errors.Is(err, os.ErrDeadlineExceeded)
		if interruptedByAbort := timedOut && c.clearWake(); interruptedByAbort {
			continue
		}
		return n, err
	}
}

// nextReset returns a frame that makes grpc-go reset a stream: a WINDOW_UPDATE with the increment 0
// (RFC 9113, 6.9). It returns nil if no stream has to be reset.
func (c *frameConn) nextReset() []byte {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.mu.resets) == 0 {
		return nil
	}

	// The frame has the length 4 in three bytes, the type, no flags, the stream, and the increment.
	b := []byte{0, 0, 4, byte(http2.FrameWindowUpdate), 0}
	b = binary.BigEndian.AppendUint32(b, c.mu.resets[0])
	c.mu.resets = c.mu.resets[1:]
	return append(b, 0, 0, 0, 0)
}

// clearWake removes the read deadline of Abort. It returns false if there is none.
func (c *frameConn) clearWake() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	woken := c.mu.woken
	c.mu.woken = false
	return woken && c.SetReadDeadline(time.Time{}) == nil
}

// countUpload reports the data that arrives on a stream to its claim, until stop is called.
func (c *frameConn) countUpload(stream uint32, claim *request.Claim) (stop func()) {
	c.uploads.Store(stream, claim)
	c.uploadCount.Add(1)
	return func() {
		c.uploads.Delete(stream)
		c.uploadCount.Add(-1)
	}
}

// onReceived records the client's updates of the connection window, its uploads, and the streams
// that it has reset. part is the next piece of the frame's payload.
func (c *frameConn) onReceived(f *frameScanner, part []byte) {
	switch {
	case f.kind == http2.FrameWindowUpdate && f.stream == 0 && f.length == windowUpdateSize:
		// The payload is the increment, which may arrive in parts. Its first bit is reserved. If
		// the frame has another length, grpc-go ends the connection.
		var increment [windowUpdateSize]byte
		copy(increment[f.offset:], part)
		c.window.Add(int64(binary.BigEndian.Uint32(increment[:]) & (1<<31 - 1)))
	case f.kind == http2.FrameData && c.uploadCount.Load() > 0:
		if claim, found := c.uploads.Load(f.stream); found {
			claim.(*request.Claim).AddReceived(len(part))
		}
	case f.kind == http2.FrameRSTStream:
		c.forget(f.stream)
	}
}

// Write implements net.Conn. It follows the frames that it writes; see onWritten.
func (c *frameConn) Write(p []byte) (int, error) {
	if c.aborted.Load() {
		p = slices.Clone(p) // onWritten may change it
	}
	c.written.scan(p, c.onWritten)

	c.writing.Store(true)
	defer c.writing.Store(false)
	n, err := c.Conn.Write(p)
	c.sent.Add(int64(n))
	return n, err
}

// onWritten is called for each part of an outgoing frame's payload. It updates the connection's
// flow-control window and the progress of the stream's response. It may overwrite part, see
// updateResponse.
func (c *frameConn) onWritten(f *frameScanner, part []byte) {
	// DATA uses up the connection's flow-control window. A frame may come in several parts, so
	// subtract its whole length at the first part.
	if f.kind == http2.FrameData && f.offset == 0 {
		c.window.Add(-int64(f.length))
	}

	if c.responseCount.Load() == 0 { // c.mu.responses is empty, so the lock is not needed
		return
	}
	c.updateResponse(f, part)

	// Forget the response after its last frame. END_STREAM has the same bit in DATA and HEADERS.
	hasEndFlag := (f.kind == http2.FrameData || f.kind == http2.FrameHeaders) && f.flags.Has(http2.FlagDataEndStream)
	endsStream := hasEndFlag || f.kind == http2.FrameRSTStream
	isLastPart := f.offset+len(part) == f.length
	if endsStream && isLastPart {
		c.forget(f.stream)
	}
}

// updateResponse counts a part of an outgoing DATA frame as sent for the response on its stream. If
// the frame is instead the reset of an aborted response, it overwrites the error code in part with
// ENHANCE_YOUR_CALM, which clientv3 reports as codes.ResourceExhausted. It ignores streams that
// have no response in c.mu.responses.
func (c *frameConn) updateResponse(f *frameScanner, part []byte) {
	c.mu.Lock()
	defer c.mu.Unlock()
	d := c.mu.responses[f.stream]
	if d == nil {
		return
	}

	switch {
	case f.kind == http2.FrameData:
		d.sent += int64(len(part))
	case f.kind == http2.FrameRSTStream && d.aborted:
		// The payload of RST_STREAM is the error code, and part begins at f.offset in it.
		code := binary.BigEndian.AppendUint32(nil, uint32(http2.ErrCodeEnhanceYourCalm))
		copy(part, code[f.offset:])
	}
}

// forget stops following the response on a stream that has ended.
func (c *frameConn) forget(stream uint32) {
	if c.responseCount.Load() == 0 {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.mu.responses[stream] != nil {
		delete(c.mu.responses, stream)
		c.responseCount.Add(-1)
	}
}

// frameScanner finds the frames in one direction of a connection.
type frameScanner struct {
	preface int // bytes before the first frame

	header      [frameHeaderSize]byte
	headerBytes int // how many bytes of header have arrived

	// The frame whose payload follows, and the number of bytes of it that were seen.
	kind           http2.FrameType
	flags          http2.Flags
	stream         uint32
	length, offset int
	inHeaderBlock  bool // CONTINUATION must follow
}

// betweenFrames reports whether a frame may be inserted after the scanned bytes.
func (f *frameScanner) betweenFrames() bool {
	return f.preface == 0 && f.headerBytes == 0 && !f.inHeaderBlock
}

// scan scans further bytes of the connection. It calls visit for each part of a payload, and once
// for a frame without one.
func (f *frameScanner) scan(p []byte, visit func(f *frameScanner, part []byte)) {
	// Skip the client's preface, which is no frame.
	skipped := min(f.preface, len(p))
	f.preface -= skipped
	p = p[skipped:]

	for len(p) > 0 {
		if hasHeader := f.headerBytes == frameHeaderSize; hasHeader {
			p = f.scanPayload(p, visit)
			continue
		}

		// Collect the header, which may be split over several calls.
		n := copy(f.header[f.headerBytes:], p)
		p = p[n:]
		f.headerBytes += n
		if f.headerBytes < frameHeaderSize {
			return
		}
		f.beginFrame()

		// A frame without a payload is already complete. Visit it now, because p may be empty.
		if f.length == 0 {
			p = f.scanPayload(p, visit)
		}
	}
}

// scanPayload calls visit with the bytes of p that belong to the payload of the current frame, and
// returns the rest of p.
func (f *frameScanner) scanPayload(p []byte, visit func(f *frameScanner, part []byte)) (rest []byte) {
	part := p[:min(len(p), f.length-f.offset)]
	visit(f, part)
	f.offset += len(part)
	if f.offset == f.length {
		f.headerBytes = 0 // the frame is complete, and the next header follows
	}
	return p[len(part):]
}

// beginFrame decodes the header of a frame (RFC 9113, 4.1).
func (f *frameScanner) beginFrame() {
	h := f.header[:]
	f.length, f.offset = int(h[0])<<16|int(h[1])<<8|int(h[2]), 0
	f.kind, f.flags, f.stream = http2.FrameType(h[3]), http2.Flags(h[4]), binary.BigEndian.Uint32(h[5:])&(1<<31-1)
	if f.kind == http2.FrameHeaders || f.kind == http2.FrameContinuation {
		f.inHeaderBlock = !f.flags.Has(http2.FlagHeadersEndHeaders)
	}
}

// taggedAddr is the remote address of a connection of grpc-go. It carries the connection for code
// that has only the context of a request or of the connection.
type taggedAddr struct {
	net.Addr
	conn *frameConn
}

// grpcStreamID returns the HTTP/2 stream of a request that grpc-go serves. grpc-go does not export
// it.
func grpcStreamID(stream grpc.ServerTransportStream) uint32 {
	return uint32(reflect.ValueOf(stream).Elem().FieldByName("id").Uint())
}
