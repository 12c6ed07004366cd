// Package socket reads and writes network connections without waking other threads.
//
// Go's sockets never block in the kernel, but package net still announces each system call to the
// scheduler. In a process that was idle, this wakes the runtime's monitor thread (sysmon), which
// then polls until the process is idle again. A member with a moderate load is idle between any two
// messages, and the monitor would cost more CPU time than the calls.
//
// So on Linux, connections of clients and peers make their calls without telling the scheduler.
// Several TLS records share one call.
package socket

import (
	"errors"
	"io"
	"net"
	"os"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/base/slots"
)

// maxCallBytes is the most data in one system call. The scheduler cannot interrupt the call, so it
// must be short.
const maxCallBytes = 256 << 10

// Conn is a TCP or Unix connection. It behaves like the connection that it wraps, until
// BufferWrites is called.
type Conn struct {
	net.Conn
	raw syscall.RawConn

	reader, writer transfer

	// The lock of writer guards isBuffered and unsent.
	isBuffered bool

	// unsent is the data that Write has accepted and the kernel has not. While it is not empty,
	// only Flush writes to the socket.
	unsent []byte

	// held has the records that were written while holdsWrites was set; see JoinRecords. The lock
	// of writer guards it.
	held        *[]byte
	holdsWrites atomic.Bool
}

// transfer is the read or the write in progress. Its callbacks are made once, so that a call
// allocates nothing.
type transfer struct {
	sync.Mutex
	data []byte
	done int // bytes of data
	err  error

	// isFull is true if the last attempt to write found no room in the kernel. It needs no lock.
	isFull atomic.Bool

	// try is tryRead or tryWrite. It returns true if the transfer has ended, and false if it has to
	// wait for the socket.
	try func(fd uintptr) bool
}

// Wrap returns a *Conn for a TCP or Unix connection, and any other connection unchanged.
func Wrap(conn net.Conn) net.Conn {
	var raw syscall.RawConn
	switch conn := conn.(type) {
	case *net.TCPConn:
		raw, _ = conn.SyscallConn() // it fails only for a zero value
	case *net.UnixConn:
		raw, _ = conn.SyscallConn()
	}
	if raw == nil {
		return conn
	}

	c := &Conn{Conn: conn, raw: raw}
	c.reader.try, c.writer.try = c.reader.tryRead, c.writer.tryWrite
	return c
}

// WrapListener returns a listener that applies Wrap to its connections.
func WrapListener(ln net.Listener) net.Listener { return listener{ln} }

type listener struct{ net.Listener }

// Accept implements net.Listener.
func (l listener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return Wrap(conn), nil
}

// Find returns the Conn below the layers of a connection, such as TLS, or nil if there is none.
// Each layer must have the method NetConn.
func Find(conn net.Conn) *Conn {
	c, _ := FindLayer[*Conn](conn)
	return c
}

// FindLayer returns the uppermost layer of a connection that has the type T.
func FindLayer[T net.Conn](conn net.Conn) (layer T, found bool) {
	for {
		switch c := conn.(type) {
		case T:
			return c, true
		case interface{ NetConn() net.Conn }:
			conn = c.NetConn()
		default:
			return layer, false
		}
	}
}

// Read implements net.Conn.
func (c *Conn) Read(p []byte) (int, error) {
	if len(p) == 0 {
		return 0, nil
	}

	r := &c.reader
	r.Lock()
	defer r.Unlock()

	// raw.Read calls r.try whenever the socket may have data, until r.try returns true. r.try reads
	// into r.data, and leaves the result of its system call in r.done and r.err.
	r.data, r.done, r.err = p, 0, nil
	waitErr := c.raw.Read(r.try)
	r.data = nil
	slots.Observe()

	// A successful read of 0 bytes means that the other side has closed the connection.
	if waitErr == nil && r.err == nil && r.done == 0 {
		return 0, io.EOF
	}
	return r.done, c.describe("read", waitErr, r.err)
}

// tryRead reads once from the socket into t.data, without blocking. It returns false if the socket
// has no data yet. Otherwise the result is in t.done and t.err. An interrupted system call is
// retried.
func (t *transfer) tryRead(fd uintptr) bool {
	for {
		n, err := read(fd, t.data[:min(len(t.data), maxCallBytes)])
		switch {
		case err == nil:
			t.done = n
			return true
		case errors.Is(err, syscall.EAGAIN):
			return false
		case errors.Is(err, syscall.EINTR):
			continue
		default:
			t.err = err
			return true
		}
	}
}

// Write implements net.Conn. After BufferWrites it never blocks: data that the kernel does not
// accept stays in memory until Flush sends it.
func (c *Conn) Write(p []byte) (int, error) {
	slots.Observe()
	c.writer.Lock()
	defer c.writer.Unlock()
	if c.held != nil || c.holdsWrites.Load() {
		return c.joinRecord(p)
	}
	return c.writeLocked(p)
}

