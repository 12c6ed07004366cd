package rpc

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"sync"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/certs"
)

// acceptor accepts the connections of a listener. It prepares each on its own goroutine, so that a
// silent connection does not delay the others. It does not bound their number, so the listener must
// be a LimitListener or be built on one.
type acceptor struct {
	listener net.Listener

	// open ends when mu.closed is set, which calls endOpen.
	open    context.Context
	endOpen context.CancelFunc

	mu struct {
		sync.Mutex
		closed  bool
		pending map[net.Conn]struct{} // the connections that are being prepared
	}
}

func newAcceptor(ln net.Listener) *acceptor {
	a := &acceptor{listener: ln}
	a.open, a.endOpen = context.WithCancel(context.Background())
	a.mu.pending = make(map[net.Conn]struct{})
	return a
}

// run accepts connections, and calls prepare for each on a new goroutine. It ends when close is
// called or the listener fails permanently. It then cancels prepare's context, waits for all calls
// of prepare, and returns the error that ended it.
//
// prepare must call untrackConn when it is done with a connection. Otherwise close would still
// close that connection.
func (a *acceptor) run(prepare func(context.Context, net.Conn)) error {
	var preparing sync.WaitGroup
	defer preparing.Wait()
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	defer func() { _ = a.close() }() // the reason for the end matters, not an error of closing

	for {
		conn, err := deadline.Accept(a.open, a.listener)
		if err != nil {
			return err
		}
		if !a.trackConn(conn) {
			return net.ErrClosed
		}
		preparing.Go(func() { prepare(ctx, conn) })
	}
}

// trackConn records a connection that is being prepared, so that close can close it. It returns
// false, and closes the connection, if the acceptor is closed.
func (a *acceptor) trackConn(conn net.Conn) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.mu.closed {
		_ = conn.Close() // no data was read or written, so an error does not matter
		return false
	}
	a.mu.pending[conn] = struct{}{}
	return true
}

func (a *acceptor) untrackConn(conn net.Conn) {
	a.mu.Lock()
	defer a.mu.Unlock()
	delete(a.mu.pending, conn)
}

// close closes the listener and the connections that are still being prepared, which ends run. It
// may be called more than once.
func (a *acceptor) close() error {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.mu.closed {
		return nil
	}

	a.mu.closed = true
	a.endOpen()

	err := a.listener.Close()
	for conn := range a.mu.pending {
		_ = conn.Close() // the goroutine that prepares it gets an error and ends
	}
	return err
}

// branchListener is a net.Listener that returns connections that have been prepared.
type branchListener struct {
	addr   net.Addr
	conns  chan net.Conn
	closed chan struct{}
	once   sync.Once
}

func newBranchListener(addr net.Addr) *branchListener {
	return &branchListener{addr: addr, conns: make(chan net.Conn), closed: make(chan struct{})}
}

// deliver blocks until Accept takes the connection. It returns false if the branch was closed
// before.
func (b *branchListener) deliver(conn net.Conn) bool {
	select {
	case b.conns <- conn:
		return true
	case <-b.closed:
		return false
	}
}

func (b *branchListener) Accept() (net.Conn, error) {
	select {
	case conn := <-b.conns:
		return conn, nil
	case <-b.closed:
		return nil, net.ErrClosed
	}
}

func (b *branchListener) Close() error {
	b.once.Do(func() { close(b.closed) })
	return nil
}

func (b *branchListener) Addr() net.Addr { return b.addr }

const (
	// preface is the beginning of every HTTP/2 connection (RFC 9113, 3.4).
	preface = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"

	// handshakeRecord is the first byte of every TLS connection (RFC 8446, 5.1). No HTTP request
	// begins with this byte.
	handshakeRecord = 22

	// sniffTimeout is how long a client may take to send the first bytes. Clients of every
	// supported protocol send first and at once.
	sniffTimeout = 5 * time.Second
)

// protocol is the protocol of a connection.
type protocol int

const (
	protocolOther protocol = iota // HTTP/1, or an unknown protocol
	protocolHTTP2
	protocolTLS
	protocolCount
)

