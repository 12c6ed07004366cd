package compat

import (
	"bytes"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"

	"github.com/dolmen-io/dolmen/tests/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// TestPings: a client may ping as often as etcd lets it, idle and with an open watch. Over TLS,
// where one port serves gRPC and HTTP, that is as often as it likes.
func TestPings(t *testing.T) {
	if isSkipped(t) {
		return
	}
	secure := harness.NewTLSFiles(t)
	for name, o := range map[string]harness.Options{
		"cleartext": {},
		"TLS":       {TLS: secure.Authority.ClientConfig(nil), Args: secure.Args},
	} {
		etcd, subject := harness.Start(t, harness.Etcd, o), harness.Start(t, harness.SubjectKind(), o)
		for _, watching := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s, watching %v", name, watching), func(t *testing.T) {
				want := pingsTaken(t, etcd, o.TLS, watching)
				t.Log(want)
				require.Equal(t, want, pingsTaken(t, subject, o.TLS, watching))
			})
		}
	}
}

// pingsTaken says what a server does with a client that pings without a pause.
func pingsTaken(t *testing.T, s *harness.Server, cfg *tls.Config, watching bool) string {
	var conn net.Conn
	var err error
	if cfg == nil {
		conn, err = net.Dial("tcp", s.Endpoint())
	} else {
		cfg = cfg.Clone()
		cfg.NextProtos = []string{"h2"}
		conn, err = tls.Dial("tcp", s.Endpoint(), cfg)
	}
	require.NoError(t, err)
	defer conn.Close()
	require.NoError(t, conn.SetDeadline(time.Now().Add(time.Minute)))
	_, err = io.WriteString(conn, http2.ClientPreface)
	require.NoError(t, err)
	fr := http2.NewFramer(conn, conn)
	require.NoError(t, fr.WriteSettings())
	if watching {
		var block bytes.Buffer
		enc := hpack.NewEncoder(&block)
		for _, f := range [][2]string{
			{":method", "POST"},
			{":scheme", "http"},
			{":path", pb.Watch_Watch_FullMethodName},
			{":authority", "a"},
			{"content-type", "application/grpc"},
			{"te", "trailers"},
		} {
			require.NoError(t, enc.WriteField(hpack.HeaderField{Name: f[0], Value: f[1]}))
		}
		require.NoError(t, fr.WriteHeaders(http2.HeadersFrameParam{
			StreamID:      1,
			BlockFragment: block.Bytes(),
			EndHeaders:    true,
		}))
	}
	const pings = 50
	for i := range byte(pings) {
		if fr.WritePing(false, [8]byte{i}) != nil {
			break // reading says why
		}
	}
	for {
		f, err := fr.ReadFrame()
		require.NoError(t, err)
		switch f := f.(type) {
		case *http2.PingFrame:
			if f.IsAck() && f.Data[0] == pings-1 {
				return "all are answered"
			}
		case *http2.GoAwayFrame:
			return fmt.Sprintf("%v %s", f.ErrCode, f.DebugData())
		}
	}
}
