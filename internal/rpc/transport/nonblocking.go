package transport

import (
	"context"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/request"
)

// Call is a unary request that starts on its connection's reader, without a goroutine for a
// handler. It is also the context of that work. The work must not block, so Done returns nil.
type Call stream

// MaxCallMessage is the largest message of a Call, in bytes. Decoding and copying a larger one
// would delay the other requests of the connection.
const MaxCallMessage = 32 << 10

// earlyStart is the additional state of a stream whose request starts as a Call.
type earlyStart struct {
	// The reader sets message and begun before it calls the NonBlockingHandler. That handler may
	// read the request at any time afterwards.
	message []byte
	begun   bool

	// checked is set by MarkChecked, on the reader and before the handler begins.
	checked bool

	// isRepeated is set by RepeatInHandler, before the handler begins.
	isRepeated bool

	// unused is true if the response is in the output buffer and the connection no longer refers to
	// the stream; see Release.
	unused bool
}

// NonBlockingHandler starts a unary request on its connection's reader. It must not block, because
// the other requests of the connection wait. It either answers the call, now or later, or returns
// false to have the method's handler run on a worker. It must not use a call after passing it to
// another goroutine, which may release the call at any time.
type NonBlockingHandler func(*Call) bool

// Room is the free space in bytes that a NonBlockingHandler needs before and after a message, to
// build another message around it without a copy.
type Room struct{ Headroom, Tailroom int }

// HandleNonBlocking registers d for a method: its requests start on their connections' readers. It
// must be called after RegisterService and before the first Serve.
func (s *Server) HandleNonBlocking(full string, room Room, d NonBlockingHandler) {
	s.methods[full].nonBlocking, s.methods[full].room = d, room
}

// Buffer returns the buffer that holds the message. The message is b[from:]. The method's Room lies
// before the message, and after it up to the capacity of b. The owner of the call may write there.
// If the message arrived in pieces, there is no Room.
func (c *Call) Buffer() (b []byte, from int) {
	if c.inbox.roomBuffer == nil {
		return c.early.message, 0
	}
	return c.inbox.roomBuffer, len(c.inbox.roomBuffer) - len(c.early.message)
}

// Message returns the encoded request. The buffer belongs to the call and is never changed.
func (c *Call) Message() []byte { return c.early.message }

// Field returns the first value of a field of the request's metadata, which must not be binary. ok
// is false if there is none.
func (c *Call) Field(name string) (value string, ok bool) {
	for i := range c.request.fields {
		if f := &c.request.fields[i]; f.Name == name {
			return f.Value, true
		}
	}
	return "", false
}

// LastField returns the last value of a field of the request's metadata, empty without one.
func (c *Call) LastField(name string) string {
	for i := len(c.request.fields) - 1; i >= 0; i-- {
		if f := &c.request.fields[i]; f.Name == name {
			return f.Value
		}
	}
	return ""
}

// Peer returns the address and the TLS state of the client.
func (c *Call) Peer() *peer.Peer {
	p, _ := peer.FromContext(c.c.base)
	return p
}

// ConnectionMemo returns a place in which handlers can remember something about the connection.
func (c *Call) ConnectionMemo() *atomic.Value { return &c.c.memo }

// Deadline implements context.Context. Done is never closed, so the owner of the call must end the
// call at its deadline.
func (c *Call) Deadline() (at time.Time, set bool) { return c.deadline, !c.deadline.IsZero() }

// Done implements context.Context.
func (*Call) Done() <-chan struct{} { return nil }

// Err implements context.Context.
func (*Call) Err() error { return nil }

// IsCanceled reports whether the client has canceled a call that is not answered yet, or its
// connection has ended.
func (c *Call) IsCanceled() bool {
	c.c.mu.Lock()
	defer c.c.mu.Unlock()
	return c.closed != nil
}

// Value implements context.Context. It returns the values of the connection's context.
func (c *Call) Value(key any) any { return c.c.base.Value(key) }

// MustNotBlock marks the context for request.MayBlock.
func (*Call) MustNotBlock() {}

