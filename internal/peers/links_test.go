package peers

import (
	"context"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
)

// pairWithStuckLink returns two members, and the link on which b receives nothing from a.
func pairWithStuckLink(t *testing.T) (a, b *peerMember, l *link) {
	a, b = newMember(t, 1, 7), newMember(t, 2, 7)
	b.transport.links.cfg.process = func(ctx context.Context, _ *raftpb.Message) error {
		<-ctx.Done() // nothing behind the first message arrives
		return nil
	}
	members := map[uint64][]string{1: {a.server.URL}, 2: {b.server.URL}}
	require.NoError(t, a.transport.SetPeers(members))
	require.NoError(t, b.transport.SetPeers(members))
	return a, b, awaitLink(t, a, 2, nil)
}

// TestHeartbeatsOvertakeEntries: on a slow network, entries can take longer than an election
// timeout. The follower hears its leader meanwhile, as it does with rafthttp alone.
func TestHeartbeatsOvertakeEntries(t *testing.T) {
	t.Parallel()
	a, b, l := pairWithStuckLink(t)

	a.transport.Send([]*raftpb.Message{appendOf(1, maxDirectBytes+1)})
	exchange(t, a, b, 3)
	require.Same(t, l, a.transport.links.find(2))
}

// TestLinkOutlastsItsURL: new peer URLs lose no messages, such as forwarded proposals. They are for
// the next link.
func TestLinkOutlastsItsURL(t *testing.T) {
	t.Parallel()
	a, b := newMember(t, 1, 7), newMember(t, 2, 7)
	relay := servertest.NewRelay(t, b.server.Listener.Addr().String())
	members := map[uint64][]string{1: {a.server.URL}, 2: {"http://" + relay.Address}}
	require.NoError(t, a.transport.SetPeers(members))
	require.NoError(t, b.transport.SetPeers(members))
	first := awaitLink(t, a, 2, nil)

	a.transport.UpdatePeer(2, []string{b.server.URL})
	require.Same(t, first, a.transport.links.find(2))

	first.close(net.ErrClosed)
	require.Equal(t, b.server.Listener.Addr().String(), awaitLink(t, a, 2, first).conn.RemoteAddr().String())
}

// TestUpgradeWithoutFrames: a proxy may pass the response to an upgrade, and nothing after it. No
// message takes such a connection.
func TestUpgradeWithoutFrames(t *testing.T) {
	t.Parallel()
	a, b := newMember(t, 1, 7), newMember(t, 2, 7)
	swallowing := make(chan struct{}, 100)
	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != linkPath {
			b.transport.Handler().ServeHTTP(w, r)
			return
		}

		conn, _, err := http.NewResponseController(w).Hijack()
		if !assert.NoError(t, err) {
			return
		}
		defer conn.Close()
		_, _ = io.WriteString(conn, "HTTP/1.1 101 Switching Protocols\r\nUpgrade: "+linkProtocol+"\r\n\r\n")
		_, _ = conn.Read(make([]byte, 1))
		swallowing <- struct{}{}
		_, _ = io.Copy(io.Discard, conn)
	}))
	defer proxy.Close()
	defer b.transport.Stop()
	members := map[uint64][]string{1: {a.server.URL}, 2: {proxy.URL}}
	require.NoError(t, a.transport.SetPeers(members))
	require.NoError(t, b.transport.SetPeers(members))

	<-swallowing
	require.Nil(t, a.transport.links.find(2))
	exchange(t, a, b, 3)
}

// TestLateRequestReplacesNoLink: a request for a link can arrive after its sender has given it up
// and has opened another link.
func TestLateRequestReplacesNoLink(t *testing.T) {
	t.Parallel()
	_, b := pair(t)
	l := awaitLink(t, b, 1, nil)

	req, err := http.NewRequest(http.MethodGet, b.server.URL+linkPath, nil)
	require.NoError(t, err)
	for header, value := range map[string]string{
		"Connection": "Upgrade", "Upgrade": linkProtocol, ClusterHeader: "7", fromHeader: "1", toHeader: "2",
	} {
		req.Header.Set(header, value)
	}
	conn, err := net.Dial("tcp", req.URL.Host)
	require.NoError(t, err)
	defer conn.Close()
	require.NoError(t, req.Write(conn))
	require.NoError(t, conn.(*net.TCPConn).CloseWrite())

	response, err := io.ReadAll(conn)
	require.NoError(t, err)
	require.Contains(t, string(response), "101 Switching Protocols")
	require.Same(t, l, b.transport.links.find(1))
}

// TestReadsOvertakeAFullLink: the messages of a read go to rafthttp while the link takes nothing.
func TestReadsOvertakeAFullLink(t *testing.T) {
	t.Parallel()
	a, _, l := pairWithStuckLink(t)
	a.transport.Send([]*raftpb.Message{appendOf(1, 1), appendOf(2, 32<<20)})
	require.Eventually(t, l.socket.IsFull, patience, time.Millisecond)

	for _, kind := range []raftpb.MessageType{
		raftpb.MsgReadIndex, raftpb.MsgReadIndexResp, raftpb.MsgHeartbeat, raftpb.MsgHeartbeatResp,
	} {
		m := heartbeat(1, 2, 3)
		m.Type = &kind
		require.Equal(t, []*raftpb.Message{m}, a.transport.links.send([]*raftpb.Message{appendOf(3, 1), m}))
	}

	// Each response to a heartbeat makes raft repeat its probe, but only one copy waits.
	l.mu.Lock()
	defer l.mu.Unlock()
	require.Len(t, l.mu.queue, 1)
}