// writeLocked passes p to the kernel or to c.unsent. The caller holds the lock of c.writer.
func (c *Conn) writeLocked(p []byte) (int, error) {
	w := &c.writer

	// p must not overtake the data that waits for Flush.
	if len(c.unsent) > 0 {
		c.unsent = append(c.unsent, p...)
		return len(p), nil
	}

	// Both paths below call w.tryWrite, which writes w.data and leaves its result in w.done and
	// w.err.
	w.data, w.done, w.err = p, 0, nil
	defer func() { w.data = nil }()
	if !c.isBuffered {
		// w.try is w.tryWrite, stored to avoid an allocation. raw.Write calls it until it returns
		// true, and waits for the socket in between.
		err := c.raw.Write(w.try)
		return w.done, c.describe("write", err, w.err)
	}

	// Write as much as the kernel accepts now, and keep the rest. Unlike raw.Write, raw.Control
	// neither waits for the socket nor looks at its deadline.
	err := c.raw.Control(func(fd uintptr) { w.tryWrite(fd) })
	if err := c.describe("write", err, w.err); err != nil {
		return w.done, err
	}
	c.unsent = append(c.unsent, p[w.done:]...)
	return len(p), nil
}

// tryWrite writes the rest of t.data to the socket without blocking, and advances t.done. It
// returns false if the kernel accepts no more data now. It returns true when all data is written,
// or after an error, which it stores in t.err. An interrupted system call is retried.
func (t *transfer) tryWrite(fd uintptr) bool {
	t.isFull.Store(false)
	for t.done < len(t.data) {
		n, err := write(fd, t.data[t.done:min(len(t.data), t.done+maxCallBytes)])
		switch {
		case err == nil:
			t.done += n
		case errors.Is(err, syscall.EAGAIN):
			t.isFull.Store(true)
			return false
		case errors.Is(err, syscall.EINTR):
			continue
		default:
			t.err = err
			return true
		}
	}
	return true
}

// IsFull reports whether written data waits for the network or the other side. It does not block.
func (c *Conn) IsFull() bool { return c.writer.isFull.Load() }

// describe returns the error that package net has for a failed operation, or nil. waitErr is the
// error of the syscall.RawConn, and callErr that of the system call.
func (c *Conn) describe(op string, waitErr, callErr error) error {
	if waitErr == nil && callErr == nil {
		return nil
	}

	cause := os.NewSyscallError(op, callErr)
	if waitErr != nil {
		cause = errors.Unwrap(waitErr) // waitErr is a *net.OpError with another name of the operation
	}
	return &net.OpError{Op: op, Net: c.LocalAddr().Network(), Source: c.LocalAddr(), Addr: c.RemoteAddr(), Err: cause}
}

// BufferWrites makes all later calls of Write return at once. Data that the kernel does not accept
// stays in memory until Flush, so the caller must check HasUnsent and bound what it writes. This
// lets a goroutine that must not block write through TLS, which cannot continue a partial write.
func (c *Conn) BufferWrites() {
	c.writer.Lock()
	defer c.writer.Unlock()
	c.isBuffered = true
}

// HasUnsent reports whether data waits for Flush.
func (c *Conn) HasUnsent() bool {
	c.writer.Lock()
	defer c.writer.Unlock()
	return len(c.unsent) > 0
}

// Flush blocks until the kernel has all data of earlier writes. It fails if the other side accepts
// no data for the time of limit. It may run concurrently with Write, but not with another Flush.
func (c *Conn) Flush(limit time.Duration) error {
	// Data stays in c.unsent until the kernel has it, so that a concurrent Write appends to
	// c.unsent and does not overtake it.
	rest := c.dropSent(0)
	for len(rest) > 0 {
		// This write may block, so it uses the wrapped connection and does not hold the lock.
		sent, err := (deadline.Limits{Write: limit}).Apply(c.Conn).Write(rest)
		if err != nil {
			return err
		}
		rest = c.dropSent(sent)
	}
	return nil
}

// dropSent removes the first n bytes from c.unsent, and returns the data that is still unsent.
func (c *Conn) dropSent(n int) []byte {
	c.writer.Lock()
	defer c.writer.Unlock()
	c.unsent = c.unsent[n:]
	if len(c.unsent) == 0 {
		c.unsent = nil // frees the buffer
	}
	return c.unsent
}

// CloseWrite shuts down the write side, as that of a *net.TCPConn does.
func (c *Conn) CloseWrite() error { return c.Conn.(interface{ CloseWrite() error }).CloseWrite() }
