package robustness

import (
	"bytes"
	"crypto/tls"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// maxProxied bounds the connections through one proxy. Members have a few connections to each
	// other. If a member redials in a loop, the proxy closes the connections above this limit.
	maxProxied = 128
	// maxHead bounds the header of a request, in bytes. The proxy reads it to learn which member
	// has dialled. Go's clients send much shorter ones.
	maxHead = 16 << 10
	// chunkBytes times chunksOnTheWay is the most data that a delayed wire holds.
	chunkBytes     = 32 << 10
	chunksOnTheWay = 64
)

// proxy forwards the connections of other members to one member. It cuts or delays each direction
// as the network says. The first request of a connection tells which member has dialled. Data on a
// cut wire is held and not lost: as with dropped packets, the sender's connection blocks until the
// sender times out.
type proxy struct {
	network *network
	member  string
	target  string
	l       net.Listener
	closed  chan struct{}
	// secure is nil unless the members talk TLS. The proxy then decrypts, to read the first
	// request.
	secure *tls.Config
	// silences counts the calls of silence.
	silences atomic.Int64

	mu struct {
		sync.Mutex
		conns  map[net.Conn]bool
		ending bool
	}
	running sync.WaitGroup
}

// newProxy listens on a free port for connections to the member at target.
func newProxy(n *network, member, target string, secure *tls.Config) (*proxy, error) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return nil, fmt.Errorf("listen for connections to %s: %w", member, err)
	}
	p := &proxy{network: n, member: member, target: target, l: l, secure: secure, closed: make(chan struct{})}
	p.mu.conns = map[net.Conn]bool{}
	p.running.Go(p.accept)
	return p, nil
}

// address returns the host:port at which the proxy listens.
func (p *proxy) address() string { return p.l.Addr().String() }

// close closes all connections, and returns when the goroutines of the proxy have ended.
func (p *proxy) close() {
	p.mu.Lock()
	p.mu.ending = true
	p.mu.Unlock()
	close(p.closed)
	p.l.Close()
	p.reset()
	p.running.Wait()
}

// reset closes all present connections at both ends.
func (p *proxy) reset() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for c := range p.mu.conns {
		c.Close()
	}
}

// silence makes all present connections lose their data and their ends for good, as a relay does
// that has lost their state. New connections work.
func (p *proxy) silence() { p.silences.Add(1) }

// addConn adds a connection to those that reset closes. If there are too many, or the proxy is
// closing, it closes c and returns false.
func (p *proxy) addConn(c net.Conn) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.mu.ending || len(p.mu.conns) >= 2*maxProxied {
		c.Close()
		return false
	}
	p.mu.conns[c] = true
	return true
}

func (p *proxy) closeConn(c net.Conn) {
	p.mu.Lock()
	defer p.mu.Unlock()
	delete(p.mu.conns, c)
	c.Close()
}

func (p *proxy) accept() {
	for {
		c, err := p.l.Accept()
		if err != nil {
			return // the proxy is closed
		}
		if p.addConn(c) {
			p.running.Go(func() { p.serve(c) })
		}
	}
}

// serve forwards one connection until either end of it is closed.
func (p *proxy) serve(dialled net.Conn) {
	defer p.closeConn(dialled)
	from := dialled
	if p.secure != nil {
		from = tls.Server(dialled, p.secure)
	}
	head, dialler, err := readHead(from)
	if err != nil {
		return
	}
	f := &forwarding{proxy: p, dialler: dialler, silences: p.silences.Load(), ended: make(chan struct{})}
	if !f.awaitDelivery(true, time.Now()) {
		return
	}
	target, err := net.Dial("tcp", p.target)
	if err != nil || !p.addConn(target) {
		return
	}
	defer p.closeConn(target)
	to := target
	if p.secure != nil {
		to = tls.Client(target, p.secure)
	}
	f.end = sync.OnceFunc(func() {
		close(f.ended)
		dialled.Close()
		target.Close()
	})
	var back sync.WaitGroup
	back.Go(func() { f.copyData(to, from, nil, false) })
	f.copyData(from, to, head, true)
	back.Wait()
}

// readHead reads a connection up to the end of the first request's header. It returns the data that
// it has read and the ID of the member that has dialled, or "" if the header has none.
func readHead(c net.Conn) (read []byte, dialler string, err error) {
	buffer := make([]byte, maxHead)
	n := 0
	for !bytes.Contains(buffer[:n], []byte("\r\n\r\n")) {
		if n == len(buffer) {
			return nil, "", fmt.Errorf("the header of a request is longer than %d bytes", maxHead)
		}
		more, err := c.Read(buffer[n:])
		if err != nil {
			return nil, "", err
		}
		n += more
	}
	const field = "\r\nX-Server-From: "
	if _, rest, found := bytes.Cut(buffer[:n], []byte(field)); found {
		value, _, _ := bytes.Cut(rest, []byte("\r\n"))
		dialler = string(value)
	}
	return buffer[:n], dialler, nil
}

// chunk is data in flight, with the time at which it was sent.
type chunk struct {
	data []byte
	sent time.Time
}

// forwarding is one connection through a proxy.
type forwarding struct {
	proxy   *proxy
	dialler string        // the member that has dialled, by its id; "" if unknown
	ended   chan struct{} // closed by end, which closes both ends
	end     func()
	// silences is the value of proxy.silences when the connection began.
	silences int64
}

func (f *forwarding) isSilent() bool { return f.proxy.silences.Load() != f.silences }

// copyData sends first, and then all data from from, to the other end. It returns when from is
// closed and all data has arrived, or when the other end is closed. Then it ends the connection,
// unless that is silent.
func (f *forwarding) copyData(from, to net.Conn, first []byte, toMember bool) {
	way := make(chan chunk, chunksOnTheWay)
	var reading sync.WaitGroup
	defer reading.Wait()
	reading.Go(func() {
		defer close(way)
		for data := first; ; {
			if len(data) > 0 {
				select {
				case way <- chunk{data, time.Now()}:
				case <-f.ended:
					return
				}
			}
			buffer := make([]byte, chunkBytes)
			n, err := from.Read(buffer)
			if n == 0 && err != nil { // TLS can return its last bytes together with the end
				return
			}
			data = buffer[:n]
		}
	})
	for c := range way {
		if f.isSilent() {
			continue
		}
		if !f.awaitDelivery(toMember, c.sent) {
			f.end()
			return
		}
		if _, err := to.Write(c.data); err != nil {
			f.end()
			return
		}
	}
	if f.isSilent() {
		return // the other member must notice it without help
	}

	// The end of the stream is held like its bytes: the receiver does not see it while the wire is
	// cut.
	f.awaitDelivery(toMember, time.Now())
	f.end()
}

// awaitDelivery blocks until data that was sent at a time may arrive, and returns true. It returns
// false if the connection ends first.
func (f *forwarding) awaitDelivery(toMember bool, sent time.Time) bool {
	for {
		c, changed := f.proxy.network.conditionBetween(f.dialler, f.proxy.member, toMember)
		var arrived <-chan time.Time
		if !c.cut {
			late := time.Until(sent.Add(c.delay))
			if late <= 0 {
				return true
			}
			arrived = time.After(late)
		}
		select {
		case <-arrived:
			return true
		case <-changed:
		case <-f.ended:
			return false
		case <-f.proxy.closed:
			return false
		}
	}
}
