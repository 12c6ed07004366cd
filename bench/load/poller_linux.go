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
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/dolmen-io/dolmen/bench/measure"
)

// poller sends the requests of independent clients and reads the responses on a single thread. It
// wakes up only to send requests, and reads what has arrived until then: the kernel knows when that
// was.
//
// Measured once beside Dolmen, on a virtual machine with two processors: a request takes 27 us of
// this process's time at 15,000 puts a second, and 10 us at 80,000 gets. Half of the requests are
// sent at most 25 us late, and 99% at most 5 ms and 1.4 ms. With a goroutine for each connection a
// put took 37 us, because every response woke up the process.
type poller struct {
	epoll  int
	conns  []*conn
	events [256]unix.EpollEvent
	// delay is how long after its time a sleep usually ends. Sleeps are shortened by it.
	delay time.Duration
}

// highPriority is the nice value of the poller's thread.
const highPriority = -19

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
	// A server that this thread starts later would inherit its timer slack and its priority.
	defer func() { _ = unix.Prctl(unix.PR_SET_TIMERSLACK, 0, 0, 0, 0) }()
	priority, err := unix.Getpriority(unix.PRIO_PROCESS, unix.Gettid()) // 20 minus the nice value
	if err != nil {
		return fmt.Errorf("get the priority: %w", err)
	}
	defer func() { _ = unix.Setpriority(unix.PRIO_PROCESS, unix.Gettid(), 20-priority) }()

	// Clients on other machines do not wait for the server's processors. Without the permission for
	// this, half of the requests are more than 1 ms late at 80,000 a second.
	_ = unix.Setpriority(unix.PRIO_PROCESS, unix.Gettid(), highPriority)
	began, reached := time.Now(), time.Duration(0)
	for r := range requests {
		if r.at > reached {
			reached = r.at
			if err := p.receive(0); err != nil {
				return err
			}
			if ctx.Err() != nil {
				return context.Cause(ctx)
			}
			p.sleepUntil(began.Add(r.at))
		}
		now, due := time.Now(), began.Add(r.at)
		late.Add(now.Sub(due))
		if now.Before(due) {
			due = now
		}
		p.conns[r.connection].sendDue(due, 1)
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
	if unix.Nanosleep(&long, nil) != nil {
		return // a signal of the Go runtime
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
