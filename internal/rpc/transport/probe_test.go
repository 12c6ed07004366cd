package transport

import (
	"io"
	"net"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	sockets "github.com/dolmen-io/dolmen/internal/base/socket"
)

// TestClientProbe: a stream waits for its client if either window is closed, or the socket is full.
func TestClientProbe(t *testing.T) {
	require.Nil(t, ClientProbe(t.Context()))

	ln, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer func() { _ = ln.Close() }()
	client, err := net.Dial("tcp", ln.Addr().String())
	require.NoError(t, err)
	defer func() { _ = client.Close() }()
	server, err := sockets.WrapListener(ln).Accept()
	require.NoError(t, err)
	defer func() { _ = server.Close() }()

	c := newConn(newFuzzed(t), server, nil, nil)
	st := c.newStream(1, &requestHeader{grpc: true, contentType: grpcContentType}, false)
	waitsForClient := ClientProbe(grpc.NewContextWithServerTransportStream(t.Context(), st))
	for _, windows := range [][2]int64{{0, 1}, {1, 0}} {
		st.outbox.window, c.mu.out.window = windows[0], windows[1]
		require.True(t, waitsForClient())
	}
	st.outbox.window, c.mu.out.window = 1, 1
	require.False(t, waitsForClient())

	const size = 32 << 20 // more than the kernel buffers
	written := make(chan error, 1)
	go func() { written <- c.write(make([]byte, size)) }()
	require.Eventually(t, waitsForClient, time.Minute, time.Millisecond)
	_, err = io.CopyN(io.Discard, client, size)
	require.NoError(t, err)
	require.NoError(t, <-written)
	require.False(t, waitsForClient())
}
