package servertest

import (
	"io"
	"net"
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// TestRelayFallsSilent: a silenced connection neither delivers nor closes, while a new one works.
func TestRelayFallsSilent(t *testing.T) {
	target, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer target.Close()
	relay := NewRelay(t, target.Addr().String())

	connect := func() (client, server net.Conn) {
		client, err := net.Dial("tcp", relay.Address)
		require.NoError(t, err)
		t.Cleanup(func() { client.Close() })
		server, err = target.Accept()
		require.NoError(t, err)
		t.Cleanup(func() { server.Close() })
		return client, server
	}
	requireDelivery := func(from, to net.Conn) {
		_, err := io.WriteString(from, "x")
		require.NoError(t, err)
		got := make([]byte, 1)
		_, err = io.ReadFull(to, got)
		require.NoError(t, err)
		require.Equal(t, "x", string(got))
	}

	client, server := connect()
	requireDelivery(client, server)
	requireDelivery(server, client)

	relay.Silence()
	_, err = io.WriteString(client, "lost")
	require.NoError(t, err)
	require.NoError(t, client.Close())
	requireDelivery(connect())

	require.NoError(t, server.SetReadDeadline(time.Now().Add(100*time.Millisecond)))
	_, err = server.Read(make([]byte, 1))
	require.ErrorIs(t, err, os.ErrDeadlineExceeded)
}
