package deadline

import (
	"errors"
	"io"
	"net"
	"os"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestSilenceEndsReadsAndWrites(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		near, _ := net.Pipe()
		c := Limits{Read: time.Second, Write: time.Minute}.Apply(near)

		begun := time.Now()
		_, err := c.Read(make([]byte, 1))
		require.ErrorIs(t, err, os.ErrDeadlineExceeded)
		require.Equal(t, time.Second, time.Since(begun))

		_, err = c.Write([]byte("x"))
		require.ErrorIs(t, err, os.ErrDeadlineExceeded)
		require.Equal(t, time.Second+time.Minute, time.Since(begun))
		require.ErrorIs(t, c.(*conn).CloseWrite(), errors.ErrUnsupported)
	})
}

func TestSlowWriteSucceeds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const text = "slowly"
		near, far := net.Pipe()
		got := make(chan string)
		go func() {
			all := make([]byte, len(text))
			for i := range all {
				time.Sleep(700 * time.Millisecond)
				_, _ = far.Read(all[i : i+1])
			}
			got <- string(all)
		}()

		n, err := Limits{Write: time.Second}.Apply(near).Write([]byte(text))
		require.NoError(t, err)
		require.Equal(t, len(text), n)
		require.Equal(t, text, <-got)
	})
}

func TestListener(t *testing.T) {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	ln = Limits{Read: time.Millisecond}.ApplyToListener(ln)
	client, err := net.Dial("tcp", ln.Addr().String())
	require.NoError(t, err)
	defer client.Close()
	server, err := ln.Accept()
	require.NoError(t, err)
	defer server.Close()

	_, err = server.Read(make([]byte, 1))
	require.ErrorIs(t, err, os.ErrDeadlineExceeded)

	_, err = io.WriteString(server, "bye")
	require.NoError(t, err)
	require.NoError(t, server.(*conn).CloseWrite())
	got, err := io.ReadAll(client)
	require.NoError(t, err)
	require.Equal(t, "bye", string(got))

	require.NoError(t, ln.Close())
	_, err = ln.Accept()
	require.ErrorIs(t, err, net.ErrClosed)
}
