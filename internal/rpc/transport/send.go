package transport

import (
	"context"
	"errors"
	"net/http"

	"golang.org/x/net/http2"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/protocol/refusal"
)

// queueData adds bytes to the data that the stream has to send, and queues the stream. Called with
// the lock.
func (st *stream) queueData(p piece) {
	if st.closed != nil || len(p.data) == 0 {
		return
	}
	st.outbox.pending = append(st.outbox.pending, p)
	st.outbox.pendingBytes += int64(len(p.data))
	st.c.mu.out.queue.held += int64(len(p.data))
	st.enqueue()
	st.c.responseReady()
}

// enqueue adds the stream to those that wait for their turn to send. Called with the lock.
func (st *stream) enqueue() {
	if !st.outbox.queued {
		st.outbox.queued = true
		st.c.mu.out.queue.streams = append(st.c.mu.out.queue.streams, st)
	}
}

// requeue queues a stream again after its flow-control window has grown. Called with the lock.
func (st *stream) requeue() {
	if st.outbox.window > 0 && st.outbox.pendingBytes > 0 {
		st.enqueue()
	}
}

// responseReady wakes the writer, unless a batch is about to add more responses and wakes it
// afterwards. Called with the lock.
func (c *conn) responseReady() {
	c.mu.respondedSincePing, c.mu.hasResponse = true, true
	c.framesReady()
}

// framesReady wakes the writer, unless a batch holds it. The end of the batch then wakes it. The
// reader ends its batch before it waits for the client. Called with the lock.
func (c *conn) framesReady() {
	if c.mu.writeHolds == 0 {
		c.wakeWriter()
	}
}

// fillOutput moves data from the waiting streams to the output buffer, one frame per stream and
// turn, as far as the flow-control windows and maxReady allow. Called with the lock.
func (c *conn) fillOutput() {
	o := &c.mu.out
	for len(o.queue.streams) > 0 && len(o.buf) < maxReady {
		// While the connection's window is used up, a pass over the queue can send no data. It can
		// only remove closed streams. So make such a pass only if at least half of the queued
		// streams are closed. Otherwise a client that keeps its windows shut could make the server
		// scan the queue again and again.
		manyClosed := 2*o.queue.closed >= len(o.queue.streams)
		if o.window <= 0 && !manyClosed {
			break
		}

		if progress := o.passOverQueue(); !progress {
			return // nothing can be sent until a window grows
		}
	}

	if len(o.queue.streams) == 0 {
		o.queue.streams = nil // release the backing array
	}
}

// passOverQueue gives each stream in the send queue one turn to send a frame, and removes those
// that are closed, done or waiting for their own window. It stops early when it has filled the
// buffer or used up the connection's window. It reports whether a stream has sent something or left
// the queue. Called with the lock.
func (o *output) passOverQueue() (progress bool) {
	// If the connection's window is used up from the start, the purpose of the pass is to remove
	// closed streams. The lack of window must then not stop it.
	hadWindow := o.window > 0
	for range len(o.queue.streams) {
		usedUpWindow := hadWindow && o.window <= 0
		if len(o.buf) >= maxReady || usedUpWindow {
			break
		}

		st := o.queue.pop()
		staysQueued, sent := st.sendFrame()
		if sent || !staysQueued {
			progress = true
		}
		if staysQueued {
			// Requeue at the end, so that the other streams come first, also in the next pass.
			o.queue.streams = append(o.queue.streams, st)
			continue
		}

		st.outbox.queued = false
		if st.closed != nil { // closeStream has counted it among the closed streams in the queue
			o.queue.closed--
		}
	}
	return progress
}

// sendFrame writes one DATA frame of the stream to the output buffer, as large as the flow-control
// windows allow. After the last data of a finished response, it also writes the end of the stream.
// staysQueued is true if the stream needs another turn in the send queue. sent is false if the
// stream is closed or waits for a window. Called with the lock.
func (st *stream) sendFrame() (staysQueued, sent bool) {
	o, box := &st.c.mu.out, &st.outbox
	if st.closed != nil {
		return false, false
	}

	if box.pendingBytes > 0 {
		if box.window <= 0 {
			return false, false // requeue queues the stream again when its own window grows
		}
		n := min(box.pendingBytes, box.window, o.window, st.maxDataFrame())
		if n <= 0 {
			return true, false // the stream waits in the queue for the connection's window
		}

		st.writeDataFrame(n)
		if box.pendingBytes > 0 {
			return true, true
		}
	}

	// All queued data is written, so the stream leaves the queue.
	box.pending = nil
	if box.finished {
		st.writeStreamEnd()
	}
	return false, true
}

