package rpc

import (
	"container/list"
	"net"
	"net/http"
	"sync"
	"sync/atomic"

	"github.com/dolmen-io/dolmen/internal/base/socket"
)

const (
	// maxPendingConns is the maximum number of connections of a listener that are open but not yet
	// established. With TLS each of them takes some tens of kilobytes.
	maxPendingConns = 8192

	// maxPendingPerClient is the maximum number of pending connections from one address. It exceeds
	// the number of connections that a proxy opens within a round trip and a TLS handshake. It
	// leaves half of maxPendingConns to other addresses.
	maxPendingPerClient = maxPendingConns / 2
)

// LimitListener is a listener that bounds how many connections are open, and how many of them are
// pending. A connection is pending until it is established: over HTTP/2 by the client's preface and
// SETTINGS, over HTTP/1.1 by the header of a first request.
//
// At a limit, the listener evicts the oldest pending connection, and prefers those that have sent
// nothing. It never evicts an established connection, even an idle one, because its client would
// reconnect at once.
type LimitListener struct {
	net.Listener
	slots chan struct{} // has an element for each open connection; nil for any number

	// pendingLimit limits the pending connections of all addresses, and clientPendingLimit those of
	// one address.
	pendingLimit, clientPendingLimit int

	closed chan struct{}
	once   sync.Once

	// onEvict is called with the address of each pending connection that was evicted.
	onEvict func(client string)

	// mu guards the queues of pending connections. Each pending connection is in all, and in the
	// queue of its address in byClient.
	mu struct {
		sync.Mutex
		all      pendingQueue
		byClient map[string]*pendingQueue // by address
	}
}

// NewLimitListener returns a LimitListener in front of ln. maxConns limits the number of open
// connections; 0 means no limit. At that limit, a new connection evicts a pending one. If none is
// pending, new connections wait: one in Accept, the others in the queue of ln.
//
// onEvict, if not nil, is called with the client's address for each evicted connection.
func NewLimitListener(ln net.Listener, maxConns int, onEvict func(client string)) *LimitListener {
	l := &LimitListener{
		Listener:           ln,
		pendingLimit:       maxPendingConns,
		clientPendingLimit: maxPendingPerClient,
		closed:             make(chan struct{}),
		onEvict:            onEvict,
	}

	if l.onEvict == nil {
		l.onEvict = func(string) {}
	}

	// Each open connection takes a slot. Pending connections may take at most half of the slots,
	// and the pending connections of one address at most a quarter. Neither limit falls below 1.
	if maxConns > 0 {
		l.slots = make(chan struct{}, maxConns)
		l.pendingLimit = min(l.pendingLimit, max(maxConns/2, 1))
		l.clientPendingLimit = min(l.clientPendingLimit, max(l.pendingLimit/2, 1))
	}

	l.mu.byClient = map[string]*pendingQueue{}
	return l
}

// pendingQueue holds connections in the order of their arrival: those that have sent nothing, and
// those that have sent data.
type pendingQueue struct{ silent, sentData list.List }

func (q *pendingQueue) len() int { return q.silent.Len() + q.sentData.Len() }

// oldest returns the connection to evict first, nil if there is none.
func (q *pendingQueue) oldest() *limitedConn {
	e := q.silent.Front()
	if e == nil {
		e = q.sentData.Front()
	}
	if e == nil {
		return nil
	}
	return e.Value.(*limitedConn)
}

// limitedConn is a connection accepted by a LimitListener, which lists it until it is established,
// evicted or closed.
type limitedConn struct {
	net.Conn
	listener *LimitListener
	client   string

	// once ensures that the connection's slot is released only once.
	once sync.Once

	// sentData is set once data was read. established is set once the listener must not evict the
	// connection.
	sentData, established atomic.Bool

	// listener.mu guards inAll, inClient and evicted. inAll and inClient are the connection's
	// elements in the listener's lists, nil if it is in none.
	inAll, inClient *list.Element
	evicted         bool
}

// Accept implements net.Listener. The new connection is pending, and may evict an older pending
// one. If established connections fill the limit of open ones, Accept blocks until one is closed.
func (l *LimitListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}

	if err := l.acquireSlot(); err != nil {
		_ = conn.Close() // no data was read or written, so an error does not matter
		return nil, err
	}

	c := &limitedConn{Conn: socket.Wrap(conn), listener: l, client: hostOrSubnet(conn.RemoteAddr().String())}
	l.addPending(c)
	return c, nil
}

// acquireSlot counts an accepted connection against the limit of open connections. At the limit, it
// makes room by evicting a pending connection, or waits if none is pending. It returns
// net.ErrClosed if the listener is closed during the wait.
func (l *LimitListener) acquireSlot() error {
	if l.slots == nil { // the number of connections is not limited
		return nil
	}

	select {
	case l.slots <- struct{}{}:
		return nil
	default:
	}

	// Closing the evicted connection frees its slot. If no connection is pending, oldest is nil and
	// nothing is evicted. The select then waits until an established connection is closed.
	l.mu.Lock()
	oldest := l.mu.all.oldest()
	l.markEvicted(oldest)
	l.mu.Unlock()
	l.closeEvicted(oldest)

	select {
	case l.slots <- struct{}{}:
		return nil
	case <-l.closed:
		return net.ErrClosed
	}
}

