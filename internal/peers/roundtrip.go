package peers

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptrace"
	"reflect"
	"strings"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/server/v3/etcdserver/api/rafthttp"

	"github.com/dolmen-io/dolmen/internal/deadline"
	"github.com/dolmen-io/dolmen/internal/socket"
)

const (
	// maxIdleConns is how many unused connections to one member stay open, as in etcd. Members
	// forward many concurrent requests to the leader. With Go's default of two, most of these
	// requests would open a new connection, until the local ports run out.
	maxIdleConns = 1024

	// idleConnTimeout is how long an unused connection stays open. It is short, because only a
	// failed request would reveal that such a connection has gone silent. Members of etcd close it
	// after 5 s.
	idleConnTimeout = 4 * time.Second

	// suspectWait is the duration after which a failed request suggests a silent connection.
	suspectWait = time.Second
)

// poolConfig configures a pool.
type poolConfig struct {
	dialTimeout time.Duration
	limits      deadline.Limits

	// responseTimeout limits the time between a request and the header of its response; 0 is no
	// limit.
	responseTimeout time.Duration

	// singleUse closes each connection after one request.
	singleUse bool
}

// pool is an http.RoundTripper for peer URLs, including those with the schemes unix and unixs. It
// ignores the HTTP proxies of the environment, which are for traffic that leaves the site.
type pool struct{ tcp, unix *http.Transport }

// newPool returns a pool that opens its connections with d.
func newPool(d *Dialer, cfg poolConfig) *pool {
	newTransport := func(network string) *http.Transport {
		t := &http.Transport{
			MaxIdleConnsPerHost:   maxIdleConns,
			IdleConnTimeout:       idleConnTimeout,
			ResponseHeaderTimeout: cfg.responseTimeout,
		}
		if cfg.singleUse {
			t.MaxIdleConnsPerHost = -1 // keep no idle connection
		}
		t.DialContext, t.DialTLSContext = d.dialFuncs(network, cfg.dialTimeout, cfg.limits)
		return t
	}
	return &pool{tcp: newTransport("tcp"), unix: newTransport("unix")}
}

// RoundTrip implements http.RoundTripper. If a request on a reused connection times out, or fails
// after suspectWait or longer, RoundTrip closes the idle connections. They have probably gone
// silent too, and each of them would fail another request.
func (p *pool) RoundTrip(req *http.Request) (*http.Response, error) {
	var reused atomic.Bool
	trace := &httptrace.ClientTrace{GotConn: func(c httptrace.GotConnInfo) { reused.Store(c.Reused) }}
	req = req.WithContext(httptrace.WithClientTrace(req.Context(), trace)) // a copy, which may be changed

	t := p.tcp
	if networkOf(req.URL) == "unix" {
		u := *req.URL
		u.Scheme = strings.Replace(u.Scheme, "unix", "http", 1) // unixs becomes https
		t, req.URL = p.unix, &u
	}

	begun := time.Now()
	res, err := t.RoundTrip(req)
	if err != nil && reused.Load() {
		wasSilent := errors.Is(err, context.DeadlineExceeded) || time.Since(begun) >= suspectWait
		if wasSilent {
			t.CloseIdleConnections()
		}
	}
	return res, err
}

// CloseIdleConnections closes the connections that no request is using.
func (p *pool) CloseIdleConnections() {
	p.tcp.CloseIdleConnections()
	p.unix.CloseIdleConnections()
}

// timeouts say how long the connections of a Transport may be silent.
type timeouts struct {
	// Limits are for streams and single messages. A stream has a heartbeat in each third of Read.
	deadline.Limits

	// snapshot is how long the receiver of a snapshot may accept no data. It is also the minimum
	// time that the receiver has for installing the snapshot.
	snapshot time.Duration

	// body is how long the sender of a request may send no data. It is long, because a snapshot is
	// made while it is sent, and gigabytes of removed revisions may lie between two of its bytes.
	body time.Duration
}

// currentTimeouts returns the timeouts that follow from SetTimeouts.
func currentTimeouts() timeouts {
	limits := deadline.Limits{Read: rafthttp.ConnReadTimeout, Write: rafthttp.ConnWriteTimeout}
	return timeouts{Limits: limits, snapshot: max(30*time.Second, limits.Read, limits.Write), body: 10 * time.Minute}
}

// SetTimeouts sets the timeouts of each read and each write on connections between members. They
// apply to all members in this process, because rafthttp keeps them in global variables.
// SetTimeouts must be called before the first Transport is created.
func SetTimeouts(read, write time.Duration) {
	rafthttp.ConnReadTimeout, rafthttp.ConnWriteTimeout = read, write
}

// LimitWrites returns a listener for a peer URL whose connections have the write timeout of
// SetTimeouts. rafthttp has one writer for each stream. While that writer blocks on a silent
// connection, it does not take the new connection of the other member. Only connections of this
// listener can become links.
func LimitWrites(ln net.Listener) net.Listener {
	return deadline.Limits{Write: currentTimeouts().Write}.ApplyToListener(socket.WrapListener(ln))
}

// raftPools is the http.RoundTripper for all requests of rafthttp.
type raftPools struct {
	streams             *streamTracker
	messages, snapshots *pool
	snapshotTimeout     time.Duration
}

