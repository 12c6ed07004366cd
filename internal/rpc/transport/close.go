package transport

import (
	"encoding/binary"
	"errors"
	"slices"

	"golang.org/x/net/http2"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/request"
)

// closeStream closes a stream, so that nothing is received or sent on it afterwards. It releases
// the stream's share of the connection's limits, and ends the handler's context. A handler that
// still uses the stream gets why as its error. Called with the lock; further calls do nothing.
func (c *conn) closeStream(st *stream, why error) {
	if st.closed != nil {
		return
	}
	st.closed = why

	if st.outbox.queued {
		c.mu.out.queue.closed++ // fillOutput removes the stream from the queue
	}

	// Remember that the client has ended its side, because further data is then an error.
	if st.inbox.ended {
		c.mu.endedStreams.clientEnded.add(st.id)
	}

	// Stop counting the stream, its header and its incomplete message against the limits.
	delete(c.mu.streams, st.id)
	c.mu.headerBytes -= st.weight
	c.mu.partialBytes -= st.inbox.incoming.smallBytes()

	// The complete messages are kept only for a streaming call whose response has finished.
	// Goroutines of its handler may still read them.
	isStreamingCall := st.method != nil && st.method.unary == nil
	keepMessages := isStreamingCall && errors.Is(why, errFinished)
	st.closeInbox(keepMessages)

	st.discardQueued()         // the unsent part of the response
	chans.Wake(st.inbox.ready) // wake nextMessage, which returns the reason

	st.dropUnreadFields()
	if st.handler.cancel != nil {
		st.handler.cancel()
	}

	if c.mu.finalGoAwaySent && c.idleLocked() {
		c.wakeWriter() // this was the last stream of a drained connection, which the writer ends
	}
}

// closeInbox drops the received data of a stream that is being closed, and releases its
// memory. keepMessages keeps the complete messages. Called with the lock.
func (st *stream) closeInbox(keepMessages bool) {
	in := &st.inbox
	if !keepMessages {
		in.messages, in.first, in.queued = nil, [1]message{}, 0
	}

	// The incomplete message and any further data are dropped in every case.
	in.incoming.data, in.discard = nil, true

	st.releaseClaim()
	st.releaseBodyGrant()
}

// dropUnreadFields frees the header fields of a closed stream if no handler will read them. The
// stream itself may stay in a queue for a while. Called with the lock.
func (st *stream) dropUnreadFields() {
	// A handler on a worker has set handler.ctx, and a NonBlockingHandler has early.begun set.
	if handlerBegun := st.handler.ctx != nil || st.early.begun; handlerBegun {
		return
	}

	// Other requests may share the header, so change a copy.
	header := *st.request
	header.fields = nil
	st.request = &header
}

var (
	errReset    = status.Error(codes.Canceled, "the client has cancelled the request")
	errFinished = errors.New("transport: the request has been answered")
)

// endedStreams remembers the last few streams that have ended. The client may have sent frames on
// them before it learned of the end. Such frames arrive within a round trip. The connection's lock
// guards the fields.
type endedStreams struct {
	// clientEnded has streams that the client has ended. A further frame on one of them is an error
	// (RFC 9113, 5.1).
	clientEnded recentIDs

	// toldToStop has streams whose client was told to stop sending, by a ping or a reset.
	toldToStop recentIDs
}

// recentIDs holds the IDs of the last 64 streams that were added.
type recentIDs struct {
	all  [64]uint32
	next int
}

func (r *recentIDs) add(id uint32) {
	r.all[r.next] = id
	r.next = (r.next + 1) % len(r.all)
}

func (r *recentIDs) has(id uint32) bool { return slices.Contains(r.all[:], id) }

// markClientEnded records that the client has ended its side of a closed stream.
func (e *endedStreams) markClientEnded(id uint32) {
	e.clientEnded.add(id)
	if i := slices.Index(e.toldToStop.all[:], id); i >= 0 {
		e.toldToStop.all[i] = 0
	}
}

// hasClientEnded reports whether the client has ended its side of a closed stream.
func (e *endedStreams) hasClientEnded(id uint32) bool { return e.clientEnded.has(id) }

