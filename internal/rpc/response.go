package rpc

import (
	"context"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"

	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/rpc/transport"
)

// Marshaler is a message that encodes itself: the responses of hot methods, which share bytes with
// the store.
type Marshaler = transport.Marshaler

// PartMarshaler is a Marshaler that can be encoded in parts.
type PartMarshaler = transport.PartMarshaler

// ReservationOf returns the memory that a response has reserved until it is sent, nil for none.
func ReservationOf(response any) *request.Reservation { return transport.ReservationOf(response) }

const (
	// wholeCopies is the number of copies in memory of a response that is encoded as a whole: its
	// key-values, its message, and the message once more if it is compressed.
	wholeCopies = 3

	// jsonCopies is the number of copies in memory of a response that the JSON gateway converts:
	// the message as it was received and as one piece, the decoded message, and its JSON, which is
	// a third longer and is copied while it grows.
	jsonCopies = 5
)

// ResponseCopies returns how many copies of the response to a request are in memory at most.
// inParts says that it is a PartMarshaler.
func ResponseCopies(ctx context.Context, inParts bool) int64 {
	if IsInProcess(ctx) {
		return jsonCopies
	}
	s, ok := grpc.ServerTransportStreamFromContext(ctx).(interface{ EncodesInParts() bool })
	if inParts && ok && s.EncodesInParts() {
		return 1
	}
	return wholeCopies
}

// IsInProcess reports whether a call comes from a part of this process, such as the JSON gateway.
func IsInProcess(ctx context.Context) bool {
	p, ok := peer.FromContext(ctx)
	return ok && p.Addr != nil && isLoopback(p)
}

// SendReserved sends a message on a stream. reservation is the memory that the stream has reserved;
// it may be nil. While the message is being sent, request.Budget may end the stream if the client
// reads too slowly.
func SendReserved(stream grpc.ServerStream, reservation *request.Reservation, message Marshaler) error {
	if reservation != nil {
		if d, ok := grpc.ServerTransportStreamFromContext(stream.Context()).(request.Delivery); ok {
			reservation.Deliver(d)
			defer reservation.EndDelivery()
		}
	}
	return stream.SendMsg(message)
}

// DeliveryWriter is an http.ResponseWriter and the request.Delivery of its response. It works with
// net/http and with our own transport.
type DeliveryWriter struct {
	http.ResponseWriter
	conn         net.Conn // nil if it is not known
	sent, unsent atomic.Int64

	mu struct {
		sync.Mutex
		ended, aborted bool
	}
}

// deliveryPiece is the largest number of bytes that a DeliveryWriter passes on at once.
const deliveryPiece = request.MinDeliveryBytes

// NewDeliveryWriter returns the writer for the response to a request. The handler must call End
// before it returns.
func NewDeliveryWriter(w http.ResponseWriter, r *http.Request) *DeliveryWriter {
	conn, _ := r.Context().Value(webConnKey{}).(net.Conn)
	return &DeliveryWriter{ResponseWriter: w, conn: conn}
}

// Write implements http.ResponseWriter. It passes the data on in pieces, so that Progress shows how
// much of it was sent.
func (w *DeliveryWriter) Write(p []byte) (done int, err error) {
	w.unsent.Store(int64(len(p)))
	for done < len(p) && err == nil {
		var n int
		n, err = w.ResponseWriter.Write(p[done:min(len(p), done+deliveryPiece)])
		done += n
		w.sent.Add(int64(n))
		w.unsent.Add(int64(-n))
	}
	w.unsent.Store(0)
	return done, err
}

// Flush implements http.Flusher.
func (w *DeliveryWriter) Flush() {
	_ = http.NewResponseController(w.ResponseWriter).Flush() // the next Write returns the error
}

// Unwrap returns the writer below, for http.ResponseController.
func (w *DeliveryWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }

// End ends the delivery.
func (w *DeliveryWriter) End() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.mu.ended = true
}

// Progress implements request.Delivery.
func (w *DeliveryWriter) Progress() request.Progress {
	var p request.Progress
	if d, ok := w.ResponseWriter.(request.Delivery); ok {
		p = d.Progress()
	}
	p.Sent, p.Unsent = w.sent.Load(), w.unsent.Load()
	return p
}

// Abort implements request.Delivery. It cuts off a response that has not ended yet. Dolmen's own
// transport does that itself, and gets the call unchanged.
//
// With net/http, the caller cannot tell from Progress whether the connection is stuck, so Abort
// ignores closeConnection and decides itself. The first call lets the write deadline expire, which
// ends an HTTP/1.1 connection or resets an HTTP/2 stream. If the response has still not ended at a
// further call, the socket is blocked, and Abort closes w.conn unless that is nil.
func (w *DeliveryWriter) Abort(closeConnection bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.mu.ended {
		return
	}

	if d, ok := w.ResponseWriter.(request.Delivery); ok { // Dolmen's own transport
		d.Abort(closeConnection)
		return
	}

	if w.mu.aborted && w.conn != nil { // the deadline of an earlier call has not helped
		_ = w.conn.Close() // net/http notices it
		return
	}

	w.mu.aborted = true
	// SetWriteDeadline fails only if the connection is gone.
	_ = http.NewResponseController(w.ResponseWriter).SetWriteDeadline(time.Now())
}
