package peers

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/server/v3/etcdserver/api/rafthttp"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
	"go.uber.org/zap/zaptest/observer"
)

const patience = 20 * time.Second

// peerMember is a Member that records the calls.
type peerMember struct {
	t         *testing.T
	transport *Transport
	server    *httptest.Server
	messages  chan *raftpb.Message
	snapshots chan []byte
	wanted    chan *raftpb.Message
	reports   chan bool
	gone      chan uint64
	refuse    error

	mu      sync.Mutex
	removed map[uint64]bool
}

func (m *peerMember) Step(_ context.Context, msg *raftpb.Message) error {
	m.messages <- msg
	return nil
}

func (m *peerMember) ReceiveSnapshot(_ context.Context, _ *raftpb.Message, path string) error {
	content, err := os.ReadFile(path)
	if err != nil {
		m.t.Error(err)
	}
	m.snapshots <- content
	return m.refuse
}

func (m *peerMember) SendSnapshot(msg *raftpb.Message) { m.wanted <- msg }

func (m *peerMember) Removed(id uint64) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.removed[id]
}

func (m *peerMember) ReportUnreachable(uint64) {}

func (m *peerMember) ReportGone(id uint64) {
	select {
	case m.gone <- id:
	default:
	}
}

func (m *peerMember) ReportSnapshot(_ uint64, failed bool) { m.reports <- failed }

func newMember(t *testing.T, id, cluster uint64) *peerMember {
	return newLoggingMember(t, id, cluster, zap.NewNop())
}

func newLoggingMember(t *testing.T, id, cluster uint64, lg *zap.Logger) *peerMember {
	m := &peerMember{t: t, messages: make(chan *raftpb.Message, 4096), snapshots: make(chan []byte, 8),
		wanted: make(chan *raftpb.Message, 8), reports: make(chan bool, 8), gone: make(chan uint64, 1),
		removed: map[uint64]bool{}}
	m.server = httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		m.transport.Handler().ServeHTTP(w, r)
	}))
	url := "http://" + m.server.Listener.Addr().String()
	var err error
	m.transport, err = NewTransport(TransportConfig{
		MemberID:    id,
		ClusterID:   cluster,
		URLs:        []string{url},
		DialTimeout: time.Second,
		Dir:         t.TempDir(),
		Dialer:      plainDialer(),
		Member:      m,
		Logger:      lg,
	})
	require.NoError(t, err)
	m.server.Listener = LimitWrites(m.server.Listener)
	m.server.Start()
	t.Cleanup(func() {
		m.transport.Stop()
		m.server.CloseClientConnections()
		m.server.Close()
	})
	return m
}

func heartbeat(from, to, term uint64) *raftpb.Message {
	return &raftpb.Message{Type: raftpb.MsgHeartbeat.Enum(), From: &from, To: &to, Term: &term}
}

// exchange sends messages until one has arrived, because rafthttp drops messages while it is not
// connected.
func exchange(t *testing.T, from, to *peerMember, term uint64) {
	t.Helper()
	require.Eventually(t, func() bool {
		from.transport.Send([]*raftpb.Message{heartbeat(from.transport.cfg.MemberID, to.transport.cfg.MemberID, term)})
		select {
		case m := <-to.messages:
			return m.GetTerm() == term
		default:
			return false
		}
	}, patience, 5*time.Millisecond)
}

func pair(t *testing.T) (a, b *peerMember) {
	a, b = newMember(t, 1, 7), newMember(t, 2, 7)
	members := map[uint64][]string{1: {a.server.URL}, 2: {b.server.URL}}
	require.NoError(t, a.transport.SetPeers(members))
	require.NoError(t, b.transport.SetPeers(members))
	return a, b
}

func TestMessagesBothWays(t *testing.T) {
	a, b := pair(t)
	exchange(t, a, b, 3)
	exchange(t, b, a, 4)
	// Messages can arrive through the pipeline of rafthttp before the peer counts as connected.
	require.Eventually(t, func() bool { return !a.transport.ActiveSince(2).IsZero() }, patience, time.Millisecond)
	require.True(t, a.transport.ActiveSince(1).IsZero(), "a member is no peer of itself")
	require.True(t, a.transport.ActiveSince(9).IsZero())
}

