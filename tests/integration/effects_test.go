package integration

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// compareEffects starts etcd and a member of ours with the same options and tries the same on both.
func compareEffects(t *testing.T, options []string, try func(t *testing.T, member *harness.Server)) {
	for _, kind := range []harness.Kind{harness.Etcd, harness.Dolmen} {
		t.Run(kind.String(), func(t *testing.T) {
			try(t, harness.Start(t, kind, harness.Options{NoFsync: true, Args: options}))
		})
	}
}

func putKey(t *testing.T, member *harness.Server) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), testDeadline)
	defer cancel()
	_, err := pb.NewKVClient(member.Dial()).Put(ctx, &pb.PutRequest{Key: []byte("a"), Value: []byte("b")},
		grpc.WaitForReady(true))
	require.NoError(t, err)
}

// TestElectionOptions: a single member leads long before an election timeout has passed, and asks
// for no votes before its term if it is told so.
func TestElectionOptions(t *testing.T) {
	t.Parallel()
	compareEffects(t, []string{
		"--initial-election-tick-advance=false", "--pre-vote=false", "--heartbeat-interval=200",
		"--election-timeout=1000",
	},
		func(t *testing.T, member *harness.Server) {
			putKey(t, member)
			require.Contains(t, member.Log(), "became candidate at term")
			require.NotContains(t, member.Log(), "became pre-candidate at term")
		})
	const timeout = 50 * time.Second
	begun := time.Now()
	member := harness.Start(t, harness.Dolmen, harness.Options{NoFsync: true,
		Args: []string{"--heartbeat-interval=1000", fmt.Sprintf("--election-timeout=%d", timeout.Milliseconds())}})
	putKey(t, member)
	require.Less(t, time.Since(begun), timeout)
	require.Contains(t, member.Log(), "became pre-candidate at term")
}

// TestSlowOptions: what takes longer than the limits is logged, and nothing else is.
func TestSlowOptions(t *testing.T) {
	t.Parallel()
	for limit, logged := range map[string]bool{"1ns": true, "1h": false} {
		compareEffects(t, []string{"--warning-apply-duration=" + limit, "--warning-unary-request-duration=" + limit},
			func(t *testing.T, member *harness.Server) {
				putKey(t, member)
				member.Stop()
				for _, line := range []string{"apply request took too long", "request stats"} {
					require.Equal(t, logged, strings.Contains(member.Log(), line), "%s: %s", limit, line)
				}
			})
	}
}

// TestMonitoringOptions asks for profiles and for histograms, over a generated certificate of the
// given age.
func TestMonitoringOptions(t *testing.T) {
	t.Parallel()
	for _, kind := range []harness.Kind{harness.Etcd, harness.Dolmen} {
		for _, on := range []bool{true, false} {
			args, years := []string{"--auto-tls"}, 1
			if on {
				args, years = append(args, "--self-signed-cert-validity=3", "--enable-pprof", "--metrics=extensive"), 3
			}
			member := harness.Start(t, kind,
				harness.Options{NoFsync: true, Args: args, TLS: &tls.Config{InsecureSkipVerify: true}})
			putKey(t, member)
			get := func(path string) (status int, cert *x509.Certificate, body string) {
				resp, err := member.HTTPClient().Get(member.URL() + path)
				require.NoError(t, err)
				defer resp.Body.Close()
				text, err := io.ReadAll(resp.Body)
				require.NoError(t, err)
				return resp.StatusCode, resp.TLS.PeerCertificates[0], string(text)
			}
			status, cert, _ := get("/debug/pprof/cmdline")
			require.Equal(t, on, status == http.StatusOK, "%s %v", kind, on)
			require.InDelta(t, years, cert.NotAfter.Sub(cert.NotBefore).Hours()/24/365, 0.01)
			_, _, metrics := get("/metrics")
			require.Equal(t, on, strings.Contains(metrics, "grpc_server_handling_seconds_bucket"), "%s %v", kind, on)
		}
	}
}

// TestKeepAliveOptions: a client that answers no ping loses its connection.
func TestKeepAliveOptions(t *testing.T) {
	t.Parallel()
	compareEffects(t, []string{"--grpc-keepalive-interval=1s", "--grpc-keepalive-timeout=1s"},
		func(t *testing.T, member *harness.Server) {
			conn, err := net.Dial("tcp", member.Endpoint())
			require.NoError(t, err)
			defer conn.Close()
			require.NoError(t, conn.SetDeadline(time.Now().Add(testDeadline)))
			// The preface of HTTP/2 and empty settings, which are a frame of type 4.
			_, err = io.WriteString(conn, "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00")
			require.NoError(t, err)
			const ping = 6
			pings := 0
			for header := make([]byte, 9); ; {
				if _, err = io.ReadFull(conn, header); err != nil {
					break
				}
				if header[3] == ping {
					pings++
				}
				_, err = io.CopyN(io.Discard, conn, int64(binary.BigEndian.Uint32(header)>>8))
				require.NoError(t, err)
			}
			require.NotErrorIs(t, err, os.ErrDeadlineExceeded, "the connection stays open")
			require.Positive(t, pings)
		})
}

// collector takes what members export, whatever it is.
type collector struct {
	sync.Mutex
	got []byte
}

// rawCodec leaves messages as they are.
type rawCodec struct{}

func (rawCodec) Name() string                  { return "proto" }
func (rawCodec) Marshal(v any) ([]byte, error) { return *v.(*[]byte), nil }
func (rawCodec) Unmarshal(data []byte, v any) error {
	*v.(*[]byte) = append([]byte(nil), data...)
	return nil
}

func (c *collector) take(_ any, stream grpc.ServerStream) error {
	var message []byte
	if err := stream.RecvMsg(&message); err != nil {
		return err
	}
	c.Lock()
	defer c.Unlock()
	c.got = append(c.got, message...)
	return stream.SendMsg(&[]byte{})
}

// TestTracingOptions: a collector gets the spans of a member, under the names that it was given.
func TestTracingOptions(t *testing.T) {
	t.Parallel()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	c := &collector{}
	server := grpc.NewServer(grpc.ForceServerCodec(rawCodec{}), grpc.UnknownServiceHandler(c.take))
	go server.Serve(listener)
	defer server.Stop()
	compareEffects(t, []string{
		"--enable-distributed-tracing", "--distributed-tracing-address=" + listener.Addr().String(),
		"--distributed-tracing-service-name=a-service", "--distributed-tracing-instance-id=an-instance",
		"--distributed-tracing-sampling-rate=1000000",
	}, func(t *testing.T, member *harness.Server) {
		putKey(t, member)
		member.Stop()
		c.Lock()
		defer c.Unlock()
		for _, text := range []string{"a-service", "an-instance", "etcdserverpb.KV/Put"} {
			require.Contains(t, string(c.got), text)
		}
		c.got = nil
	})
}

// TestStartLines: the lines of a start that tools for etcd wait for.
func TestStartLines(t *testing.T) {
	t.Parallel()
	for _, kind := range []harness.Kind{harness.Etcd, harness.Dolmen} {
		log := harness.Start(t, kind,
			harness.Options{NoFsync: true, Args: []string{"--bootstrap-defrag-threshold-megabytes=1000"}}).Log()
		require.Contains(t, log, `"msg":"Skipping defragmentation"`, kind)
		require.Contains(t, log, `"bootstrap-defrag-threshold-bytes":1048576000`, kind)
		if kind == harness.Dolmen {
			require.Regexp(t, `"msg":"ready to serve client requests",.*"address":"127\.0\.0\.1:\d+"`, log)
		}
	}
}
