package load

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"iter"
	"net"
	"os"
	"runtime"
	"slices"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/dolmen-io/dolmen/bench/measure"
)

// poller sends the requests of independent clients and reads the responses on a single thread. It
// wakes up only to send requests, and reads what has arrived until then: the kernel knows when that
// was.
//
// Requests that are due together share a write on each connection. The thread has normal priority,
// because a higher one starves the server on a small machine.
type poller struct {
	epoll  int
	conns  []*conn
	queued []*conn // have requests that are not written yet
	events [256]unix.EpollEvent
	// delay is how long after its time a sleep usually ends. Sleeps are shortened by it.
	delay time.Duration
}

// longSleep is the time from which on the poller reads again after a sleep. The kernel keeps only
// the newest time of arrival, so a response must be read before the next request is answered.
const longSleep = time.Millisecond

func newPoller() (*poller, error) {
	epoll, err := unix.EpollCreate1(unix.EPOLL_CLOEXEC)
	if err != nil {
		return nil, fmt.Errorf("create an epoll instance: %w", err)
	}
	return &poller{epoll: epoll}, nil
}

// add adds a connection, whose socket is s.
func (p *poller) add(s *socket, c *conn) error {
	c.arrival = func() time.Time { return s.arrived }
	s.waits = false
	p.conns = append(p.conns, c)
	return unix.EpollCtl(p.epoll, unix.EPOLL_CTL_ADD, s.fd,
		&unix.EpollEvent{Events: unix.EPOLLIN, Fd: int32(len(p.conns) - 1)})
}

func (p *poller) close() error { return unix.Close(p.epoll) }

// run sends each request when it is due. late gets how long after that it was.
func (p *poller) run(ctx context.Context, requests iter.Seq[dueRequest], late *measure.Histogram) error {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	if err := unix.Prctl(unix.PR_SET_TIMERSLACK, 1, 0, 0, 0); err != nil { // otherwise sleeps last 50 us longer
		return fmt.Errorf("set the timer slack: %w", err)
	}
	// A server that this thread starts later would inherit its timer slack.
	defer func() { _ = unix.Prctl(unix.PR_SET_TIMERSLACK, 0, 0, 0, 0) }()

	defer p.flush()
	began, reached := time.Now(), time.Duration(0)
	for r := range requests {
		due := began.Add(r.at)
		if r.at > reached {
			p.flush()
			if err := p.receiveUntil(ctx, due); err != nil {
				return err
			}
			reached = max(r.at, time.Since(began))
		}

		now := time.Now()
		late.Add(now.Sub(due))
		if now.Before(due) {
			due = now
		}
		c := p.conns[r.connection]
		c.queueDue(due, 1)
		if !slices.Contains(p.queued, c) {
			p.queued = append(p.queued, c)
		}
	}
	return nil
}

// flush writes the queued requests.
func (p *poller) flush() {
	for _, c := range p.queued {
		c.sendQueued()
	}
	p.queued = p.queued[:0]
}

// receiveUntil processes the responses that have arrived, and returns at about the given time.
func (p *poller) receiveUntil(ctx context.Context, end time.Time) error {
	if err := p.receive(0); err != nil {
		return err
	}
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	isLong := time.Until(end) >= longSleep
	p.sleepUntil(end)
	if isLong {
		return p.receive(0)
	}
	return nil
}

// sleepUntil blocks until about this time. It may return a little earlier.
func (p *poller) sleepUntil(end time.Time) {
	left := time.Until(end) - p.delay
	if left <= 0 {
		return
	}
	long := unix.NsecToTimespec(left.Nanoseconds())
	for errors.Is(unix.Nanosleep(&long, &long), unix.EINTR) { // a signal of the Go runtime
		continue
	}
	// The median is found by equal steps, since single sleeps can be very late.
	if time.Now().Before(end) {
		p.delay -= time.Microsecond
	} else if p.delay < slot {
		p.delay += time.Microsecond
	}
}

// awaitIdle reads until no request is in flight, but at most for limit.
func (p *poller) awaitIdle(ctx context.Context, limit time.Duration) error {
	const pause = 10 * time.Millisecond
	end := time.Now().Add(limit)
	for _, c := range p.conns {
		for !c.isIdle() {
			if ctx.Err() != nil {
				return context.Cause(ctx)
			}
			if time.Now().After(end) {
				return errBusy
			}
			if err := p.receive(pause); err != nil {
				return err
			}
		}
	}
	return nil
}

