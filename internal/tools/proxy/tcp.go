package proxy

import (
	"cmp"
	"context"
	"errors"
	"io"
	"math/rand/v2"
	"net"
	"os"
	"slices"
	"strconv"
	"sync"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/base/deadline"
)

const (
	// dialTimeout limits the attempt to connect to one endpoint, whose machine may not respond at
	// all.
	dialTimeout = 5 * time.Second
	// halfClosedTimeout is how long one side of a connection may be silent after the other side has
	// ended. A member closes its side at once, unless the connection to it has gone silent.
	halfClosedTimeout = time.Minute
)

// TCPConfig configures a TCPProxy.
type TCPConfig struct {
	// Endpoints are the members. As RFC 2782 specifies, those with the lowest priority get the
	// connections, in proportion to their weights; the others are used only while none of these can
	// be reached.
	Endpoints []*net.SRV

	// RetryDelay is the time between attempts to reach an endpoint that is down.
	RetryDelay time.Duration

	Logger *zap.Logger

	// Dial connects to an endpoint; nil means the DialContext of a net.Dialer.
	Dial func(ctx context.Context, network, address string) (net.Conn, error)
}

// endpoint is the address of one member. down is set while it cannot be reached.
type endpoint struct {
	address          string
	priority, weight uint16
	down             bool
}

// TCPProxy forwards connections.
type TCPProxy struct {
	cfg TCPConfig

	mu struct {
		sync.Mutex
		endpoints []*endpoint
		turn      int // the index of the next endpoint to come first among those without weights
	}
}

// NewTCP returns a proxy, which Serve then runs. cfg needs at least one endpoint.
func NewTCP(cfg TCPConfig) *TCPProxy {
	if cfg.Dial == nil {
		cfg.Dial = (&net.Dialer{}).DialContext
	}
	p := &TCPProxy{cfg: cfg}
	for _, srv := range cfg.Endpoints {
		p.mu.endpoints = append(p.mu.endpoints, &endpoint{
			address:  net.JoinHostPort(srv.Target, strconv.Itoa(int(srv.Port))),
			priority: srv.Priority,
			weight:   srv.Weight,
		})
	}
	return p
}

// Serve forwards the connections of a listener until ctx ends, or until Accept fails with an error
// that is not temporary. In both cases it closes the listener and all connections. It returns nil
// if ctx has ended.
func (t *TCPProxy) Serve(ctx context.Context, ln net.Listener) error {
	ctx, cancel := context.WithCancel(ctx)
	var forwarding sync.WaitGroup
	// Deferred calls run in reverse order: cancel ends the goroutines before Wait waits for them.
	defer forwarding.Wait()
	defer cancel()
	stopWatching := context.AfterFunc(ctx, func() { _ = ln.Close() }) // closing ends a blocked Accept
	defer stopWatching()
	forwarding.Go(func() { t.retryDown(ctx) })

	for {
		switch client, err := deadline.Accept(ctx, ln); {
		case err == nil:
			forwarding.Go(func() { t.forwardConn(ctx, client) })
		case ctx.Err() != nil:
			return nil
		default:
			return errors.Join(err, ln.Close())
		}
	}
}

// forwardConn connects a client to a member, and copies data between them until both have closed
// their sides, one connection fails, or ctx ends. It always closes client, also if no member can be
// reached.
func (t *TCPProxy) forwardConn(ctx context.Context, client net.Conn) {
	defer func() { _ = client.Close() }()
	member := t.connectMember(ctx)
	if member == nil {
		return
	}
	defer func() { _ = member.Close() }()

	// When ctx ends, closing the connections ends both copies.
	stopWatching := context.AfterFunc(ctx, func() { _, _ = client.Close(), member.Close() })
	defer stopWatching()

	var toClient sync.WaitGroup
	toClient.Go(func() { copyAndClose(client, member) })
	copyAndClose(member, client)
	toClient.Wait()
}

// copyAndClose forwards one direction of a connection. It copies data from src to dst, and then
// closes the write side of dst, so that its peer sees the end of the data. If dst cannot be
// half-closed, it is closed entirely. After an error copyAndClose closes both connections.
func copyAndClose(dst, src net.Conn) {
	closeBoth := func() { _, _ = dst.Close(), src.Close() }
	if err := copyUntilSilent(dst, src); err != nil {
		closeBoth()
		return
	}

	// The opposite direction may still be reading from dst. From now on it gives up if dst is
	// silent for halfClosedTimeout, so that a half-closed connection does not stay open for ever.
	_ = dst.SetReadDeadline(time.Now().Add(halfClosedTimeout))

	closeWrite := dst.Close
	if half, ok := dst.(interface{ CloseWrite() error }); ok {
		closeWrite = half.CloseWrite
	}
	if err := closeWrite(); err != nil {
		closeBoth()
	}
}

