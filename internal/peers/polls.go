package peers

import (
	"bufio"
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"sync"
	"time"

	"go.etcd.io/etcd/server/v3/etcdserver/api/rafthttp"

	"github.com/dolmen-io/dolmen/internal/base/chans"
)

// A poll is a request that members repeat for as long as they run. Through net/http it passes five
// goroutines, which is a large part of an idle member's work. So the first request asks for an
// upgrade, after which each byte on that connection repeats the request. Members of etcd and of
// older versions ignore the upgrade, and respond as usual.
//
// The link does not carry polls. They show whether this member can reach the other's peer port with
// its own certificate, and must not wait behind entries.
const (
	pollProtocol = "dolmen-poll/1"

	// A response begins with its status (2 bytes), the length of its ClusterHeader (1 byte) and the
	// length of its body (4 bytes), all big-endian. That header and the body follow.
	pollHeaderBytes = 7

	// maxPollBytes bounds the body of a response. The largest one has a member's settings.
	maxPollBytes = 4 << 20

	// pollIdleTimeout ends an unused connection. All polls are much more frequent.
	pollIdleTimeout = time.Minute
)

// isPoll reports whether a request may be a poll.
func isPoll(method, path string) bool {
	return method == http.MethodGet && (path == progressPath || path == settingsPath || path == rafthttp.ProbingPrefix)
}

// ServePolls returns a handler that accepts the upgrades of polls, and has next answer each
// repetition. All other requests go to next directly, as do polls once stopping is closed. That
// also closes the upgraded connections.
func ServePolls(next http.Handler, stopping <-chan struct{}) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		conn := acceptPoll(w, r, stopping)
		if conn == nil {
			next.ServeHTTP(w, r)
			return
		}

		ended := make(chan struct{})
		var closing sync.WaitGroup
		defer closing.Wait()
		defer close(ended)
		closing.Go(func() {
			select {
			case <-stopping:
			case <-ended:
			}
			_ = conn.Close() // the other member asks again on a new connection
		})
		answerPolls(conn, next, r)
	})
}

// acceptPoll takes over the connection of a poll that asks for the upgrade, or returns nil.
func acceptPoll(w http.ResponseWriter, r *http.Request, stopping <-chan struct{}) net.Conn {
	if r.Header.Get("Upgrade") != pollProtocol || !isPoll(r.Method, r.URL.Path) || r.ContentLength != 0 {
		return nil
	}
	if chans.IsClosed(stopping) {
		return nil
	}

	conn, _, err := http.NewResponseController(w).Hijack()
	if err != nil { // HTTP/2 has no upgrades
		return nil
	}
	return conn
}

// answerPolls agrees to the upgrade, and then responds to r for each byte that arrives. It returns
// when the connection fails or has been idle.
func answerPolls(conn net.Conn, next http.Handler, r *http.Request) {
	out := []byte("HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: " + pollProtocol + "\r\n\r\n")
	question, w := make([]byte, 1), &pollRecorder{header: http.Header{}}
	for {
		_ = conn.SetDeadline(time.Now().Add(pollIdleTimeout)) // on a closed connection, Write fails too
		if _, err := conn.Write(out); err != nil {
			return
		}
		if _, err := io.ReadFull(conn, question); err != nil {
			return
		}

		w.status = http.StatusOK
		w.body.Reset()
		clear(w.header)
		next.ServeHTTP(w, r)

		cluster := w.header.Get(ClusterHeader)
		out = append(binary.BigEndian.AppendUint16(out[:0], uint16(w.status)), byte(len(cluster)))
		out = binary.BigEndian.AppendUint32(out, uint32(w.body.Len()))
		out = append(append(out, cluster...), w.body.Bytes()...)
	}
}

// pollRecorder is an http.ResponseWriter that keeps the response in memory.
type pollRecorder struct {
	status int
	header http.Header
	body   bytes.Buffer
}

func (w *pollRecorder) Header() http.Header         { return w.header }
func (w *pollRecorder) WriteHeader(status int)      { w.status = status }
func (w *pollRecorder) Write(p []byte) (int, error) { return w.body.Write(p) }

// pollConn is the asking side of an upgraded connection.
type pollConn struct {
	conn io.ReadWriteCloser
	in   *bufio.Reader
	used time.Time
}

func (p *pollConn) close() { _ = p.conn.Close() } // a poll changes nothing, so nothing is lost

// ask repeats the request. After an error the connection is closed.
func (p *pollConn) ask(ctx context.Context) (response, error) {
	stopWatching := context.AfterFunc(ctx, p.close)
	r, err := p.exchange()
	if isOpen := stopWatching(); !isOpen {
		return response{}, ctx.Err()
	}
	if err != nil {
		p.close()
	}
	return r, err
}

func (p *pollConn) exchange() (response, error) {
	if _, err := p.conn.Write([]byte{0}); err != nil {
		return response{}, err
	}
	header := make([]byte, pollHeaderBytes)
	if _, err := io.ReadFull(p.in, header); err != nil {
		return response{}, err
	}

	clusterBytes, bodyBytes := uint32(header[2]), binary.BigEndian.Uint32(header[3:])
	if bodyBytes > maxPollBytes {
		return response{}, errors.New("the response is too large")
	}
	rest := make([]byte, clusterBytes+bodyBytes)
	if _, err := io.ReadFull(p.in, rest); err != nil {
		return response{}, err
	}

	r := response{status: int(binary.BigEndian.Uint16(header)), header: http.Header{}, body: rest[clusterBytes:]}
	r.header.Set(ClusterHeader, string(rest[:clusterBytes]))
	return r, nil
}

