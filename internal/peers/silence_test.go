package peers

import (
	"bytes"
	"context"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/server/v3/etcdserver/api/rafthttp"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
)

// TestClientLeavesSilentConnections: one failed request is enough to leave all silent connections.
func TestClientLeavesSilentConnections(t *testing.T) {
	const connections = 20
	var arrived sync.WaitGroup
	arrived.Add(connections)
	server := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/together" {
			arrived.Done()
			arrived.Wait()
		}
	}))
	defer server.Close()
	relay := servertest.NewRelay(t, server.Listener.Addr().String())
	c := NewClient(zap.NewNop(), testPatience, nil)
	ask := func(c *Client, path string) error {
		_, err := c.askURL(t.Context(), "http://"+relay.Address, post(path, "", nil))
		return err
	}

	var asking sync.WaitGroup
	for range connections {
		asking.Go(func() { assert.NoError(t, ask(c, "/together")) })
	}
	asking.Wait()

	relay.Silence()
	_ = ask(c.WithTimeout(100*time.Millisecond), "/") // it fails, unless the idle connections have expired
	require.NoError(t, ask(c, "/"))
}

// TestRaftRequestsEndOnSilentConnections: no request of rafthttp waits forever, whether it writes
// or waits for a response.
func TestRaftRequestsEndOnSilentConnections(t *testing.T) {
	const short = 100 * time.Millisecond
	limits := timeouts{Limits: deadline.Limits{Read: short, Write: short}, snapshot: short}
	for name, tc := range map[string]struct {
		path string
		size int
	}{
		"stream":         {rafthttp.RaftStreamPrefix + "/message/1", 1},
		"probe":          {rafthttp.ProbingPrefix, 1},
		"message":        {rafthttp.RaftPrefix, 1},
		"large message":  {rafthttp.RaftPrefix, 32 << 20},
		"snapshot":       {rafthttp.RaftSnapshotPrefix, 1},
		"large snapshot": {rafthttp.RaftSnapshotPrefix, 32 << 20},
	} {
		t.Run(name, func(t *testing.T) {
			silent, err := net.Listen("tcp", "127.0.0.1:0") // the system accepts connections, and nothing reads them
			require.NoError(t, err)
			defer silent.Close()
			ctx, cancel := context.WithTimeout(t.Context(), testPatience)
			defer cancel()
			req, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://"+silent.Addr().String()+tc.path,
				bytes.NewReader(make([]byte, tc.size)))
			require.NoError(t, err)

			_, err = newRaftPools(plainDialer(), testPatience, limits).RoundTrip(req) //nolint:bodyclose // it fails
			require.Error(t, err)
			require.NoError(t, ctx.Err())
		})
	}
}

// TestSilentSenderOfSnapshot: the receiver gives up a snapshot whose data stops arriving.
func TestSilentSenderOfSnapshot(t *testing.T) {
	m := newMember(t, 2, 7)
	m.transport.bodyTimeout = 100 * time.Millisecond
	server := httptest.NewServer(m.transport.Handler())
	defer server.Close()
	conn, err := net.Dial("tcp", server.Listener.Addr().String())
	require.NoError(t, err)
	defer conn.Close()

	_, err = io.WriteString(conn, "POST /raft/snapshot HTTP/1.1\r\nHost: b\r\nX-Etcd-Cluster-ID: 7\r\n"+
		"X-Server-Version: 3.7.0\r\nContent-Length: 100\r\n\r\n")
	require.NoError(t, err)
	require.NoError(t, conn.SetReadDeadline(time.Now().Add(testPatience)))
	answer, err := io.ReadAll(conn)
	require.NoError(t, err)
	require.Contains(t, string(answer), "i/o timeout")
}

// TestUnusableSourceAddress: a member that cannot connect from its advertised address still
// connects.
func TestUnusableSourceAddress(t *testing.T) {
	server := httptest.NewServer(http.NotFoundHandler())
	defer server.Close()
	for _, source := range []string{"192.0.2.1", "::1"} { // not of this machine, and of another family
		core, lines := observer.New(zap.WarnLevel)
		c := NewClient(zap.NewNop(), testPatience,
			NewDialer(zap.New(core), SystemNetwork, nil, netip.MustParseAddr(source)))
		require.NoError(t, c.Probe(t.Context(), server.URL))
		require.NoError(t, c.Probe(t.Context(), server.URL))
		require.Equal(t, 1, lines.Len(), source)
	}
}

// TestProbeOfSocketPath: a member that listens at a path is not mistaken for one that is down.
func TestProbeOfSocketPath(t *testing.T) {
	t.Chdir(t.TempDir())
	serveVersion(t, "./peer.sock", nil)
	c := NewClient(zap.NewNop(), testPatience, nil)
	for _, url := range []string{"unix://./peer.sock", "unix://peer.sock"} {
		require.NoError(t, c.Probe(t.Context(), url))
		require.ErrorContains(t, c.Probe(t.Context(), strings.Replace(url, "peer", "other", 1)), "other.sock")
	}
}

func plainDialer() *Dialer { return NewDialer(zap.NewNop(), SystemNetwork, nil, netip.Addr{}) }
