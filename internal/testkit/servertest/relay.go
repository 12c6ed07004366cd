package servertest

import (
	"context"
	"net"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
)

// Relay forwards TCP connections to an address. It can stop forwarding without closing them, as a
// broken proxy or tunnel does.
type Relay struct {
	// Address is the host and port at which the relay listens.
	Address string

	// accepted counts the connections, which are numbered from 1. Those up to silenced are silent.
	accepted, silenced atomic.Int64
}

// NewRelay starts a relay in front of target, a host and port. It runs until the test ends.
func NewRelay(tb testing.TB, target string) *Relay {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(tb, err)
	r := &Relay{Address: ln.Addr().String()}

	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	tb.Cleanup(func() {
		cancel()
		_ = ln.Close()
		running.Wait()
	})

	running.Go(func() {
		for {
			client, err := ln.Accept()
			if err != nil {
				return
			}
			number := r.accepted.Add(1)
			running.Go(func() { r.forward(ctx, number, client, target) })
		}
	})
	return r
}

// Silence stops forwarding on all open connections, in both directions. Neither side learns that
// the other has closed such a connection. New connections work.
func (r *Relay) Silence() { r.silenced.Store(r.accepted.Load()) }

// forward copies data between a client and the target until one of them closes or ctx ends.
func (r *Relay) forward(ctx context.Context, number int64, client net.Conn, target string) {
	defer func() { _ = client.Close() }()
	server, err := (&net.Dialer{}).DialContext(ctx, "tcp", target)
	if err != nil {
		return
	}
	closeBoth := func() { _, _ = client.Close(), server.Close() }
	defer context.AfterFunc(ctx, closeBoth)()

	pass := func(to, from net.Conn) {
		defer closeBoth()
		buf := make([]byte, 32<<10)
		for {
			n, readErr := from.Read(buf)
			if number <= r.silenced.Load() {
				<-ctx.Done()
				return
			}
			if _, err := to.Write(buf[:n]); err != nil || readErr != nil {
				return
			}
		}
	}
	var back sync.WaitGroup
	back.Go(func() { pass(client, server) })
	pass(server, client)
	back.Wait()
}
