package peers

import (
	"errors"
	"io"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"
)

// deliverSnapshot sends a small snapshot to member 2, and returns a channel for the outcome.
func deliverSnapshot(from *peerMember) <-chan bool {
	sent := make(chan bool, 1)
	from.transport.SendSnapshot(snapshot(2), io.NopCloser(strings.NewReader("data")), 4, func(ok bool) { sent <- ok })
	return sent
}

// TestRefusingPeerStaysConnected: a peer that has refused a snapshot is connected as before, and
// gets a new link. It is disconnected when it stops.
func TestRefusingPeerStaysConnected(t *testing.T) {
	t.Parallel()
	core, lines := observer.New(zap.InfoLevel)
	a, b := newLoggingMember(t, 1, 7, zap.New(core)), newMember(t, 2, 7)
	b.refuse = errors.New("the disk is full")
	members := map[uint64][]string{1: {a.server.URL}, 2: {b.server.URL}}
	require.NoError(t, a.transport.SetPeers(members))
	require.NoError(t, b.transport.SetPeers(members))

	// A stream that opens after the refusal would hide it. There is one in each direction.
	require.Eventually(t, func() bool { return lines.FilterMessageSnippet("established TCP streaming").Len() >= 2 },
		patience, time.Millisecond)
	first, beforeRefusal := awaitLink(t, a, 2, nil), time.Now()

	require.False(t, <-deliverSnapshot(a))
	require.NotZero(t, a.transport.ActiveSince(2))
	require.False(t, a.transport.ActiveSince(2).After(beforeRefusal), "the connection counts as new")
	first.close(net.ErrClosed)
	awaitLink(t, a, 2, first)

	b.transport.Stop()
	require.Eventually(t, func() bool { return a.transport.ActiveSince(2).IsZero() }, patience, time.Millisecond)
}

func TestPresence(t *testing.T) {
	at := func(second int64) time.Time { return time.Unix(second, 0) }
	var failed time.Time
	var p Presence
	require.Zero(t, p.ConnectedSince(failed))
	require.Equal(t, at(1), p.ConnectedSince(at(1)))

	p.OpenStream(at(2))
	p.OpenStream(at(3))
	p.CloseStream()
	require.Equal(t, at(1), p.ConnectedSince(at(1)))
	require.Equal(t, at(2), p.ConnectedSince(failed))
	require.Equal(t, at(2), p.ConnectedSince(at(4)), "a success after a failure is no new connection")

	p.CloseStream()
	require.Zero(t, p.ConnectedSince(failed))
	p.OpenStream(at(5))
	require.Equal(t, at(5), p.ConnectedSince(failed))
}
