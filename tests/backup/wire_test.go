package backup

import (
	"net"
	"sync"
)

// wire forwards connections to a server. While it is cut, it holds all data, as a network that
// drops packets does.
type wire struct {
	target   string
	listener net.Listener
	running  sync.WaitGroup

	mu struct {
		sync.Mutex
		whole   chan struct{} // closed while data passes
		ends    []net.Conn
		isEnded bool
	}
}

func newWire(target string) (*wire, error) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return nil, err
	}
	w := &wire{target: target, listener: l}
	w.mu.whole = make(chan struct{})
	close(w.mu.whole)
	w.running.Go(w.accept)
	return w, nil
}

func (w *wire) address() string { return w.listener.Addr().String() }

func (w *wire) accept() {
	for {
		c, err := w.listener.Accept()
		if err != nil {
			return // it is closed
		}
		w.running.Go(func() { w.forward(c) })
	}
}

// addEnd adds a connection to those that close closes. It reports whether the wire is still in use.
func (w *wire) addEnd(c net.Conn) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.mu.isEnded {
		_ = c.Close()
		return false
	}
	w.mu.ends = append(w.mu.ends, c)
	return true
}

// awaitWhole returns when data passes.
func (w *wire) awaitWhole() {
	w.mu.Lock()
	whole := w.mu.whole
	w.mu.Unlock()
	<-whole
}

func (w *wire) forward(client net.Conn) {
	defer client.Close()
	if !w.addEnd(client) {
		return
	}
	w.awaitWhole()
	server, err := net.Dial("tcp", w.target)
	if err != nil || !w.addEnd(server) {
		return
	}
	defer server.Close()
	var back sync.WaitGroup
	back.Go(func() { w.copyData(client, server) })
	w.copyData(server, client)
	back.Wait()
}

// copyData copies what comes from one end to the other, and closes both when either is closed.
func (w *wire) copyData(to, from net.Conn) {
	defer to.Close()
	defer from.Close()
	buffer := make([]byte, 32<<10)
	for {
		n, err := from.Read(buffer)
		w.awaitWhole()
		if err != nil {
			return
		}
		if _, err := to.Write(buffer[:n]); err != nil {
			return
		}
	}
}

func (w *wire) cut() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.mu.whole = make(chan struct{})
}

// mend lets data pass again, also what was sent meanwhile.
func (w *wire) mend() {
	w.mu.Lock()
	defer w.mu.Unlock()
	select {
	case <-w.mu.whole:
	default:
		close(w.mu.whole)
	}
}

func (w *wire) close() {
	w.mend()
	_ = w.listener.Close()
	w.mu.Lock()
	w.mu.isEnded = true
	for _, c := range w.mu.ends {
		_ = c.Close()
	}
	w.mu.Unlock()
	w.running.Wait()
}
