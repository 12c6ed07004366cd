// Package load generates gRPC requests with so little CPU time that it can share a small
// machine with the server.
//
// It implements HTTP/2 itself. One read of a connection receives all available responses, and one
// write sends the next requests of all callers that got a response:
//
//	socket -> read buffer -> frames -> Caller.CheckResponse, in place
//	                                        | the next request
//	socket <- one write <- frames <- Caller.NextRequest
//
// A request allocates nothing, and HPACK is decoded only for header blocks that were not seen
// before. All responses are checked: the status by this package, the message by the Caller. The
// first wrong response ends the run.
package load

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"

	"github.com/dolmen-io/dolmen/bench/measure"
)

// Method is a gRPC method.
type Method struct {
	// Path is the path of the HTTP/2 request: /package.Service/Method.
	Path string
	// Stream is set if a caller sends all its requests on one stream, which stays open. Each
	// request gets one message as its response. A caller without a pending request may still get
	// messages.
	Stream bool
}

// Caller makes requests one after the other and checks the responses. The callers of a connection
// are called one at a time.
type Caller interface {
	// NextRequest appends the message of the next request to b. The method is nil if there is no
	// further request.
	NextRequest(b []byte) (*Method, []byte)
	// CheckResponse returns an error if the message of a response is wrong. It must not keep the
	// message.
	CheckResponse(answer []byte) error
}

// Scheduled is a Caller that needs to know when its requests are due.
type Scheduled interface {
	// SetDue is called before NextRequest, with the time from which the latency counts.
	SetDue(time.Time)
}

// Tolerant is a Caller whose requests may fail without ending the run. Such a request counts like
// an answered one.
type Tolerant interface {
	// RecordFailure is called instead of CheckResponse if the status is not OK.
	RecordFailure()
}

// Config describes the servers, the connections and their callers.
type Config struct {
	// Addresses are the addresses of the servers. Connections are distributed over them in turn.
	Addresses []string
	// Callers holds the callers of each connection. Each caller has its own stream.
	Callers [][]Caller
	// Header is sent with all requests, in addition to the fields that gRPC requires.
	Header []hpack.HeaderField
	// Window is the flow-control window in bytes, of each stream and of the connection. 0 means 1
	// GiB, so that the server hardly ever waits.
	Window uint32
	// Roots, unless it is nil, has the authorities of the servers' certificates. Connections use
	// TLS 1.3 then.
	Roots *x509.CertPool
	// Independent is set if requests are due at random times and on random connections, as those of
	// independent clients are. Then every run needs a rate.
	Independent bool
	// Seed selects those times. Loads that run together need different seeds, or their requests
	// would coincide.
	Seed uint64
	// Refusable, unless it is nil, is the method for which the error "too many requests" does not
	// end a run. Such a request is not counted, and its caller makes the next one at once.
	Refusable *Method
	// Sheds is set if a request for which no caller is free is dropped, and not sent later.
	Sheds bool
}

// Load is a set of connections with their callers.
type Load struct {
	conns  []*conn
	seed   uint64
	poller *poller // for independent clients; otherwise each connection has a goroutine that reads
	// ctx is cancelled when a connection fails, with the reason as its cause.
	ctx  context.Context
	fail context.CancelCauseFunc
}

// Result is the outcome of a run.
type Result struct {
	// Rate is the number of responses per second. A request that is in flight at the end of a
	// closed loop counts in part, because slow requests may all end together.
	Rate float64
	// Latencies has the latency of every request, measured from the time it was due or, in a closed
	// loop, from the time it was sent.
	Latencies measure.Histogram
	// MethodLatencies has them for each method, except those of a Pool.
	MethodLatencies map[*Method]*measure.Histogram
	// Late has how long after they were due requests of independent clients were sent, not counting
	// those that waited for a caller. It is part of their latency.
	Late measure.Histogram
}

// drainTimeout is how long a server may take to answer the requests in flight at the end of a run.
// After that they count as lost. 512 pages take etcd seven seconds, and three times as long on a
// machine that is in use.
const drainTimeout = 2 * time.Minute

// errClosed is the cause of the end of a Load that was closed without a failure.
var errClosed = errors.New("the load is closed")

// Dial connects to the servers. It sends no requests yet.
func Dial(ctx context.Context, config Config) (l *Load, err error) {
	l = &Load{seed: config.Seed}
	l.ctx, l.fail = context.WithCancelCause(ctx)
	if config.Independent {
		if l.poller, err = newPoller(); err != nil {
			return nil, err
		}
	}
	for i, callers := range config.Callers {
		if err := l.connect(ctx, config.Addresses[i%len(config.Addresses)], callers, config); err != nil {
			return nil, errors.Join(err, l.Close())
		}
	}
	return l, nil
}