func snapshot(to uint64) *raftpb.Message {
	return &raftpb.Message{
		Type: raftpb.MsgSnap.Enum(),
		From: new(uint64(1)),
		To:   &to,
		Term: new(uint64(3)),
		Snapshot: &raftpb.Snapshot{
			Data: []byte("{}"), Metadata: &raftpb.SnapshotMetadata{Index: new(uint64(50)), Term: new(uint64(3)),
				ConfState: &raftpb.ConfState{Voters: []uint64{1, 2}}},
		},
	}
}

func TestSnapshots(t *testing.T) {
	a, b := pair(t)
	exchange(t, a, b, 3)
	// raft only requests a snapshot; the member creates the snapshot that is sent.
	a.transport.Send([]*raftpb.Message{heartbeat(1, 2, 8), snapshot(2), heartbeat(1, 2, 9)})
	require.Equal(t, uint64(2), (<-a.wanted).GetTo())
	require.Eventually(t, func() bool { return (<-b.messages).GetTerm() == 9 }, patience, time.Millisecond)

	content := bytes.Repeat([]byte("0123456789abcdef"), 1<<16)
	send := func(size int64) bool {
		done := make(chan bool, 1)
		a.transport.SendSnapshot(snapshot(2), io.NopCloser(bytes.NewReader(content)), size, func(ok bool) {
			done <- ok
		})
		return <-done
	}
	require.True(t, send(int64(len(content))))
	require.Equal(t, content, <-b.snapshots)
	require.False(t, <-a.reports, "it did not fail")
	entries, err := os.ReadDir(b.transport.cfg.Dir)
	require.NoError(t, err)
	require.Empty(t, entries, "a snapshot is kept only while it is received")

	require.False(t, send(int64(len(content))+1), "it is shorter than was said")
	require.True(t, <-a.reports)
	b.refuse = errors.New("no")
	require.False(t, send(int64(len(content))))
	require.True(t, <-a.reports)
}

func TestRemovedMembersAreRefused(t *testing.T) {
	a, b := pair(t)
	exchange(t, a, b, 3)
	b.mu.Lock()
	b.removed[1] = true
	b.mu.Unlock()
	require.Error(t, inbound{b.transport}.Process(t.Context(), heartbeat(1, 2, 3)))
	require.NoError(t, b.transport.SetPeers(map[uint64][]string{2: {b.server.URL}}))
	// Member a learns of its removal from the members to which it connects.
	b.server.CloseClientConnections()
	select {
	case err := <-a.transport.RemovalReported():
		require.Error(t, err)
	case <-time.After(patience):
		t.Fatal("nobody told it")
	}
}

func TestSetPeers(t *testing.T) {
	a, b := pair(t)
	require.ErrorIs(t, a.transport.SetPeers(map[uint64][]string{2: {b.server.URL}, 3: {"nonsense"}}), ErrBadURL)
	exchange(t, a, b, 3)
	c := newMember(t, 2, 7) // at another address
	require.NoError(t, c.transport.SetPeers(map[uint64][]string{1: {a.server.URL}}))
	require.NoError(t, a.transport.SetPeers(map[uint64][]string{2: {c.server.URL}}))
	exchange(t, a, c, 4)
	a.transport.Stop()
	a.transport.Stop()
	require.ErrorIs(t, a.transport.SetPeers(nil), ErrStopped)
}

// TestPeerReturnsWithinDisconnectDelay: the peer stays, and is reached at its new URL.
func TestPeerReturnsWithinDisconnectDelay(t *testing.T) {
	t.Parallel()
	a, b := newMember(t, 1, 7), newMember(t, 2, 7)
	elsewhere := []string{a.server.URL}
	for _, members := range []map[uint64][]string{{2: elsewhere, 3: elsewhere}, {3: elsewhere}, {2: {b.server.URL}}} {
		require.NoError(t, a.transport.SetPeers(members))
	}

	// Member 3 has left after member 2, so its delay ends last.
	require.Eventually(t, func() bool { return a.transport.inner.Get(3) == nil }, patience, time.Millisecond)
	exchange(t, a, b, 3)
}

