package start

import (
	"bytes"
	"net"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/peers"
)

// callerConn is a connection on which a caller has sent some bytes.
type callerConn struct {
	net.Conn
	sent     *bytes.Reader
	isClosed bool
}

func (c *callerConn) Read(p []byte) (int, error) { return c.sent.Read(p) }

func (*callerConn) Write(p []byte) (int, error) { return len(p), nil }

func (*callerConn) SetDeadline(time.Time) error { return nil }

func (c *callerConn) Close() error {
	c.isClosed = true
	return nil
}

// FuzzReadCaller: only a request that names a cluster counts as a member's, and the connection is
// always closed.
func FuzzReadCaller(f *testing.F) {
	f.Add([]byte("GET /raft/stream HTTP/1.1\r\nHost: a\r\n" + peers.ClusterHeader + ": 7\r\nX-Server-From: a1\r\n" +
		"X-Raft-To: z\r\n" + peers.URLsHeader + ": http://a:1,\r\n\r\n"))
	f.Add([]byte("GET /version HTTP/1.1\r\n\r\n"))
	f.Add([]byte("\x16\x03\x01"))

	f.Fuzz(func(t *testing.T, sent []byte) {
		conn := &callerConn{sent: bytes.NewReader(sent)}
		running, isMember := readCaller(conn)
		require.True(t, conn.isClosed)
		if isMember {
			require.Contains(t, string(bytes.ToLower(sent)), string(bytes.ToLower([]byte(peers.ClusterHeader))))
			require.Len(t, running.members, 1)
		}
	})
}
