package peers

import (
	"context"
	"errors"
	"net/http"
	"net/http/httptrace"
	"strings"
	"sync/atomic"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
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