// connect adds a connection. Its frames are read by the poller, or by a goroutine.
func (l *Load) connect(ctx context.Context, address string, callers []Caller, config Config) error {
	nc, err := (&net.Dialer{}).DialContext(ctx, "tcp", address)
	if err != nil {
		return err
	}
	var s *socket
	if l.poller != nil {
		if s, err = newSocket(nc); err != nil {
			return err
		}
		nc = s
	}
	if config.Roots != nil {
		if nc, err = startTLS(ctx, nc, address, config.Roots); err != nil {
			return err
		}
	}
	c, i := newConn(nc, callers, config), len(l.conns)
	l.conns = append(l.conns, c)
	if l.poller != nil {
		return l.poller.add(s, c)
	}
	go func() {
		l.fail(fmt.Errorf("connection %d to %s: %w", i, address, c.readFrames()))
		_ = c.close() // the connection has failed, or Close was called
	}()
	return nil
}

// startTLS makes a handshake with the server at an address. It closes the connection if that fails.
func startTLS(ctx context.Context, nc net.Conn, address string, roots *x509.CertPool) (net.Conn, error) {
	host, _, err := net.SplitHostPort(address)
	if err != nil {
		return nil, errors.Join(err, nc.Close())
	}
	encrypted := tls.Client(nc, &tls.Config{
		ServerName:                  host,
		RootCAs:                     roots,
		MinVersion:                  tls.VersionTLS13,
		NextProtos:                  []string{http2.NextProtoTLS},
		DynamicRecordSizingDisabled: true,
	})
	if err := encrypted.HandshakeContext(ctx); err != nil {
		return nil, errors.Join(err, nc.Close())
	}
	return encrypted, nil
}

// Context returns a context that is cancelled when a connection fails, with the reason as its
// cause.
func (l *Load) Context() context.Context { return l.ctx }

// Close closes the connections, including requests in flight.
func (l *Load) Close() error {
	l.fail(errClosed)
	var err error
	for _, c := range l.conns {
		if e := c.close(); !errors.Is(e, net.ErrClosed) {
			err = errors.Join(err, e)
		}
	}
	if l.poller != nil {
		err = errors.Join(err, l.poller.close())
	}
	return err
}

// Run makes requests for some time and returns when all have been answered. If rate is 0, it is a
// closed loop: each caller sends its next request as soon as it has a response, and the run ends
// early if no caller has more requests. Otherwise rate requests are due per second, however long
// responses take. A request for which no caller is free is sent later, and its latency counts from
// the time it was due.
func (l *Load) Run(long time.Duration, rate float64) (r Result, err error) {
	began := time.Now()
	for _, c := range l.conns {
		c.startRun(rate == 0)
	}
	switch {
	case l.poller != nil:
		err = l.poller.run(l.ctx, independentRequests(long, rate, len(l.conns), l.seed), &r.Late)
	case rate > 0:
		err = paceRequests(l.ctx, long, rate, l.sendDue)
	default:
		if err = l.awaitIdle(long); errors.Is(err, errBusy) {
			err = nil
		}
	}
	end := time.Now()
	for _, c := range l.conns {
		c.endRun(end)
	}
	if err == nil {
		err = l.awaitIdle(drainTimeout)
	}
	if l.poller != nil && err != nil {
		l.fail(err) // otherwise the goroutine of a connection has done that
	}
	answered := 0.
	r.MethodLatencies = map[*Method]*measure.Histogram{}
	for _, c := range l.conns {
		answered += c.collectResults(r.MethodLatencies)
	}
	for _, latencies := range r.MethodLatencies {
		r.Latencies.Merge(latencies)
	}
	r.Rate = answered / end.Sub(began).Seconds()
	return r, err
}

// sendDue makes n requests on one of the connections, which take turns.
func (l *Load) sendDue(turn int, when time.Time, n int) {
	c := l.conns[turn%len(l.conns)]
	c.queueDue(when, n)
	c.sendQueued()
}

// errBusy is returned if requests are still in flight at the end of a time limit.
var errBusy = errors.New("requests were not answered in time")

// awaitIdle waits until no connection has a request in flight, but at most for limit.
func (l *Load) awaitIdle(limit time.Duration) error {
	if l.poller != nil {
		return l.poller.awaitIdle(l.ctx, limit)
	}
	timer := time.NewTimer(limit)
	defer timer.Stop()
	for _, c := range l.conns {
		for !c.isIdle() {
			select {
			case <-c.idle:
			case <-l.ctx.Done():
				return context.Cause(l.ctx)
			case <-timer.C:
				return errBusy
			}
		}
	}
	return context.Cause(l.ctx)
}
