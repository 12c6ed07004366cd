package main

import (
	"bytes"
	"context"
	"io"
	"net"
	"regexp"
	"strconv"
	"sync"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

const (
	// chunkSize is the most that a relay reads at once, and chunksInFlight bounds the chunks that it
	// holds for one direction of a connection.
	chunkSize      = 32 << 10
	chunksInFlight = 256
)

// relays forward TCP connections on the loopback device, and delay their data. Unlike the links of
// tests/distance they need no root, but they do not delay TCP's handshakes and acknowledgements.
type relays struct {
	ctx       context.Context
	cancel    context.CancelFunc
	roundTrip time.Duration
	running   sync.WaitGroup
}

func newRelays(ctx context.Context, roundTrip time.Duration) *relays {
	r := &relays{roundTrip: roundTrip}
	r.ctx, r.cancel = context.WithCancel(ctx)
	return r
}

// close closes all listeners and connections, and waits for their goroutines.
func (r *relays) close() {
	r.cancel()
	r.running.Wait()
}

// add returns the address of a new relay to a target. isNear gets the first bytes of a connection,
// and reports whether it passes without a delay.
func (r *relays) add(target string, isNear func(first []byte) bool) (address string, err error) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return "", err
	}
	context.AfterFunc(r.ctx, func() { _ = l.Close() })
	r.running.Go(func() {
		for {
			from, err := l.Accept()
			if err != nil {
				return
			}
			r.running.Go(func() { r.forward(from, target, isNear) })
		}
	})
	return l.Addr().String(), nil
}

// forward relays a connection until either end closes it. The members notice any failure.
func (r *relays) forward(from net.Conn, target string, isNear func([]byte) bool) {
	ctx, end := context.WithCancel(r.ctx)
	defer end()
	context.AfterFunc(ctx, func() { _ = from.Close() })

	first := make([]byte, chunkSize)
	n, err := from.Read(first)
	if err != nil {
		return
	}
	delay := r.roundTrip / 2
	if isNear(first[:n]) {
		delay = 0
	}

	to, err := net.Dial("tcp", target)
	if err != nil {
		return
	}
	context.AfterFunc(ctx, func() { _ = to.Close() })
	r.running.Go(func() {
		defer end()
		r.copyLate(ctx, from, to, delay)
	})
	r.copyLate(ctx, to, io.MultiReader(bytes.NewReader(first[:n]), from), delay)
}

// copyLate writes each chunk a while after it was read, until a read or a write fails.
func (r *relays) copyLate(ctx context.Context, to io.Writer, from io.Reader, delay time.Duration) {
	type chunk struct {
		data []byte
		due  time.Time
	}
	inFlight := make(chan chunk, chunksInFlight)
	r.running.Go(func() {
		defer close(inFlight)
		buffer := make([]byte, chunkSize)
		for {
			n, err := from.Read(buffer)
			if err != nil {
				return
			}
			select {
			case inFlight <- chunk{bytes.Clone(buffer[:n]), time.Now().Add(delay)}:
			case <-ctx.Done():
				return
			}
		}
	})

	for c := range inFlight {
		deadline.Sleep(ctx, time.Until(c.due))
		if _, err := to.Write(c.data); err != nil {
			return
		}
	}
}

// senderHeader is in the first request on each of raft's connections.
var senderHeader = regexp.MustCompile(`\r\nX-Server-From: ([0-9a-f]+)\r\n`)

// isFromVoter reports whether the first bytes of a connection name a member that is no read
// replica. Connections that name no member count as distant, so they cannot improve the figures.
func isFromVoter(first []byte) bool {
	match := senderHeader.FindSubmatch(first)
	if match == nil {
		return false
	}
	id, err := strconv.ParseUint(string(match[1]), 16, 64)
	return err == nil && !membership.HasReplicaMark(id)
}