// polls has the upgraded connections of a Client. Any goroutine may call its methods.
type polls struct {
	mu struct {
		sync.Mutex
		idle map[pollTarget]*pollConn

		// busy has a channel for each poll in flight, which is closed at its end.
		busy map[pollTarget]chan struct{}

		// plain has the URLs at which an upgrade has failed. A proxy may refuse it, or pass nothing
		// after it.
		plain map[string]bool
	}
}

type pollTarget struct{ url, path string }

func newPolls() *polls {
	ps := &polls{}
	ps.mu.idle, ps.mu.plain = map[pollTarget]*pollConn{}, map[string]bool{}
	ps.mu.busy = map[pollTarget]chan struct{}{}
	return ps
}

// awaitTurn waits until no poll to a target is in flight. The caller must call done after its own.
func (ps *polls) awaitTurn(ctx context.Context, t pollTarget) (done func(), err error) {
	ended := make(chan struct{})
	for {
		ps.mu.Lock()
		other := ps.mu.busy[t]
		if other == nil {
			ps.mu.busy[t] = ended
		}
		ps.mu.Unlock()
		if other == nil {
			break
		}

		select {
		case <-other:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}

	return func() {
		ps.mu.Lock()
		defer ps.mu.Unlock()
		delete(ps.mu.busy, t)
		close(ended)
	}, nil
}

// take removes the idle connection to a target, and returns it or nil.
func (ps *polls) take(t pollTarget) (p *pollConn, mayUpgrade bool) {
	ps.mu.Lock()
	defer ps.mu.Unlock()
	p = ps.mu.idle[t]
	delete(ps.mu.idle, t)
	return p, !ps.mu.plain[t.url]
}

// keep stores a connection for the next poll. It also closes those to former members.
func (ps *polls) keep(t pollTarget, p *pollConn) {
	p.used = time.Now()
	ps.closeIf(func(_ pollTarget, other *pollConn) bool { return p.used.Sub(other.used) > pollIdleTimeout })

	ps.mu.Lock()
	replaced := ps.mu.idle[t]
	ps.mu.idle[t] = p
	ps.mu.Unlock()
	if replaced != nil {
		replaced.close()
	}
}

// closeIf closes the idle connections that match.
func (ps *polls) closeIf(matches func(pollTarget, *pollConn) bool) {
	var closing []*pollConn
	ps.mu.Lock()
	for t, p := range ps.mu.idle {
		if matches(t, p) {
			closing = append(closing, p)
			delete(ps.mu.idle, t)
		}
	}
	ps.mu.Unlock()

	for _, p := range closing {
		p.close()
	}
}

func (ps *polls) avoidUpgrades(url string) {
	ps.mu.Lock()
	defer ps.mu.Unlock()
	ps.mu.plain[url] = true
}

// poll sends a poll to one URL. If ctx times out, the poll stays in flight until the connection
// counts as silent, and the next one waits for it. A new connection for each late answer would cost
// a member that is short of CPU time a handshake from all others each second, and keep it so.
func (c *Client) poll(ctx context.Context, url string, q peerRequest) (response, error) {
	done, err := c.polls.awaitTurn(ctx, pollTarget{url, q.path})
	if err != nil {
		return response{}, fmt.Errorf("wait for the previous answer of %s: %w", url+q.path, err)
	}

	type result struct {
		response
		err error
	}
	results := make(chan result, 1)
	inFlight, cancel := context.WithTimeout(context.WithoutCancel(ctx), currentTimeouts().Read)
	go func() {
		defer cancel()
		r, err := c.sendPoll(inFlight, url, q)
		done()
		results <- result{r, err}
	}()

	select {
	case r := <-results:
		return r.response, r.err
	case <-ctx.Done():
		if errors.Is(ctx.Err(), context.Canceled) {
			cancel()
			<-results
		}
		return response{}, fmt.Errorf("wait for the answer of %s: %w", url+q.path, ctx.Err())
	}
}

// sendPoll sends a poll on an upgraded connection, if that is possible.
func (c *Client) sendPoll(ctx context.Context, url string, q peerRequest) (response, error) {
	target := pollTarget{url, q.path}
	p, mayUpgrade := c.polls.take(target)
	if p != nil {
		r, err := p.ask(ctx)
		if err == nil {
			c.polls.keep(target, p)
			return r, nil
		}

		// The member has restarted or gone silent, so its other connections are useless too.
		c.polls.closeIf(func(t pollTarget, _ *pollConn) bool { return t.url == url })
	}
	if !mayUpgrade {
		return c.sendRequest(ctx, url, q)
	}

	upgrading := q
	upgrading.header = http.Header{"Connection": {"Upgrade"}, "Upgrade": {pollProtocol}}
	r, err := c.sendRequest(ctx, url, upgrading)
	switch {
	case err != nil, r.status == http.StatusOK, r.status == http.StatusNotFound:
		return r, err
	case r.upgraded == nil: // a proxy may have refused the upgrade, and not the request
		if r, err = c.sendRequest(ctx, url, q); err == nil && r.status == http.StatusOK {
			c.polls.avoidUpgrades(url)
		}
		return r, err
	}

	p = &pollConn{conn: r.upgraded, in: bufio.NewReader(r.upgraded)}
	if r, err = p.ask(ctx); err != nil {
		c.polls.avoidUpgrades(url)
		return c.sendRequest(ctx, url, q)
	}
	c.polls.keep(target, p)
	return r, nil
}
