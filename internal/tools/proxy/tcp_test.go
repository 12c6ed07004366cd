package proxy_test

import (
	"context"
	"errors"
	"io"
	"net"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/tools/proxy"
)

var errRefused = errors.New("refused")

// network provides a listener for the proxy and fake members. Each member responds with "NAME: "
// and the data of the client. Nothing in it depends on time.
type network struct {
	t       *testing.T
	clients chan net.Conn
	closed  chan struct{}
	once    sync.Once

	mu    sync.Mutex
	down  map[string]bool
	dials []string
}

func newNetwork(t *testing.T) *network {
	return &network{t: t, clients: make(chan net.Conn), closed: make(chan struct{}), down: map[string]bool{}}
}

func (n *network) Accept() (net.Conn, error) {
	select {
	case c := <-n.clients:
		return c, nil
	case <-n.closed:
		return nil, net.ErrClosed
	}
}

func (n *network) Close() error {
	n.once.Do(func() { close(n.closed) })
	return nil
}

func (n *network) Addr() net.Addr { return &net.TCPAddr{} }

func (n *network) setDown(address string, down bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.down[address] = down
}

// dialled returns the addresses to which the proxy has tried to connect since the last call.
func (n *network) dialled() []string {
	n.mu.Lock()
	defer n.mu.Unlock()
	all := n.dials
	n.dials = nil
	return all
}

func (n *network) dial(_ context.Context, _, address string) (net.Conn, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.dials = append(n.dials, address)
	if n.down[address] {
		return nil, errRefused
	}
	near, far := net.Pipe()
	go func() {
		defer far.Close()
		request := make([]byte, 2)
		if _, err := io.ReadFull(far, request); err == nil {
			_, err = io.WriteString(far, address+": "+string(request))
			if err != nil {
				n.t.Error(err)
			}
		}
	}()
	return near, nil
}

// ask connects through the proxy and returns the name of the member that responds, "" if the
// connection is closed.
func (n *network) ask() string {
	near, far := net.Pipe()
	defer near.Close()
	n.clients <- far
	if _, err := io.WriteString(near, "hi"); err != nil {
		return ""
	}
	text, err := io.ReadAll(near)
	require.NoError(n.t, err)
	name, request, _ := strings.Cut(string(text), ": ")
	require.Equal(n.t, "hi", request)
	return name
}

// serve runs a proxy until the test ends.
func (n *network) serve(endpoints ...*net.SRV) (stop func()) {
	ctx, cancel := context.WithCancel(n.t.Context())
	ended := make(chan error, 1)
	proxy := proxy.NewTCP(proxy.TCPConfig{
		Endpoints:  endpoints,
		RetryDelay: time.Minute,
		Logger:     zap.NewNop(),
		Dial:       n.dial,
	})
	go func() { ended <- proxy.Serve(ctx, n) }()
	return func() {
		cancel()
		require.NoError(n.t, <-ended)
	}
}

// TestTurns: endpoints without priorities and weights take turns, and one that is down is skipped
// until it can be reached again.
func TestTurns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNetwork(t)
		defer n.serve(&net.SRV{Target: "a", Port: 1}, &net.SRV{Target: "b", Port: 1}, &net.SRV{Target: "c", Port: 1})()
		three := func() (names []string) { return []string{n.ask(), n.ask(), n.ask()} }
		require.ElementsMatch(t, []string{"a:1", "b:1", "c:1"}, three())
		require.ElementsMatch(t, []string{"a:1", "b:1", "c:1"}, three())

		n.setDown("b:1", true)
		require.NotContains(t, three(), "b:1")
		n.dialled()
		require.NotContains(t, three(), "b:1")
		require.NotContains(t, n.dialled(), "b:1", "it is left out")
		n.setDown("b:1", false)
		require.NotContains(t, three(), "b:1")
		time.Sleep(time.Minute)
		synctest.Wait()
		require.Contains(t, three(), "b:1")
	})
}

// TestTurnsAreEven: the turns of an endpoint that is down or has a higher priority do not go to its
// successor.
func TestTurnsAreEven(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNetwork(t)
		defer n.serve(&net.SRV{Target: "a", Port: 1}, &net.SRV{Target: "down", Port: 1},
			&net.SRV{Target: "spare", Port: 1, Priority: 1}, &net.SRV{Target: "b", Port: 1})()
		n.setDown("down:1", true)
		n.ask()
		n.ask() // finds the endpoint down

		counts := map[string]int{}
		for range 12 {
			counts[n.ask()]++
		}
		require.Equal(t, map[string]int{"a:1": 6, "b:1": 6}, counts)
	})
}

// TestAllDown: if no endpoint can be reached, the client's connection is closed. The next client
// gets an endpoint as soon as one is up.
func TestAllDown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNetwork(t)
		defer n.serve(&net.SRV{Target: "a", Port: 1})()
		n.setDown("a:1", true)
		require.Empty(t, n.ask())
		n.setDown("a:1", false)
		require.Equal(t, "a:1", n.ask())
	})
}

// TestPriorities: while an endpoint with the lowest priority can be reached, only those get
// connections, in proportion to their weights.
func TestPriorities(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNetwork(t)
		defer n.serve(&net.SRV{Target: "often", Port: 1, Priority: 1, Weight: 30},
			&net.SRV{Target: "seldom", Port: 1, Priority: 1, Weight: 10},
			&net.SRV{Target: "spare", Port: 1, Priority: 2, Weight: 100})()
		counts := map[string]int{}
		for range 2000 {
			counts[n.ask()]++
		}
		require.Zero(t, counts["spare:1"])
		require.InDelta(t, 1500, counts["often:1"], 150) // more than seven standard deviations
		n.setDown("often:1", true)
		n.setDown("seldom:1", true)
		require.Equal(t, "spare:1", n.ask())
	})
}

// TestHalfClose: a client that has closed its write side still gets the response. When the proxy
// ends, it closes open connections.
func TestHalfClose(t *testing.T) {
	member, err := (&net.ListenConfig{}).Listen(t.Context(), "tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer member.Close()
	go func() {
		for {
			conn, err := member.Accept()
			if err != nil {
				return
			}
			request, err := io.ReadAll(conn)
			if err == nil {
				_, err = conn.Write(append([]byte("answer to "), request...))
			}
			if err == nil {
				_ = conn.Close()
			}
		}
	}()
	address := member.Addr().(*net.TCPAddr)
	proxy := proxy.NewTCP(proxy.TCPConfig{
		Endpoints:  []*net.SRV{{Target: address.IP.String(), Port: uint16(address.Port)}},
		RetryDelay: time.Minute,
		Logger:     zap.NewNop(),
	})
	ln, err := (&net.ListenConfig{}).Listen(t.Context(), "tcp", "127.0.0.1:0")
	require.NoError(t, err)
	ctx, cancel := context.WithCancel(t.Context())
	ended := make(chan error, 1)
	go func() { ended <- proxy.Serve(ctx, ln) }()
	dial := func() *net.TCPConn {
		conn, err := (&net.Dialer{}).DialContext(t.Context(), "tcp", ln.Addr().String())
		require.NoError(t, err)
		return conn.(*net.TCPConn)
	}
	client := dial()
	_, err = io.WriteString(client, "a request")
	require.NoError(t, err)
	require.NoError(t, client.CloseWrite())
	text, err := io.ReadAll(client)
	require.NoError(t, err)
	require.Equal(t, "answer to a request", string(text))

	open := dial()
	_, err = io.WriteString(open, "no end")
	require.NoError(t, err)
	cancel()
	require.NoError(t, <-ended)
	_, _ = io.ReadAll(open) // ends, if only with an error
}