// copyUntilSilent is io.Copy for a source that may get a read deadline meanwhile. If data has
// arrived before the deadline, src is slow but not silent, and gets another halfClosedTimeout.
func copyUntilSilent(dst, src net.Conn) error {
	n, err := io.Copy(dst, src)
	for n > 0 && errors.Is(err, os.ErrDeadlineExceeded) {
		_ = src.SetReadDeadline(time.Now().Add(halfClosedTimeout)) // on a closed connection, Copy fails too
		n, err = io.Copy(dst, src)
	}
	return err
}

// connectMember returns a connection to a member, nil if no member can be reached.
func (t *TCPProxy) connectMember(ctx context.Context) net.Conn {
	for _, e := range t.orderEndpoints() {
		conn, err := t.dialEndpoint(ctx, e)
		if ctx.Err() != nil { // the proxy ends: a failure says nothing about the endpoint, and the caller closes conn
			return conn
		}
		t.recordResult(e, err)
		if err == nil {
			return conn
		}
	}
	t.cfg.Logger.Warn("no endpoint can be reached; closing a client's connection")
	return nil
}

func (t *TCPProxy) dialEndpoint(ctx context.Context, e *endpoint) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	return t.cfg.Dial(ctx, "tcp", e.address)
}

// recordResult records whether an endpoint could be reached. It logs each failure, and the first
// success after one.
func (t *TCPProxy) recordResult(e *endpoint, err error) {
	t.mu.Lock()
	wasDown := e.down
	e.down = err != nil
	t.mu.Unlock()

	switch {
	case err != nil && !wasDown:
		t.cfg.Logger.Warn("deactivated endpoint", zap.String("address", e.address),
			zap.Duration("interval", t.cfg.RetryDelay), zap.Error(err))
	case err != nil:
		t.cfg.Logger.Warn("failed to activate endpoint (stay inactive for another interval)",
			zap.String("address", e.address),
			zap.Duration("interval", t.cfg.RetryDelay), zap.Error(err))
	case wasDown:
		t.cfg.Logger.Info("activated", zap.String("address", e.address))
	}
}

// zeroWeight is the weight of an endpoint with weight 0 among others with weights: RFC 2782
// requires a very small one.
const zeroWeight = 0.01

// orderEndpoints returns all endpoints in the order in which a new connection tries them: those
// that are up first, and among them the lowest priority first. Within a priority, the order is
// random by weight, or rotates with each call if there are no weights.
//
// Endpoints that are down are included at the end. So a client finds a cluster that has restarted
// without waiting for RetryDelay.
func (t *TCPProxy) orderEndpoints() []*endpoint {
	t.mu.Lock()
	defer t.mu.Unlock()

	all := slices.Clone(t.mu.endpoints)
	weighted := map[uint16]bool{} // by priority: whether an endpoint has a weight
	for _, e := range all {
		weighted[e.priority] = weighted[e.priority] || e.weight > 0
	}

	// Among endpoints of the same priority, the one with the lowest rank comes first.
	ranks := make(map[*endpoint]float64, len(all))
	for i, e := range all {
		if weighted[e.priority] {
			// The rank is random, and exponentially distributed with the weight as the rate. So
			// the chance of having the lowest rank is proportional to the weight.
			ranks[e] = rand.ExpFloat64() / max(float64(e.weight), zeroWeight)
		} else {
			// Round robin: the endpoint at index t.mu.turn gets rank 0, the next one rank 1, and so
			// on around the list.
			ranks[e] = float64((i - t.mu.turn + len(all)) % len(all))
		}
	}

	slices.SortFunc(all, func(a, b *endpoint) int {
		switch {
		case a.down && !b.down:
			return 1
		case b.down && !a.down:
			return -1
		}
		return cmp.Or(cmp.Compare(a.priority, b.priority), cmp.Compare(ranks[a], ranks[b]))
	})

	// Continue the round robin after the endpoint that came first. If turn only advanced by one, an
	// endpoint would come first in its own turn and again in that of a predecessor that is down.
	t.mu.turn = (slices.Index(t.mu.endpoints, all[0]) + 1) % len(all)
	return all
}

// retryDown tries the endpoints that are down, once per RetryDelay, until ctx ends.
func (t *TCPProxy) retryDown(ctx context.Context) {
	for deadline.Sleep(ctx, t.cfg.RetryDelay) {
		chans.Each(t.downEndpoints(), func(_ int, e *endpoint) {
			conn, err := t.dialEndpoint(ctx, e)
			if err == nil {
				_ = conn.Close() // the connection was only a test
			}

			// If ctx has ended, it may have aborted the dial. The result then says nothing
			// about the endpoint.
			if ctx.Err() == nil {
				t.recordResult(e, err)
			}
		})
	}
}

// downEndpoints returns the endpoints that could not be reached at the last attempt.
func (t *TCPProxy) downEndpoints() (all []*endpoint) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, e := range t.mu.endpoints {
		if e.down {
			all = append(all, e)
		}
	}
	return all
}