// maxDataFrame returns the size of the stream's next DATA frame if no window limits it. The stream
// must have pending data. grpc-go ends a frame with its message, and never exceeds maxFrame.
func (st *stream) maxDataFrame() int64 {
	switch box := &st.outbox; {
	case box.sharesFrames:
		return int64(st.c.mu.out.peerMaxFrame)
	case box.parts != nil: // all pending data belongs to one message
		return maxFrame
	default:
		return int64(min(len(box.pending[0].data), maxFrame))
	}
}

// beginData starts a DATA frame for n bytes, or continues the last one if the client accepts that.
func (st *stream) beginData(n int) (at int) {
	if st.outbox.sharesFrames {
		return st.c.mu.out.beginData(st.id, n)
	}
	return st.c.mu.out.beginFrame(http2.FrameData, st.id)
}

// writeDataFrame moves n pending bytes to a DATA frame in the output buffer, and deducts them from
// the windows of the stream and of the connection. Called with the lock.
func (st *stream) writeDataFrame(n int64) {
	o, box := &st.c.mu.out, &st.outbox
	st.openResponse()
	o.grow(frameHeader + int(n))
	at := st.beginData(int(n))
	endsSlice := box.moveTo(o, int(n))
	o.endData(at)

	box.window -= n
	o.window -= n

	// A client replies to data with frames such as window updates. Give it credit for such replies,
	// so that they do not count against the flood limit.
	//
	// A frame earns no credit if it is small and ends in the middle of a slice of box.pending: a
	// tiny window has then cut it short. Otherwise a client could send tiny window updates without
	// end, because each would cause a frame whose credit pays for the next update.
	cutShort := n < smallPiece && !endsSlice
	if !cutShort {
		st.c.flood.earned.Add(repliesToData + n/bytesPerReply)
	}

	st.c.mu.respondedSincePing = true // the client may ping again
	st.dequeueBytes(n)
}

// moveTo moves the next n unsent bytes from the slices in box.pending to the output buffer. n must
// not exceed box.pendingBytes, and the caller must subtract n from that field. endsSlice reports
// whether the n bytes end exactly at the end of one of the slices.
func (box *outbox) moveTo(o *output, n int) (endsSlice bool) {
	for n > 0 {
		// pendingBytes also counts the bytes that box.parts has not encoded yet. If pending is
		// empty, the rest of the n bytes must be among those.
		if len(box.pending) == 0 {
			box.encodeNextPart()
		}

		first := &box.pending[0]
		moved := first.data[:min(n, len(first.data))]
		o.buf = append(o.buf, moved...)
		n -= len(moved)
		first.data = first.data[len(moved):]
		if len(first.data) > 0 {
			return false // n is used up within this slice
		}
		o.buffers.put(first.pooled)
		*first = piece{}
		box.pending = box.pending[1:]
	}
	return true
}

// dequeueBytes records that n bytes are no longer pending, and wakes a sender that waits for the
// stream's quota.
func (st *stream) dequeueBytes(n int64) {
	st.outbox.pendingBytes -= n
	st.outbox.sent += n
	st.c.mu.out.queue.held -= n

	if st.outbox.pendingBytes == 0 {
		st.releaseResponse()
	}
	if st.outbox.pendingBytes <= streamQuota {
		chans.Wake(st.outbox.quotaFreed)
	}
}

// discardQueued discards the unsent data of the stream.
func (st *stream) discardQueued() {
	st.outbox.pending, st.outbox.parts = nil, nil
	st.dequeueBytes(st.outbox.pendingBytes)
}

// sendData queues a message of a stream, and then blocks while more than streamQuota bytes of the
// stream are unsent. If the stream is closed, the message is dropped and sendData returns an error.
// It also returns an error if ctx ends during the wait, but the message then stays queued.
func (st *stream) sendData(ctx context.Context, p piece) error {
	c := st.c
	c.mu.Lock()
	st.queueData(p) // does nothing if the stream is closed, which the loop reports

	for { // each iteration begins with the lock held
		if err := st.closed; err != nil {
			c.mu.Unlock()
			if errors.Is(err, errFinished) { // the caller sends after the end of the response
				return status.Error(codes.Internal, err.Error())
			}
			return err
		}
		if st.outbox.pendingBytes <= streamQuota {
			c.mu.Unlock()
			return nil
		}

		// Create the channel under the lock, so that dequeueBytes cannot miss this sender.
		if st.outbox.quotaFreed == nil {
			st.outbox.quotaFreed = make(chan struct{}, 1)
		}
		c.mu.Unlock()
		select {
		case <-st.outbox.quotaFreed:
		case <-ctx.Done():
			return status.FromContextError(ctx.Err()).Err()
		}
		c.mu.Lock()
	}
}