func (l *LimitListener) releaseSlot() {
	if l.slots != nil {
		<-l.slots
	}
}

// addPending records a new connection as pending, both in the queue of all connections and in the
// queue of its address. If a queue was already full, addPending evicts one connection from it: the
// oldest that has sent nothing, or else the oldest. If both were full, it evicts from the queue of
// the address, which makes room in both.
func (l *LimitListener) addPending(c *limitedConn) {
	var oldest *limitedConn // the connection to evict; stays nil if neither queue is full
	l.mu.Lock()
	ofClient := l.mu.byClient[c.client]
	if ofClient == nil {
		ofClient = &pendingQueue{}
		l.mu.byClient[c.client] = ofClient
	}

	switch {
	case ofClient.len() >= l.clientPendingLimit:
		oldest = ofClient.oldest()
	case l.mu.all.len() >= l.pendingLimit:
		oldest = l.mu.all.oldest()
	}

	c.inAll = l.mu.all.silent.PushBack(c)
	c.inClient = ofClient.silent.PushBack(c)

	// Evict only after c was added. Otherwise the queue of its address could become empty and be
	// deleted from the map.
	l.markEvicted(oldest)
	l.mu.Unlock()

	l.closeEvicted(oldest)
}

// markEvicted marks a pending connection as evicted, so that it cannot become established, and
// removes it from the lists. It ignores nil. The caller must hold l.mu, and must call closeEvicted
// after releasing it.
func (l *LimitListener) markEvicted(c *limitedConn) {
	if c != nil {
		c.evicted = true
		l.removePending(c)
	}
}

func (l *LimitListener) closeEvicted(c *limitedConn) {
	if c != nil {
		_ = c.Close() // its reader gets an error and ends
		l.onEvict(c.client)
	}
}

// establish protects a connection from eviction. It returns false if the connection was evicted
// before.
func (l *LimitListener) establish(c *limitedConn) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if c.evicted {
		return false
	}
	l.removePending(c)
	c.established.Store(true)
	return true
}

// removePending removes a connection from the queues of pending connections, if it is still in
// them. The caller must hold l.mu.
func (l *LimitListener) removePending(c *limitedConn) {
	if c.inAll == nil { // the connection is no longer pending
		return
	}

	// The connection is in one of the two lists of each queue. Remove ignores elements of other
	// lists, so try both.
	ofClient := l.mu.byClient[c.client]
	l.mu.all.silent.Remove(c.inAll)
	l.mu.all.sentData.Remove(c.inAll)
	ofClient.silent.Remove(c.inClient)
	ofClient.sentData.Remove(c.inClient)

	c.inAll, c.inClient = nil, nil
	if ofClient.len() == 0 {
		delete(l.mu.byClient, c.client)
	}
}

// markSentData moves a pending connection that has sent its first data from the list silent to the
// list sentData.
func (l *LimitListener) markSentData(c *limitedConn) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if c.inAll == nil {
		return
	}

	by := l.mu.byClient[c.client]
	l.mu.all.silent.Remove(c.inAll)
	by.silent.Remove(c.inClient)
	c.inAll, c.inClient = l.mu.all.sentData.PushBack(c), by.sentData.PushBack(c)
}

// Close implements net.Listener. Connections that have been accepted stay open.
func (l *LimitListener) Close() error {
	l.once.Do(func() { close(l.closed) })
	return l.Listener.Close()
}

// Read implements net.Conn. When the client sends its first data, it also tells the listener, which
// evicts silent connections first.
func (c *limitedConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if n > 0 && !c.sentData.Load() && !c.sentData.Swap(true) {
		c.listener.markSentData(c)
	}
	return n, err
}

// Close implements net.Conn. It also makes room for another connection of the listener.
func (c *limitedConn) Close() error {
	err := c.Conn.Close()
	c.listener.mu.Lock()
	c.listener.removePending(c)
	c.listener.mu.Unlock()
	c.once.Do(c.listener.releaseSlot)
	return err
}

// NetConn returns the underlying connection.
func (c *limitedConn) NetConn() net.Conn { return c.Conn }

// CloseWrite shuts down the write side only, so that the client can read the rest of the data.
func (c *limitedConn) CloseWrite() error { return closeWrite(c.Conn) }

// establishConn protects a connection from eviction. It finds the limitedConn below wrappers such
// as *tls.Conn. It returns false if the connection was evicted before; then none of its requests
// may be served.
func establishConn(conn net.Conn) bool {
	for {
		c, found := socket.FindLayer[*limitedConn](conn)
		if !found {
			return true
		}
		if !c.established.Load() && !c.listener.establish(c) {
			return false
		}
		conn = c.Conn // another LimitListener may lie below this one
	}
}

// ReportEstablished makes an HTTP server report established connections to their LimitListener. It
// wraps the server's ConnState, which must be set before.
func ReportEstablished(web *http.Server) {
	next := web.ConnState
	web.ConnState = func(c net.Conn, state http.ConnState) {
		// HTTP/2 is active after the client's preface, HTTP/1.1 after the header of a request.
		if state == http.StateActive {
			establishConn(c)
		}
		if next != nil {
			next(c, state)
		}
	}
}
