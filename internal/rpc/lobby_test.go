package rpc

import (
	"context"
	"crypto/tls"
	"io"
	"net"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
)

// startLobby runs a lobby with the mark "mark". The returned function ends Run.
func startLobby(t *testing.T, plain bool, secure *tls.Config) (l *Lobby, open func()) {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	l = NewLobby(ln.(DeadlineListener), "mark", plain, secure)

	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	running.Go(func() { l.Run(ctx) })
	open = func() {
		cancel()
		require.NoError(t, l.Marked().Close())
		running.Wait()
	}
	t.Cleanup(func() {
		open()
		require.NoError(t, l.Close())
	})
	return l, open
}

func dialAndSend(t *testing.T, l net.Listener, text string) net.Conn {
	conn, err := net.Dial("tcp", l.Addr().String())
	require.NoError(t, err)
	t.Cleanup(func() { conn.Close() })
	_, err = io.WriteString(conn, text)
	require.NoError(t, err)
	return conn
}

func requireNextSends(t *testing.T, l net.Listener, text string) {
	conn, err := l.Accept()
	require.NoError(t, err)
	defer conn.Close()
	got := make([]byte, len(text))
	_, err = io.ReadFull(conn, got)
	require.NoError(t, err)
	require.Equal(t, text, string(got))
}

func TestLobbyKeepsOtherConnectionsIntact(t *testing.T) {
	l, open := startLobby(t, true, nil)
	dialAndSend(t, l, "first")
	silent := dialAndSend(t, l, "")
	dialAndSend(t, l, "with a mark")
	requireNextSends(t, l.Marked(), "with a mark")

	open()
	_, err := io.WriteString(silent, "second")
	require.NoError(t, err)
	dialAndSend(t, l, "a late mark")
	for _, text := range []string{"first", "second", "a late mark"} {
		requireNextSends(t, l, text)
	}
}

func TestLobbyDemandsTLS(t *testing.T) {
	authority := servertest.NewAuthority(t, "authority")
	certificate := authority.Issue("member", []string{"127.0.0.1"}).TLSCertificate()
	l, open := startLobby(t, false, &tls.Config{Certificates: []tls.Certificate{certificate}})
	dialAndSend(t, l, "a mark without TLS")

	config := authority.ClientConfig(nil)
	config.ServerName, config.NextProtos = "127.0.0.1", []string{"mark"}
	secure := tls.Client(dialAndSend(t, l, ""), config)
	go io.WriteString(secure, "secret")
	requireNextSends(t, l.Marked(), "secret")

	open()
	requireNextSends(t, l, "a mark without TLS")
}

func TestLobbyDisplacesTheOldest(t *testing.T) {
	l, _ := startLobby(t, true, nil)
	oldest := dialAndSend(t, l, "")
	for range lobbySize {
		dialAndSend(t, l, "")
	}
	_, err := oldest.Read(make([]byte, 1))
	require.ErrorIs(t, err, io.EOF)
}