// openResponseLocked writes the header of the response, once. Called with the locks of the
// connection and of meta.
func (st *stream) openResponseLocked() {
	if st.outbox.headers {
		return
	}
	st.outbox.headers = true
	if st.web {
		return // webWriter.sendHeader writes the header itself
	}

	o := &st.c.mu.out
	at := o.beginFrame(http2.FrameHeaders, st.id)
	o.beginHeaderBlock()
	o.appendResponseHeaders(st.request.contentType)
	if st.compressor != nil {
		o.appendLiteral("grpc-encoding", st.compressor.Name())
	}
	o.appendMetadata(st.meta.header)
	o.endFrame(at, 0)
}

// openResponse writes the header of the response, once. Called with the connection's lock.
func (st *stream) openResponse() {
	if !st.outbox.headers {
		st.meta.Lock()
		defer st.meta.Unlock()
		st.openResponseLocked()
	}
}

// finish marks the response as complete, with its status; nil is OK. The end of the response is
// written now, or by sendFrame after the data that still waits. Called with the lock.
func (st *stream) finish(s *status.Status) {
	if st.closed != nil || st.outbox.finished {
		return
	}

	st.releaseClaim() // the response has its own budget, and its client may take long to read it
	st.outbox.finished, st.outbox.status = true, s
	if st.outbox.pendingBytes > 0 {
		st.enqueue()
		st.c.responseReady()
		return
	}
	st.writeStreamEnd()
	st.c.responseReady()
}

// writeStreamEnd writes the trailer, or the frame that ends a response that is not gRPC, and closes
// the stream. Called with the lock.
func (st *stream) writeStreamEnd() {
	o := &st.c.mu.out
	switch {
	case !st.web:
		st.writeTrailer()
	case !st.outbox.endedByHeader:
		o.endStream(st.id)
	}
	st.closeFinished()
}

// writeTrailer writes the last frame of a gRPC response, with its status and trailer. If the
// response's header was not sent yet, it goes into the same frame, or into a frame before it if the
// header has metadata. Called with the lock.
func (st *stream) writeTrailer() {
	st.meta.Lock()
	defer st.meta.Unlock()

	if len(st.meta.header) > 0 {
		st.openResponseLocked() // as in grpc-go, a header with metadata gets a frame of its own
	}

	o := &st.c.mu.out
	at := o.beginFrame(http2.FrameHeaders, st.id)
	o.beginHeaderBlock()
	if !st.outbox.headers {
		st.outbox.headers = true
		o.appendResponseHeaders(st.request.contentType)
	}

	if s := st.outbox.status; s.Code() == codes.OK {
		o.appendStatusOK()
		if !st.outbox.sharesFrames {
			o.appendLiteral("grpc-message", "") // as grpc-go does
		}
	} else {
		o.appendError(s)
	}
	o.appendMetadata(st.meta.trailer)
	o.endFrame(at, http2.FlagHeadersEndStream)
}

// respondEarly sends a response that consists only of an error, without a handler. The error is
// plain text if the request is for the HTTP handler (st.web), and otherwise a gRPC status. Called
// with the lock.
func (st *stream) respondEarly(early *earlyResponse) {
	// Only gRPC requests are refused with HTTP status 200. Their error goes into the trailer, like
	// that of a handler. Any other HTTP status needs the header that is written below.
	if early.http == http.StatusOK {
		st.finish(early.grpc)
		return
	}

	o := &st.c.mu.out
	at := o.beginFrame(http2.FrameHeaders, st.id)
	o.beginHeaderBlock()
	o.appendStatus(early.http)
	if early.http == http.StatusTooManyRequests {
		o.appendLiteral("retry-after", refusal.RetryAfter)
	}

	if st.web {
		o.appendLiteral("content-type", "text/plain; charset=utf-8")
		o.endFrame(at, 0)
		st.outbox.headers = true
		if st.request.method != http.MethodHead {
			st.queueData(piece{data: []byte(early.grpc.Message() + "\n")})
		}
		st.finish(nil)
		return
	}

	// For gRPC, this one frame has the header and the status, and ends the stream.
	o.appendLiteral("content-type", st.request.contentTypeOr(grpcContentType))
	o.appendError(early.grpc)
	o.endFrame(at, http2.FlagHeadersEndStream)
	st.outbox.headers = true
	st.closeFinished()
	st.c.responseReady()
}