// newRaftPools returns a pool for each kind of rafthttp's requests, because each kind detects a
// silent peer in its own way:
//   - A stream has heartbeats, so each of its reads has a timeout.
//   - A single message has a fixed timeout for its response.
//   - A snapshot has a timeout for its response that grows with its size. sendSnapshot sets it.
//
// The connections of streams and snapshots are not reused. Their read timeouts would keep running
// after the request, and end the connection while it is idle or carries the next request.
func newRaftPools(d *Dialer, dialTimeout time.Duration, t timeouts) *raftPools {
	return &raftPools{
		streams: newStreamTracker(newPool(d, poolConfig{dialTimeout: dialTimeout, limits: t.Limits, singleUse: true})),
		messages: newPool(d, poolConfig{
			dialTimeout:     dialTimeout,
			limits:          deadline.Limits{Write: t.Write},
			responseTimeout: t.Read,
		}),
		snapshots: newPool(d, poolConfig{
			dialTimeout: dialTimeout,
			limits:      deadline.Limits{Write: t.snapshot},
			singleUse:   true,
		}),
		snapshotTimeout: t.snapshot,
	}
}

// RoundTrip implements http.RoundTripper.
func (p *raftPools) RoundTrip(req *http.Request) (*http.Response, error) {
	switch {
	case strings.HasPrefix(req.URL.Path, rafthttp.RaftStreamPrefix):
		return p.streams.RoundTrip(req)
	case CarriesSnapshot(req):
		return p.sendSnapshot(req)
	}
	return p.messages.RoundTrip(req)
}

// slowestInstall is the lowest rate, in bytes a second, at which a member is expected to install a
// snapshot that it has received. It is far below that of any disk, because the snapshots of a
// sealed cluster are compressed.
const slowestInstall = 64 << 10

// sendSnapshot sends a request with a snapshot. The receiver responds only after it has installed
// the snapshot, so the timeout of the response grows with the size.
func (p *raftPools) sendSnapshot(req *http.Request) (*http.Response, error) {
	body := &countedBody{ReadCloser: req.Body}

	// The size is known once the request is written, so WroteRequest sets the timeout. conn needs
	// no lock: net/http calls GotConn before it passes the request to the writing goroutine.
	var conn net.Conn
	trace := &httptrace.ClientTrace{
		GotConn: func(c httptrace.GotConnInfo) { conn = c.Conn },
		WroteRequest: func(httptrace.WroteRequestInfo) {
			wait := p.snapshotTimeout + time.Duration(body.bytes.Load()/slowestInstall)*time.Second
			_ = conn.SetReadDeadline(time.Now().Add(wait)) // it fails only on a closed connection
		},
	}

	req = req.WithContext(httptrace.WithClientTrace(req.Context(), trace))
	req.Body = body
	return p.snapshots.RoundTrip(req)
}

// countedBody counts the bytes that were read from the body of a request.
type countedBody struct {
	io.ReadCloser
	bytes atomic.Int64
}

// Read implements io.Reader.
func (b *countedBody) Read(p []byte) (int, error) {
	n, err := b.ReadCloser.Read(p)
	b.bytes.Add(int64(n))
	return n, err
}

// install makes a rafthttp.Transport send all of its requests through p. rafthttp has no setting
// for this and keeps its HTTP transports in unexported fields, so install changes them by
// reflection. t must be started and have no peers yet.
func (p *raftPools) install(t *rafthttp.Transport) error {
	for _, name := range []string{"streamRt", "pipelineRt"} {
		field := reflect.ValueOf(t).Elem().FieldByName(name)
		// A later version of rafthttp may have other fields.
		if !field.IsValid() || field.Kind() != reflect.Interface ||
			field.Elem().Type() != reflect.TypeFor[*http.Transport]() {
			return fmt.Errorf("peers: this version of rafthttp keeps no HTTP client in %s", name)
		}

		// Replace rafthttp's http.Transport with one that passes every scheme on to p. Overwrite it
		// in place, because rafthttp's probers hold the same pointer. The empty TLSNextProto keeps
		// net/http from registering HTTP/2 for the scheme https.
		theirs := (*http.Transport)(field.Elem().UnsafePointer())
		*theirs = http.Transport{TLSNextProto: map[string]func(string, *tls.Conn) http.RoundTripper{}}
		for _, scheme := range []string{"http", "https", "unix", "unixs"} {
			theirs.RegisterProtocol(scheme, p)
		}
	}
	return nil
}

// limitedBody is the body of a request from another member. A read fails if no data arrives in
// time.
type limitedBody struct {
	io.ReadCloser
	control *http.ResponseController
	timeout time.Duration

	// ended is set at the end of the body. The server then reads the connection itself, and a
	// deadline would cancel the request.
	ended bool
}

// Read implements io.Reader.
func (b *limitedBody) Read(p []byte) (int, error) {
	if !b.ended {
		_ = b.control.SetReadDeadline(time.Now().Add(b.timeout)) // on a closed connection, Read fails too
	}
	n, err := b.ReadCloser.Read(p)
	if errors.Is(err, io.EOF) {
		b.ended = true
		_ = b.control.SetReadDeadline(time.Time{})
	}
	return n, err
}