// resetLocked sends a reset for a stream with an error. Frames of the stream that are still in
// flight are ignored. Called with the lock.
func (c *conn) resetLocked(id uint32, code http2.ErrCode) {
	c.mu.out.appendReset(id, code)
	c.mu.endedStreams.toldToStop.add(id)
	c.wakeWriter()
}

// closeFinished closes a stream whose response is complete, and tells the client to stop sending if
// its request may not be complete. Called with the lock.
func (st *stream) closeFinished() {
	c := st.c
	if !st.inbox.ended && !st.hasWholeRequest() {
		c.stopUpload(st.id)
	}
	c.flood.earned.Add(repliesToEnd)
	c.closeStream(st, errFinished)
}

// hasWholeRequest reports whether the request is complete except for the flag that ends the
// client's side.
func (st *stream) hasWholeRequest() bool {
	in := &st.inbox
	switch {
	case st.web:
		return in.bodyLeft == 0
	case st.method == nil || st.method.unary == nil && st.method.stream.ClientStreams:
		return false
	}
	return in.hasMessage && in.incoming.prefixLen == 0 && in.err == nil
}

// stopUpload tells a client that it need not send the rest of a request that was answered (RFC
// 9113, 8.1). That takes a reset. But curl and older versions of Envoy drop a response that they
// have not processed when the reset arrives. So stopUpload only sends a ping. Its reply shows that
// the client has read the response, and resetAfterRead then sends the reset. Called with the lock.
func (c *conn) stopUpload(id uint32) {
	if c.mu.endedStreams.toldToStop.has(id) || len(c.mu.out.buf) > maxUnsent {
		return
	}
	c.mu.endedStreams.toldToStop.add(id)
	c.mu.out.appendPing(pingRequest, stopUploadPing(id))
	c.flood.earned.Add(1)
	c.responseReady()
}

// stopUploadPing returns the data of the ping that stopUpload sends for a stream.
func stopUploadPing(id uint32) (data [8]byte) {
	copy(data[:], "read")
	binary.BigEndian.PutUint32(data[4:], id)
	return data
}

// resetAfterRead resets a stream after its client has read the response. It does nothing if the
// client has ended its side meanwhile, because a closed stream must not be reset (RFC 9113, 5.1).
func (c *conn) resetAfterRead(id uint32) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if id != 0 && c.mu.endedStreams.toldToStop.has(id) && len(c.mu.out.buf) <= maxUnsent {
		c.mu.out.appendReset(id, http2.ErrCodeNo)
		c.wakeWriter()
	}
}

// errSlowReader ends a response whose client reads it too slowly. Clients see the reset or the
// GOAWAY. It has the code that they give to the reset.
var errSlowReader = status.Error(codes.ResourceExhausted, "transport: the client reads the response too slowly")

// slowReaderReason is the text of the GOAWAY that ends a stuck connection.
const slowReaderReason = "responses are read too slowly"

// Progress implements request.Delivery.
func (st *stream) Progress() request.Progress {
	st.c.mu.Lock()
	defer st.c.mu.Unlock()
	return request.Progress{
		Sent: st.outbox.sent, Unsent: st.outbox.pendingBytes, ConnectionSent: st.c.nc.sent.Load(),
		AwaitsConnection: st.outbox.window > 0 || st.c.mu.out.window <= 0,
	}
}

// Abort implements request.Delivery. clientv3 reports the reset as codes.ResourceExhausted.
func (st *stream) Abort(closeConnection bool) {
	c := st.c
	c.mu.Lock()
	defer c.mu.Unlock()

	switch {
	case st.closed != nil:
	case closeConnection:
		c.failLocked(&goAwayError{http2.ErrCodeEnhanceYourCalm, slowReaderReason})
	default:
		c.resetLocked(st.id, http2.ErrCodeEnhanceYourCalm)
		c.closeStream(st, errSlowReader)
	}
}

// Progress implements request.Delivery.
func (w *webWriter) Progress() request.Progress { return w.st.Progress() }

// Abort implements request.Delivery.
func (w *webWriter) Abort(closeConnection bool) { w.st.Abort(closeConnection) }
