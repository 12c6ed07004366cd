package peers

import (
	"bufio"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// trialTimeout limits the trial of one peer URL.
const trialTimeout = 5 * time.Second

// Handshakes knows with which members a new connection would fail because of TLS. Open connections
// do not show that, because they outlive the certificates with which they were made. Its methods
// may be called from any goroutine.
type Handshakes struct {
	dialer  *Dialer
	runID   string // tells the epochs of two runs of a member apart
	running sync.WaitGroup

	mu     sync.Mutex
	epoch  string
	trials map[uint64]*trial // by member ID
}

// trial is the state of the handshakes with one member.
type trial struct {
	passed    string // the epochs and URLs of the last handshake, "" unless it has succeeded
	isRunning bool
	refusal   *protocol.HandshakeFailure
}

// NewHandshakes returns a Handshakes that connects with dialer.
func NewHandshakes(dialer *Dialer) *Handshakes {
	return &Handshakes{dialer: dialer, runID: rand.Text()[:8]}
}

// Epoch returns a text that changes whenever a handshake with this member may get another outcome.
// It is "" without certificates.
func (h *Handshakes) Epoch() string {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.epoch
}

// Refusals returns the last handshakes that TLS has refused, by the ID of the other member.
func (h *Handshakes) Refusals() map[uint64]protocol.HandshakeFailure {
	h.mu.Lock()
	defer h.mu.Unlock()
	all := map[uint64]protocol.HandshakeFailure{}
	for id, t := range h.trials {
		if t.refusal != nil {
			all[id] = *t.refusal
		}
	}
	return all
}

// Check begins a handshake with each of others, unless one has succeeded since the epoch of either
// side has changed. epochOf returns the Epoch of another member, "" if it is unknown. Check does
// not wait for the handshakes, which end with ctx at the latest.
func (h *Handshakes) Check(ctx context.Context, others func() []membership.Member, epochOf func(uint64) string) {
	if h.dialer.certificates == nil {
		return
	}
	epoch, members := h.runID+"."+h.dialer.certificates.Epoch(), others()

	h.mu.Lock()
	defer h.mu.Unlock()
	before := h.trials
	h.epoch, h.trials = epoch, map[uint64]*trial{}
	for _, m := range members {
		if m.IsBeingReplaced() || !slices.ContainsFunc(m.PeerURLs, hasTLS) {
			continue
		}
		t := before[m.ID]
		if t == nil {
			t = &trial{}
		}
		h.trials[m.ID] = t

		state := fmt.Sprint(epoch, " ", epochOf(m.ID), m.PeerURLs)
		if t.isRunning || t.passed == state {
			continue
		}
		t.isRunning = true
		h.running.Go(func() {
			hasPassed, refusal := h.dialer.tryURLs(ctx, m.PeerURLs)
			h.mu.Lock()
			defer h.mu.Unlock()
			if *t = (trial{refusal: refusal}); hasPassed {
				t.passed = state
			}
		})
	}
}

// Wait waits for the handshakes that Check has begun.
func (h *Handshakes) Wait() { h.running.Wait() }

func hasTLS(peerURL string) bool {
	return strings.HasPrefix(peerURL, "https:") || strings.HasPrefix(peerURL, "unixs:")
}

// tryURLs reports whether a new connection to one of a member's URLs works. If none does, refusal
// is nil unless TLS is a cause.
func (d *Dialer) tryURLs(ctx context.Context, urls []string) (hasPassed bool, refusal *protocol.HandshakeFailure) {
	for _, peerURL := range urls {
		hasPassed, refused := d.tryURL(ctx, peerURL)
		if hasPassed {
			return true, nil
		}
		if refusal == nil {
			refusal = refused
		}
	}
	return false, refusal
}

// tryURL is tryURLs for one URL.
func (d *Dialer) tryURL(ctx context.Context, peerURL string) (hasPassed bool, refusal *protocol.HandshakeFailure) {
	ctx, cancel := context.WithTimeout(ctx, trialTimeout)
	defer cancel()
	u, err := url.Parse(encodeSocketPath(peerURL))
	if err != nil {
		return false, nil
	}
	plain, err := d.connect(ctx, networkOf(u), u.Host, trialTimeout)
	if err != nil {
		return false, nil
	}
	defer func() { _ = plain.Close() }()
	if !hasTLS(peerURL) {
		return true, nil
	}

	conn, err := d.secure(ctx, plain, u.Host)
	if err != nil {
		_, isBroken := errors.AsType[*os.SyscallError](err)
		if ctx.Err() != nil || isBroken || errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
			return false, nil
		}
		alert, ok := errors.AsType[*net.OpError](err)
		return false, &protocol.HandshakeFailure{Error: err.Error(), IsOwn: ok && alert.Op == "remote error"}
	}
	defer func() { _ = conn.Close() }()
	defer context.AfterFunc(ctx, func() { _ = plain.Close() })()

	// With TLS 1.3 the other side judges the certificate after the handshake has ended here, and
	// etcd checks its addresses later still. So only a response proves that it was accepted. If the
	// write fails, the read has the reason.
	_, _ = io.WriteString(conn, "GET /version HTTP/1.1\r\nHost: "+u.Host+"\r\nConnection: close\r\n\r\n")
	res, err := http.ReadResponse(bufio.NewReader(io.LimitReader(conn, 1<<16)), nil)
	switch {
	case err == nil:
		_ = res.Body.Close()
		return true, nil
	case ctx.Err() != nil:
		return false, nil
	}
	return false, &protocol.HandshakeFailure{Error: err.Error(), IsOwn: true}
}