// splitter distributes the connections of a listener to branches by their protocol.
type splitter struct {
	*acceptor

	// detect returns the protocol of a connection, and the connection to serve.
	detect func(net.Conn) (net.Conn, protocol, error)

	// branches holds the branch of each protocol. Several protocols may share a branch; connections
	// of a protocol without one are closed.
	branches [protocolCount]*branchListener
}

func newSplitter(ln net.Listener, detect func(net.Conn) (net.Conn, protocol, error)) *splitter {
	return &splitter{acceptor: newAcceptor(ln), detect: detect}
}

// addBranch returns a new branch for the protocols.
func (s *splitter) addBranch(of ...protocol) *branchListener {
	b := newBranchListener(s.listener.Addr())
	for _, k := range of {
		s.branches[k] = b
	}
	return b
}

// run distributes connections until close is called or the listener fails permanently, and returns
// the reason. The branches are closed by then.
func (s *splitter) run() error {
	defer func() { _ = s.close() }() // the reason for the end matters, not an error of closing
	return s.acceptor.run(s.dispatch)
}

// dispatch delivers a connection to the branch of its protocol.
func (s *splitter) dispatch(_ context.Context, conn net.Conn) {
	detected, k, err := s.detect(conn)
	s.untrackConn(conn)
	if err != nil || s.branches[k] == nil || !s.branches[k].deliver(detected) {
		// The client has gone, is silent or speaks an unknown protocol, or the server is stopping.
		// No response would help.
		_ = conn.Close()
	}
}

// negotiatedProtocol returns the protocol that a client has chosen in its TLS handshake.
func negotiatedProtocol(conn net.Conn) (net.Conn, protocol, error) {
	if secure, ok := conn.(*tls.Conn); ok && secure.ConnectionState().NegotiatedProtocol == "h2" {
		return conn, protocolHTTP2, nil
	}
	return conn, protocolOther, nil
}

// sniffProtocol detects the protocol of a connection by its first bytes. It reads until they are
// the HTTP/2 preface or differ from it. If they differ, the first byte tells TLS from any other
// protocol.
//
// The returned connection yields these bytes again. After an error, the other results are of no use
// and the caller must close conn.
func sniffProtocol(conn net.Conn) (net.Conn, protocol, error) {
	if err := conn.SetReadDeadline(time.Now().Add(sniffTimeout)); err != nil {
		return nil, protocolOther, err
	}

	buf := make([]byte, len(preface))
	filled := 0
	for filled < len(preface) {
		justRead, err := conn.Read(buf[filled:])
		filled += justRead
		// Bytes that differ from the preface decide the protocol, even if the read has also
		// returned an error.
		if !bytes.HasPrefix([]byte(preface), buf[:filled]) {
			break
		}
		if err != nil {
			return nil, protocolOther, err
		}
	}

	detected := protocolOther
	switch {
	case string(buf[:filled]) == preface:
		detected = protocolHTTP2
	case buf[0] == handshakeRecord:
		detected = protocolTLS
	}
	return &sniffedConn{Conn: conn, sniffed: buf[:filled]}, detected, conn.SetReadDeadline(time.Time{})
}

// close ends run and the branches. It may be called more than once.
func (s *splitter) close() error {
	err := s.acceptor.close()
	for _, b := range s.branches {
		if b != nil {
			err = errors.Join(err, b.Close())
		}
	}
	return err
}

// sniffedConn is a connection whose Read first returns the bytes that sniffProtocol has consumed.
type sniffedConn struct {
	net.Conn
	sniffed []byte
}

// NetConn returns the underlying connection.
func (c *sniffedConn) NetConn() net.Conn { return c.Conn }

// CloseWrite shuts down the write side only, so that the client can read the rest of the data.
func (c *sniffedConn) CloseWrite() error { return closeWrite(c.Conn) }

func closeWrite(conn net.Conn) error {
	half, ok := conn.(interface{ CloseWrite() error })
	if !ok {
		return errors.ErrUnsupported
	}
	return half.CloseWrite()
}

