package peers

import (
	"io"
	"net/http"
	"sync"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/types"
)

// Presence decides whether one peer is connected. It does no I/O and reads no clock, so the
// simulator uses it too. The zero value has no open stream.
//
// A peer is connected while a stream of rafthttp from its peer URL is open. A stream has
// heartbeats, and ends when they stop. Without a stream, the outcome of the last request decides.
//
// rafthttp goes by that outcome alone. But a running peer can refuse a snapshot, and while the
// streams stay open, no later request may follow that corrects the verdict.
type Presence struct {
	streams int
	since   time.Time // valid while streams > 0
}

// OpenStream records that the peer has accepted a stream.
func (p *Presence) OpenStream(now time.Time) {
	if !p.HasStream() {
		p.since = now
	}
	p.streams++
}

// CloseStream records the end of a stream.
func (p *Presence) CloseStream() { p.streams-- }

// HasStream reports whether a stream is open.
func (p *Presence) HasStream() bool { return p.streams > 0 }

// ConnectedSince returns the time since which the peer has been connected, zero if it is not.
// succeedingSince is rafthttp's verdict: the time since which all requests have succeeded, or zero
// if the last one has failed.
func (p *Presence) ConnectedSince(succeedingSince time.Time) time.Time {
	if p.HasStream() && (succeedingSince.IsZero() || p.since.Before(succeedingSince)) {
		return p.since
	}
	return succeedingSince
}

// streamTracker is the http.RoundTripper for the streams of rafthttp. It keeps the Presence of the
// peers. Any goroutine may call its methods.
type streamTracker struct {
	next http.RoundTripper

	mu struct {
		sync.Mutex
		peers map[types.ID]Presence // those with an open stream
	}
}

func newStreamTracker(next http.RoundTripper) *streamTracker {
	t := &streamTracker{next: next}
	t.mu.peers = map[types.ID]Presence{}
	return t
}

// RoundTrip implements http.RoundTripper. It must not call rafthttp, which holds its lock while it
// waits for the streams of a removed peer.
func (t *streamTracker) RoundTrip(req *http.Request) (*http.Response, error) {
	id, err := types.IDFromString(req.Header.Get(toHeader))
	if err != nil { // the stream is for no peer
		return t.next.RoundTrip(req)
	}

	// A member accepts a stream only if it has that ID, and cluster and version are right.
	res, err := t.next.RoundTrip(req)
	if err == nil && res.StatusCode == http.StatusOK {
		t.update(id, func(p *Presence) { p.OpenStream(time.Now()) })
		res.Body = trackedStream{res.Body, sync.OnceFunc(func() { t.update(id, (*Presence).CloseStream) })}
	}
	return res, err
}

func (t *streamTracker) update(id types.ID, change func(*Presence)) {
	t.mu.Lock()
	defer t.mu.Unlock()
	p := t.mu.peers[id]
	change(&p)
	if p.HasStream() {
		t.mu.peers[id] = p
	} else {
		delete(t.mu.peers, id)
	}
}

func (t *streamTracker) presenceOf(id types.ID) Presence {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.mu.peers[id]
}

// trackedStream is the body of a stream. rafthttp closes it as soon as a read fails.
type trackedStream struct {
	io.ReadCloser
	recordEnd func()
}

// Close implements io.Closer.
func (s trackedStream) Close() error {
	s.recordEnd()
	return s.ReadCloser.Close()
}