// Messages of a member of another cluster are refused.
func TestForeignCluster(t *testing.T) {
	a, b := newMember(t, 1, 7), newMember(t, 2, 8)
	require.NoError(t, a.transport.SetPeers(map[uint64][]string{2: {b.server.URL}}))
	require.NoError(t, b.transport.SetPeers(map[uint64][]string{1: {a.server.URL}}))
	res, err := http.Post(b.server.URL+"/raft", "application/protobuf", nil)
	require.NoError(t, err)
	require.NoError(t, res.Body.Close())
	require.Equal(t, http.StatusPreconditionFailed, res.StatusCode)
}

func TestEtcd35IsRefused(t *testing.T) {
	m := newMember(t, 1, 7)
	for version, want := range map[string]int{"3.5.36": http.StatusPreconditionFailed, "3.6.0": http.StatusBadRequest} {
		r := httptest.NewRequest(http.MethodPost, rafthttp.RaftPrefix, strings.NewReader("x")) // which is no message
		r.Header.Set(ClusterHeader, "7")
		r.Header.Set("X-Server-Version", version)
		r.Header.Set("X-Min-Cluster-Version", "3.0.0")
		w := httptest.NewRecorder()
		m.transport.Handler().ServeHTTP(w, r)
		require.Equal(t, want, w.Code, version)
	}
	// rafthttp logs each of these refusals.
	core, lines := observer.New(zapcore.InfoLevel)
	checker := newClusterChecker(zap.New(core), 1, 7)
	for range 3 {
		checker.countingLogger().Warn(versionRefused, zap.String("remote-peer-server-name", "2"))
		checker.countingLogger().Warn(versionIgnored, zap.String("remote-peer-id", "2"))
	}
	require.Equal(t, 1, lines.Len())
	require.Equal(t, versionAdvice, lines.All()[0].ContextMap()["advice"])
	require.Zero(t, checker.sent.Load())
}

func TestNewRefuses(t *testing.T) {
	_, err := NewTransport(TransportConfig{MemberID: 1, URLs: []string{"x"}, Logger: zap.NewNop()})
	require.ErrorIs(t, err, ErrBadURL)
}

// proxiedVariable marks the child process of the test: Go reads the proxies of the environment only
// once per process.
const proxiedVariable = "DOLMEN_TEST_PROXIED"

// TestProxiesAreForOthers: members connect to each other directly even if the environment names a
// proxy.
func TestProxiesAreForOthers(t *testing.T) {
	if os.Getenv(proxiedVariable) != "" {
		a, b := newMember(t, 1, 7), newMember(t, 2, 7)
		// Go never uses a proxy for a loopback address. This address leads to the same host, but
		// does not count as one.
		urls := map[uint64][]string{}
		for id, m := range map[uint64]*peerMember{1: a, 2: b} {
			urls[id] = []string{strings.Replace(m.server.URL, "127.0.0.1", "0.0.0.0", 1)}
		}
		require.NoError(t, a.transport.SetPeers(urls))
		require.NoError(t, b.transport.SetPeers(urls))
		exchange(t, a, b, 3)
		return
	}
	var asked atomic.Int64
	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		asked.Add(1)
		http.Error(w, "this proxy leads nowhere", http.StatusBadGateway)
	}))
	defer proxy.Close()
	members := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^TestProxiesAreForOthers$")
	members.Env = append(os.Environ(), proxiedVariable+"=1", "HTTP_PROXY="+proxy.URL, "http_proxy="+proxy.URL,
		"NO_PROXY=", "no_proxy=")
	out, err := members.CombinedOutput()
	require.NoError(t, err, "%s", out)
	require.Zero(t, asked.Load())
}

func TestSetTimeouts(t *testing.T) {
	defer SetTimeouts(rafthttp.ConnReadTimeout, rafthttp.ConnWriteTimeout)
	SetTimeouts(7*time.Second, 8*time.Second)
	require.Equal(t, 7*time.Second, rafthttp.ConnReadTimeout)
	require.Equal(t, 8*time.Second, rafthttp.ConnWriteTimeout)
}

// ask sends a request to a guarded transport and returns the response. Requests that rafthttp does
// not handle get the status 200.
func ask(t *testing.T, m *peerMember, method, path, cluster string) *httptest.ResponseRecorder {
	t.Helper()
	r := httptest.NewRequest(method, path, nil)
	if cluster != "" {
		r.Header.Set(ClusterHeader, cluster)
	}
	r.Header.Set("X-Server-From", "1")
	w := httptest.NewRecorder()
	m.transport.CheckClusterID(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.WriteHeader(http.StatusOK)
	})).ServeHTTP(w, r)
	return w
}