func (c *sniffedConn) Read(p []byte) (int, error) {
	if len(c.sniffed) == 0 {
		return c.Conn.Read(p)
	}
	n := copy(p, c.sniffed)
	if c.sniffed = c.sniffed[n:]; len(c.sniffed) == 0 {
		c.sniffed = nil
	}
	return n, nil
}

// handshakeTimeout limits a TLS handshake, as in etcd.
const handshakeTimeout = 10 * time.Second

// TLSListener is a listener whose Accept returns a *tls.Conn after its TLS handshake. Handshakes
// run concurrently. A connection whose handshake fails is logged and closed.
type TLSListener struct {
	acceptor      *acceptor
	ready         *branchListener
	cfg           *tls.Config
	certificates  *certs.Store // records the connections; may be nil
	lg            *zap.Logger
	rejectMessage string // the log message for a failed handshake

	ended chan struct{}
	err   error // the reason for the end; valid once ended is closed
}

// NewTLSListener wraps ln, and starts a goroutine that ends with Close or when ln fails. ln must be
// a LimitListener or be built on one, because nothing else bounds the concurrent handshakes.
//
// certificates, if not nil, records the connections, to close them after a revocation. role names
// the other side in the log, "client" or "peer".
func NewTLSListener(
	ln net.Listener, cfg *tls.Config, certificates *certs.Store, lg *zap.Logger, role string,
) *TLSListener {
	l := &TLSListener{
		acceptor:      newAcceptor(ln),
		ready:         newBranchListener(ln.Addr()),
		cfg:           cfg,
		certificates:  certificates,
		lg:            lg,
		rejectMessage: "rejected connection on " + role + " endpoint",
		ended:         make(chan struct{}),
	}
	go l.run()
	return l
}

func (t *TLSListener) run() {
	defer close(t.ended)
	t.err = t.acceptor.run(t.handshake)
}

func (t *TLSListener) handshake(ctx context.Context, conn net.Conn) {
	ctx, cancel := context.WithTimeout(ctx, handshakeTimeout)
	defer cancel()
	secure, err := t.certificates.Handshake(ctx, conn, tls.Server, t.cfg)
	t.acceptor.untrackConn(conn)
	if err != nil {
		t.reject(secure, err)
		return
	}
	if !t.ready.deliver(secure) {
		_ = secure.NetConn().Close() // without TLS's close_notify, which could block until the client reads
	}
}

// reject closes a connection whose handshake has failed and logs it with etcd's message.
func (t *TLSListener) reject(conn *tls.Conn, err error) {
	defer func() { _ = conn.Close() }() // an error of closing has no consequence
	log := t.lg.Warn
	if errors.Is(err, io.EOF) || errors.Is(err, net.ErrClosed) {
		log = t.lg.Debug // the client has disconnected, or this server is stopping: not a certificate problem
	}

	state := conn.ConnectionState()
	fields := []zap.Field{
		zap.String("remote-addr", conn.RemoteAddr().String()), zap.String("server-name", state.ServerName),
	}

	// Log the certificates that the other side has presented. If they have failed verification,
	// take them from the error.
	presented := state.PeerCertificates
	if invalid, ok := errors.AsType[*tls.CertificateVerificationError](err); ok {
		presented = invalid.UnverifiedCertificates
	}
	if len(presented) > 0 {
		leaf := presented[0]
		addresses := make([]string, 0, len(leaf.IPAddresses))
		for _, ip := range leaf.IPAddresses {
			addresses = append(addresses, ip.String())
		}
		fields = append(fields, zap.Strings("ip-addresses", addresses), zap.Strings("dns-names", leaf.DNSNames))
	}

	log(t.rejectMessage, append(fields, certs.LogField(presented), zap.Error(err))...)
}

// Accept implements net.Listener.
func (t *TLSListener) Accept() (net.Conn, error) {
	select {
	case conn := <-t.ready.conns:
		return conn, nil
	case <-t.ended:
		return nil, t.err
	}
}

// Close implements net.Listener. Connections that have been accepted stay open.
func (t *TLSListener) Close() error {
	err := t.acceptor.close()
	_ = t.ready.Close() // always nil
	<-t.ended
	return err
}

// Addr implements net.Listener.
func (t *TLSListener) Addr() net.Addr { return t.ready.Addr() }
