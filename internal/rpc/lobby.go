package rpc

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"net"
	"slices"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

const (
	// lobbySize is the number of connections that can wait. A new one displaces the oldest, whose
	// client has probably given up.
	lobbySize = 1024

	// markBytes is how far a lobby looks for its mark. It is enough for the header of an HTTP
	// request, and for the first message of TLS.
	markBytes = 2048
)

// DeadlineListener is a listener whose Accept can be interrupted.
type DeadlineListener interface {
	net.Listener
	SetDeadline(time.Time) error
}

// Lobby accepts connections, and lets them wait without reading from them. After Run has returned,
// it is a listener that yields them, and then those of the underlying listener.
type Lobby struct {
	DeadlineListener
	mark   []byte
	marked *branchListener
	plain  bool
	secure *tls.Config

	peeking sync.WaitGroup
	mu      struct {
		sync.Mutex
		waiting []net.Conn // oldest first
	}
}

// NewLobby returns a lobby. Connections whose first bytes contain mark do not wait, but go to
// Marked. Such connections may be without TLS if plain is true, and with TLS if secure is not nil.
func NewLobby(ln DeadlineListener, mark string, plain bool, secure *tls.Config) *Lobby {
	return &Lobby{
		DeadlineListener: ln,
		mark:             []byte(mark),
		marked:           newBranchListener(ln.Addr()),
		plain:            plain,
		secure:           secure,
	}
}

// Marked returns the listener that yields the connections with the mark. The caller must serve it
// while Run runs, or close it.
func (l *Lobby) Marked() net.Listener { return l.marked }

// Run accepts connections into the lobby until ctx ends. If the listener fails, for example for
// lack of file descriptors, Run stops accepting but still returns only when ctx ends. Further
// connections then wait in the backlog of the listener.
func (l *Lobby) Run(ctx context.Context) {
	// When ctx ends, an expired deadline interrupts Accept.
	interrupted := make(chan struct{})
	context.AfterFunc(ctx, func() {
		_ = l.SetDeadline(time.Now()) // it fails only if the listener is closed
		close(interrupted)
	})

	for {
		conn, err := l.DeadlineListener.Accept()
		if err != nil {
			break
		}
		l.admit(conn)
	}

	// Wait until the function above has set the deadline, and then clear it. If Accept has failed
	// for another reason, Run thus blocks here until ctx ends.
	<-interrupted
	_ = l.SetDeadline(time.Time{})

	// Interrupt the goroutines that still wait for a connection's first bytes. Then clear the
	// deadlines for the server that accepts the connections next.
	l.setReadDeadlines(time.Now())
	l.peeking.Wait()
	l.setReadDeadlines(time.Time{})
}

func (l *Lobby) setReadDeadlines(at time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, conn := range l.mu.waiting {
		_ = conn.SetReadDeadline(at) // the server notices a broken connection later
	}
}

// admit adds a connection to the lobby, and starts a goroutine that peeks at its first bytes. If
// the lobby is full, admit closes the oldest connection.
func (l *Lobby) admit(conn net.Conn) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.mu.waiting) >= lobbySize {
		_ = l.mu.waiting[0].Close()
		l.mu.waiting = l.mu.waiting[1:]
	}
	l.mu.waiting = append(l.mu.waiting, conn)

	l.peeking.Go(func() { l.deliverIfMarked(conn) })
}

// deliverIfMarked waits for the first bytes of a connection in the lobby. If they contain the mark
// that NewLobby was given, it takes the connection out of the lobby and passes it to the listener
// that Marked returns. The bytes are not decrypted, so a client with TLS must put the mark into its
// ClientHello, for example as an application protocol.
func (l *Lobby) deliverIfMarked(conn net.Conn) {
	first := peek(conn)
	if !bytes.Contains(first, l.mark) {
		return
	}

	// The connection keeps waiting if it has TLS on a port without TLS, or the reverse. first is
	// not empty, because it contains the mark.
	hasTLS := first[0] == handshakeRecord
	isAllowed := (hasTLS && l.secure != nil) || (!hasTLS && l.plain)
	if !isAllowed {
		return
	}
	if !l.remove(conn) { // a newer connection has displaced conn, which is closed
		return
	}

	prepared := conn
	if hasTLS {
		prepared = tls.Server(conn, l.secure)
	}
	if !l.marked.deliver(prepared) {
		// The listener of marked connections is closed. Put conn back, so that Accept yields it.
		l.mu.Lock()
		defer l.mu.Unlock()
		l.mu.waiting = append(l.mu.waiting, conn)
	}
}

// remove takes a connection out of the lobby. It returns false if another one has displaced it.
func (l *Lobby) remove(conn net.Conn) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	i := slices.Index(l.mu.waiting, conn)
	if i >= 0 {
		l.mu.waiting = slices.Delete(l.mu.waiting, i, i+1)
	}
	return i >= 0
}

// Accept implements net.Listener.
func (l *Lobby) Accept() (net.Conn, error) {
	if conn := l.takeOldest(); conn != nil {
		return conn, nil
	}
	return l.DeadlineListener.Accept()
}

// Close implements net.Listener. It also closes the connections that still wait.
func (l *Lobby) Close() error {
	for conn := l.takeOldest(); conn != nil; conn = l.takeOldest() {
		_ = conn.Close() // nothing was written
	}
	return l.DeadlineListener.Close()
}

func (l *Lobby) takeOldest() net.Conn {
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.mu.waiting) == 0 {
		return nil
	}
	conn := l.mu.waiting[0]
	l.mu.waiting = slices.Delete(l.mu.waiting, 0, 1)
	return conn
}

// peek waits for the first bytes of a connection, and returns them without consuming them. It
// returns nothing after an error.
func peek(conn net.Conn) (first []byte) {
	socket, ok := conn.(syscall.Conn)
	if !ok {
		return nil
	}
	raw, err := socket.SyscallConn()
	if err != nil {
		return nil
	}

	// While no data has arrived, Recvfrom fails with EAGAIN and the callback returns false.
	// raw.Read then waits for data and calls it again. After any error n is -1, and first is empty.
	_ = raw.Read(func(fd uintptr) (done bool) {
		buffer := make([]byte, markBytes)
		n, _, err := unix.Recvfrom(int(fd), buffer, unix.MSG_PEEK)
		first = buffer[:max(n, 0)]
		return !errors.Is(err, unix.EAGAIN)
	})
	return first
}
