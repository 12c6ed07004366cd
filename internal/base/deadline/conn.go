// Package deadline ends reads and writes on connections that have gone silent, pauses whose
// context has ended, and a process that is frozen for too long. Its tickers let periodic work
// share the wake-ups of the process.
//
// TCP does not notice that a proxy or a tunnel has stopped forwarding, because the proxy itself
// still answers TCP's keep-alive probes. Without a deadline, a read or write then blocks forever.
package deadline

import (
	"errors"
	"net"
	"os"
	"time"
)

// Limits says how long a read and a write may wait without any progress. Zero means no limit, and
// leaves that deadline to the user of the connection.
type Limits struct{ Read, Write time.Duration }

// Apply returns a connection whose reads and writes fail with os.ErrDeadlineExceeded when they
// exceed the limits. TLS belongs on top of the result, because TLS cannot continue a write after
// its deadline.
func (l Limits) Apply(c net.Conn) net.Conn { return &conn{Conn: c, limits: l} }

// ApplyToListener returns a listener that applies the limits to all of its connections.
func (l Limits) ApplyToListener(ln net.Listener) net.Listener { return listener{ln, l} }

type listener struct {
	net.Listener
	limits Limits
}

// Accept implements net.Listener.
func (l listener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return l.limits.Apply(c), nil
}

type conn struct {
	net.Conn
	limits Limits
}

// NetConn returns the underlying connection.
func (c *conn) NetConn() net.Conn { return c.Conn }

// Read implements net.Conn.
func (c *conn) Read(p []byte) (int, error) {
	if c.limits.Read > 0 {
		if err := c.SetReadDeadline(time.Now().Add(c.limits.Read)); err != nil {
			return 0, err
		}
	}
	return c.Conn.Read(p)
}

// Write implements net.Conn. It times out only if an attempt writes nothing within c.limits.Write.
// So a large write on a slow connection may take longer than that in total.
func (c *conn) Write(p []byte) (written int, err error) {
	if c.limits.Write <= 0 {
		return c.Conn.Write(p)
	}

	for {
		if err := c.SetWriteDeadline(time.Now().Add(c.limits.Write)); err != nil {
			return written, err
		}
		n, err := c.Conn.Write(p[written:])
		written += n
		slowButProgressing := n > 0 && errors.Is(err, os.ErrDeadlineExceeded)
		if !slowButProgressing {
			return written, err
		}
	}
}

// CloseWrite shuts down the write side. An HTTP server does so before it closes a connection with
// unread data, so that the client still gets the response.
func (c *conn) CloseWrite() error {
	if half, ok := c.Conn.(interface{ CloseWrite() error }); ok {
		return half.CloseWrite()
	}
	return errors.ErrUnsupported
}