// receive processes what has arrived. If that is nothing, it waits for at most this time.
func (p *poller) receive(wait time.Duration) error {
	n, err := unix.EpollWait(p.epoll, p.events[:], int(wait.Milliseconds()))
	if err != nil && !errors.Is(err, unix.EINTR) {
		return fmt.Errorf("wait for responses: %w", err)
	}
	for _, event := range p.events[:max(n, 0)] {
		c := p.conns[event.Fd]
		for err = nil; err == nil; {
			err = c.read()
		}
		if !errors.Is(err, os.ErrDeadlineExceeded) {
			return fmt.Errorf("connection %d to %v: %w", event.Fd, c.net.RemoteAddr(), err)
		}
	}
	return nil
}

// socket is a TCP connection of which Go's own poller does not know. It does not wait for data, and
// says when data arrived.
type socket struct {
	net.Conn // closed; only its addresses are used
	fd       int
	waits    bool      // Read waits for data, as a handshake needs it
	drained  bool      // the last read has left nothing
	arrived  time.Time // of what was read last
	control  [64]byte
}

// newSocket takes over a TCP connection.
func newSocket(nc net.Conn) (*socket, error) {
	s := &socket{Conn: nc, waits: true}
	raw, err := nc.(syscall.Conn).SyscallConn()
	if err == nil {
		var e error
		err = raw.Control(func(fd uintptr) { s.fd, e = unix.FcntlInt(fd, unix.F_DUPFD_CLOEXEC, 0) })
		err = errors.Join(err, e)
	}
	if err = errors.Join(err, nc.Close()); err != nil {
		return nil, fmt.Errorf("take over a connection: %w", err)
	}
	if err := unix.SetsockoptInt(s.fd, unix.SOL_SOCKET, unix.SO_TIMESTAMPNS, 1); err != nil {
		return nil, errors.Join(fmt.Errorf("get arrival times: %w", err), s.Close())
	}
	return s, nil
}

// Read returns os.ErrDeadlineExceeded if there is no data, after which TLS can go on.
func (s *socket) Read(b []byte) (int, error) {
	for {
		if s.drained {
			s.drained = false
			return 0, os.ErrDeadlineExceeded
		}
		n, m, _, _, err := unix.Recvmsg(s.fd, b, s.control[:], unix.MSG_DONTWAIT)
		switch {
		case err == nil && n == 0:
			return 0, io.EOF
		case err == nil:
			s.drained = n < len(b) && !s.waits
			s.setArrival(s.control[:m])
			return n, nil
		case errors.Is(err, unix.EAGAIN) && s.waits:
			if err := s.await(unix.POLLIN); err != nil {
				return 0, err
			}
		case errors.Is(err, unix.EAGAIN):
			return 0, os.ErrDeadlineExceeded
		case !errors.Is(err, unix.EINTR):
			return 0, os.NewSyscallError("recvmsg", err)
		}
	}
}

// setArrival sets the time of arrival from the control message with the kernel's timestamp.
func (s *socket) setArrival(control []byte) {
	s.arrived = time.Now()
	if at := unix.CmsgLen(0); len(control) >= at+16 {
		seconds, nanoseconds := binary.NativeEndian.Uint64(control[at:]), binary.NativeEndian.Uint64(control[at+8:])
		// keeps the monotonic clock
		s.arrived = s.arrived.Add(time.Unix(int64(seconds), int64(nanoseconds)).Sub(s.arrived.Round(0)))
	}
}

// Write writes all of b.
func (s *socket) Write(b []byte) (n int, err error) {
	for n < len(b) {
		m, err := unix.Write(s.fd, b[n:])
		switch {
		case err == nil:
			n += m
		case errors.Is(err, unix.EAGAIN):
			if err := s.await(unix.POLLOUT); err != nil {
				return n, err
			}
		case !errors.Is(err, unix.EINTR):
			return n, os.NewSyscallError("write", err)
		}
	}
	return n, nil
}

// await waits until the socket is ready for an event.
func (s *socket) await(event int16) error {
	const limit = time.Minute
	n, err := unix.Poll([]unix.PollFd{{Fd: int32(s.fd), Events: event}}, int(limit.Milliseconds()))
	if n == 0 && err == nil {
		return fmt.Errorf("the server does nothing for %v", limit)
	}
	if errors.Is(err, unix.EINTR) {
		return nil
	}
	return err
}

func (s *socket) Close() error {
	if s.fd < 0 {
		return net.ErrClosed
	}
	err := unix.Close(s.fd)
	s.fd = -1
	return err
}