// MarkChecked records that the call has passed the checks that precede its method. If a handler
// answers the call after all, the checks are not repeated.
func (c *Call) MarkChecked() { c.early.checked = true }

type checkedKey struct{}

// Checked reports whether a handler's context is that of a call for which MarkChecked was called.
func Checked(ctx context.Context) bool {
	checked, _ := ctx.Value(checkedKey{}).(bool)
	return checked
}

// Respond ends the call with a message. It may be called once, on any goroutine, and does not
// block. If encoding the message panics, the message's reservation is released, and the caller can
// still Fail the call.
func (c *Call) Respond(v Marshaler) {
	c.charge.Release()

	encoded := false
	defer func() {
		if !encoded {
			ReservationOf(v).Release()
		}
	}()
	(*stream)(c).respondMarshaler(v)
	encoded = true
}

// Release returns the call to the pool and reports true, if the connection has copied its response.
// The transport then no longer reads the message of Respond either. Otherwise Release returns
// false, and the garbage collector frees the call. Only the owner of the call may call Release, as
// its last use of the call.
func (c *Call) Release() bool {
	if !c.early.unused {
		return false
	}
	c.c.srv.streams.Release((*stream)(c))
	return true
}

// AddTo delays the sending of the call's response until the batch is sent, unless the connection
// has something to send earlier. It must be called before the call is answered.
func (c *Call) AddTo(batch *request.ResponseBatch) {
	c.c.mu.Lock()
	defer c.c.mu.Unlock()
	c.c.addTo(batch)
}

// addTo keeps the writer from being woken until the batch is sent. Called with the lock.
func (c *conn) addTo(batch *request.ResponseBatch) {
	if c.mu.batched {
		return // the connection is already in this batch or in another one, which sends the response too
	}
	c.mu.batched = true
	c.mu.writeHolds++
	batch.Add(c.sendBatched)
}

// endBatched ends the write hold of addTo. The batch calls it when it is sent.
func (c *conn) endBatched() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.mu.batched = false
	c.endWriteHold()
}

// RunHandler passes the call to the method's handler, on a worker.
func (c *Call) RunHandler() { c.c.srv.runOnWorker((*stream)(c)) }

// RepeatInHandler is RunHandler for a call whose first attempt has failed.
func (c *Call) RepeatInHandler() {
	c.early.isRepeated = true
	c.RunHandler()
}

type repeatedKey struct{}

// IsRepeated reports whether a handler's context is that of a call from RepeatInHandler.
func IsRepeated(ctx context.Context) bool {
	isRepeated, _ := ctx.Value(repeatedKey{}).(bool)
	return isRepeated
}

// Fail ends the call with an error status. It may be called once, on any goroutine, and does not
// block.
func (c *Call) Fail(s *status.Status) {
	st := (*stream)(c)
	st.charge.Release()

	st.c.mu.Lock()
	defer st.c.mu.Unlock()
	st.finish(s)
}

// startRequest starts a stream's NonBlockingHandler, or its handler. Called by the reader, without
// the lock.
func (c *conn) startRequest(st *stream) {
	if !st.mayStartAsCall() {
		c.srv.runOnWorker(st)
		return
	}

	st.early.message, st.early.begun = st.inbox.messages[0].data, true
	if err := st.chargeCall(st.early.message); err != nil {
		st.finishWithError(err)
		return
	}
	if isTaken := st.method.nonBlocking((*Call)(st)); !isTaken {
		c.srv.runOnWorker(st)
	}
}

// mayStartAsCall reports whether the request can go to a NonBlockingHandler. Only the reader uses
// the messages until the handler runs, so no lock is needed.
func (st *stream) mayStartAsCall() bool {
	in := &st.inbox
	if st.method == nil || st.method.nonBlocking == nil || in.err != nil || len(in.messages) != 1 {
		return false
	}
	m := in.messages[0]
	return st.compressor == nil && m.compressed == formatPlain && len(m.data) <= MaxCallMessage
}
