package socket

import (
	"bytes"
	"crypto/rand"
	"crypto/tls"
	"io"
	"net"
	"os"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// connect returns both ends of a TCP connection.
func connect(t *testing.T) (dialed, accepted *Conn) {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer ln.Close()
	client, err := net.Dial("tcp", ln.Addr().String())
	require.NoError(t, err)
	server, err := WrapListener(ln).Accept()
	require.NoError(t, err)
	t.Cleanup(func() { _, _ = client.Close(), server.Close() })
	return Wrap(client).(*Conn), server.(*Conn)
}

// largeData returns more data than the buffers of the kernel hold.
func largeData() []byte {
	data := make([]byte, 32<<20)
	rand.Read(data)
	return data
}

func TestDataArrives(t *testing.T) {
	t.Parallel()
	a, b := connect(t)
	data := largeData()
	go func() {
		n, err := a.Write(data)
		assert.NoError(t, err)
		assert.Equal(t, len(data), n)
		assert.NoError(t, a.CloseWrite())
	}()

	got, err := io.ReadAll(b)
	require.NoError(t, err)
	require.True(t, bytes.Equal(data, got))
}

// TestErrors: servers decide by the errors of package net what has happened to a connection.
func TestErrors(t *testing.T) {
	t.Parallel()
	a, b := connect(t)
	require.NoError(t, a.SetDeadline(time.Now().Add(10*time.Millisecond)))
	_, err := a.Read(make([]byte, 1))
	_, want := a.Conn.Read(make([]byte, 1))
	require.Equal(t, want, err)
	_, err = a.Write([]byte("x"))
	require.ErrorIs(t, err, os.ErrDeadlineExceeded)

	require.NoError(t, a.Conn.(*net.TCPConn).SetLinger(0))
	require.NoError(t, a.Close())
	_, err = a.Read(make([]byte, 1))
	require.ErrorIs(t, err, net.ErrClosed)
	_, err = b.Read(make([]byte, 1))
	require.ErrorIs(t, err, syscall.ECONNRESET)
	_, err = b.Write([]byte("x"))
	require.ErrorIs(t, err, syscall.EPIPE)
	b.BufferWrites()
	_, err = b.Write([]byte("x"))
	require.ErrorIs(t, err, syscall.EPIPE)
}

// TestBufferedWrites: writes return while the other side reads nothing, and keep their order, also
// during a flush.
func TestBufferedWrites(t *testing.T) {
	t.Parallel()
	a, b := connect(t)
	a.BufferWrites()
	data := largeData()
	write := func(data []byte) {
		for part := range slices.Chunk(data, 100_000) {
			n, err := a.Write(part)
			assert.NoError(t, err)
			assert.Equal(t, len(part), n)
		}
	}
	write(data[:len(data)/2])
	require.True(t, a.HasUnsent())

	go func() {
		flushed := make(chan error)
		go func() { flushed <- a.Flush(time.Minute) }()
		write(data[len(data)/2:])
		assert.NoError(t, <-flushed)
		assert.NoError(t, a.Flush(time.Minute))
		assert.False(t, a.HasUnsent())
		assert.NoError(t, a.CloseWrite())
	}()
	got, err := io.ReadAll(b)
	require.NoError(t, err)
	require.True(t, bytes.Equal(data, got))
}

func TestFlushEndsOnSilence(t *testing.T) {
	t.Parallel()
	a, _ := connect(t)
	a.BufferWrites()
	_, err := a.Write(largeData())
	require.NoError(t, err)
	require.ErrorIs(t, a.Flush(50*time.Millisecond), os.ErrDeadlineExceeded)
}

func TestFind(t *testing.T) {
	t.Parallel()
	a, _ := connect(t)
	require.Same(t, a, Find(tls.Client(a, nil)))
	pipe, _ := net.Pipe()
	require.Nil(t, Find(Wrap(pipe)))
}
