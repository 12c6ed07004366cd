package load

import (
	"context"
	"errors"
	"time"
)

// Stream is a stream whose messages are no responses to single requests, such as that of watches.
// It takes no part in the runs of its Load.
type Stream struct {
	conn *conn
	call *call
}

// listener is the caller of a Stream. The lock of the connection protects it.
type listener struct {
	conn    *conn
	method  *Method
	next    []byte
	receive func(message []byte, arrived time.Time) error
}

func (l *listener) NextRequest(b []byte) (*Method, []byte) { return l.method, append(b, l.next...) }

func (l *listener) CheckResponse(message []byte) error { return l.receive(message, l.conn.mu.now) }

// NewStream returns a stream on one of the connections, which its first message opens. receive is
// called for each message of the server, like Caller.CheckResponse. Independent clients receive
// only during Run and Await.
func (l *Load) NewStream(connection int, method *Method, receive func([]byte, time.Time) error) *Stream {
	c := l.conns[connection]
	return &Stream{c, &call{Caller: &listener{conn: c, method: method, receive: receive}}}
}

// Send sends a message. It drops the message and returns false if flow control still holds back the
// previous one. It may be called during a run, but not by a caller or by receive.
func (s *Stream) Send(message []byte) bool {
	c := s.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(s.call.unsent) > 0 {
		return false
	}

	s.call.Caller.(*listener).next = message
	c.sendRequest(s.call, time.Time{})
	s.call.inFlight = false
	c.mu.busy--
	c.flush()
	return true
}

// Await receives the messages of streams until done returns true. It is for independent clients,
// and must not be called during a run.
func (l *Load) Await(done func() bool) error {
	const pause = 10 * time.Millisecond
	for end := time.Now().Add(drainTimeout); !done(); {
		if l.ctx.Err() != nil {
			return context.Cause(l.ctx)
		}
		if time.Now().After(end) {
			return errors.New("messages of a stream did not arrive in time")
		}
		if err := l.poller.receive(pause); err != nil {
			return err
		}
	}
	return nil
}