func TestRequestsOfOtherClusters(t *testing.T) {
	m := newMember(t, 2, 0x8)
	core, lines := observer.New(zapcore.InfoLevel)
	now := time.Unix(1, 0)
	m.transport.clusterChecker.lg, m.transport.clusterChecker.now = zap.New(core), func() time.Time { return now }
	refused := 0
	for _, tc := range []struct{ method, path string }{
		{http.MethodPost, "/raft"}, {http.MethodGet, "/raft/stream/msgapp/2"},
		{http.MethodGet, "/raft/stream/message/2"},
		{http.MethodPost, "/raft/snapshot"},
	} {
		w := ask(t, m, tc.method, tc.path, "7")
		require.Equal(t, http.StatusPreconditionFailed, w.Code, tc.path)
		require.Equal(t, "cluster ID mismatch\n", w.Body.String())
		require.Equal(t, "8", w.Header().Get(ClusterHeader))
		require.Equal(t, http.StatusOK, ask(t, m, tc.method, tc.path, "8").Code)
		refused++
	}
	require.Equal(t, http.StatusPreconditionFailed, ask(t, m, http.MethodPost, "/raft", "").Code)
	refused++
	// rafthttp ignores GET /raft
	for _, path := range []string{"/raft/probing", "/members", "/version", "/leases", "/raft", "/raft/nothing"} {
		require.Equal(t, http.StatusOK, ask(t, m, http.MethodGet, path, "").Code, path)
		require.Equal(t, http.StatusOK, ask(t, m, http.MethodGet, path, "7").Code, path)
	}
	require.Equal(t, http.StatusOK, ask(t, m, http.MethodGet, hashPath, "7").Code, "its handler refuses it")
	refused++
	received, sent := m.transport.ClusterMismatches()
	require.Equal(t, []uint64{uint64(refused), 0}, []uint64{received, sent})

	// One line about each member, and another one after mismatchLogInterval.
	all := func() []observer.LoggedEntry { return lines.FilterMessage("request cluster ID mismatch").All() }
	require.Len(t, all(), 2)
	require.Equal(t, "7", all()[0].ContextMap()["remote-peer-cluster-id"])
	require.Contains(t, all()[0].ContextMap()["advice"], "--initial-cluster-token")
	now = now.Add(mismatchLogInterval)
	ask(t, m, http.MethodPost, "/raft", "7")
	require.Len(t, all(), 3)

	// The number of recorded members is bounded.
	for i := range 10 * maxMismatchLogs {
		ask(t, m, http.MethodPost, "/raft", fmt.Sprintf("%x", 0x100+i))
	}
	require.LessOrEqual(t, len(all()), 3+maxMismatchLogs+1)
	require.LessOrEqual(t, m.transport.clusterChecker.loggedCount(), maxMismatchLogs+1)
}

// TestMembersOfTwoClusters: two members of different clusters try to connect to each other many
// times. Each counts the attempts and logs them once.
func TestMembersOfTwoClusters(t *testing.T) {
	core, lines := observer.New(zapcore.InfoLevel)
	a, b := newLoggingMember(t, 1, 7, zap.New(core)), newMember(t, 2, 8)
	guarded := httptest.NewServer(b.transport.CheckClusterID(b.transport.Handler()))
	defer guarded.Close()
	require.NoError(t, a.transport.SetPeers(map[uint64][]string{2: {guarded.URL}}))
	require.Eventually(t, func() bool {
		_, sent := a.transport.ClusterMismatches()
		received, _ := b.transport.ClusterMismatches()
		return sent > 5 && received > 5
	}, patience, 5*time.Millisecond)
	a.transport.Stop()
	require.Len(t, lines.FilterMessageSnippet("due to cluster ID mismatch").All(), 1)
	require.Zero(t, lines.FilterLevelExact(zapcore.ErrorLevel).Len())

	a.transport.ReportClusterMismatch(guarded.URL, "8")
	a.transport.ReportClusterMismatch(guarded.URL, "8")
	require.Len(t, lines.FilterMessage("refused a response from another cluster").All(), 1)
}
