package server

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/member"
	"github.com/dolmen-io/dolmen/internal/member/datacheck"
	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/alarm"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
)

// twin serves what another member would say of its data: the same as m, or something else.
type twin struct {
	*httptest.Server
	m       atomic.Pointer[Member]
	corrupt atomic.Bool
}

const twinID = 0x77

func newTwin(t *testing.T) *twin {
	tw := &twin{}
	tw.Server = httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != "/members/hashkv" {
			http.NotFound(w, r) // it takes no messages, and says nothing of its version
			return
		}
		body, err := io.ReadAll(r.Body)
		var req pb.HashKVRequest
		if err != nil || json.Unmarshal(body, &req) != nil {
			t.Error("not a request for a checksum")
		}
		h, err := tw.m.Load().hashKV(r.Context(), req.GetRevision())
		if err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		if tw.corrupt.Load() {
			h.Sum++
		}
		out, err := json.Marshal(&pb.HashKVResponse{Header: &pb.ResponseHeader{Revision: h.CurrentRevision},
			Hash: h.Sum, CompactRevision: h.Compacted, HashRevision: h.Revision})
		if err != nil {
			t.Error(err)
		}
		_, _ = w.Write(out)
	}))
	t.Cleanup(tw.Close)
	return tw
}

// runChecks runs the checks of m with changed flags, as if the twin were a second voter. The twin
// takes no raft messages, so m could commit nothing if it really were one.
func (tw *twin) runChecks(t *testing.T, m *Member, change func(*config.Config)) (stop func()) {
	tw.m.Store(m)
	c := m.checks.Config
	c.Flags = new(*c.Flags)
	change(c.Flags)
	c.Roster.All = func() []membership.Member {
		return []membership.Member{{ID: m.id.Member}, {ID: twinID, PeerURLs: []string{tw.URL}}}
	}

	ctx, cancel := context.WithCancel(t.Context())
	ended := make(chan error, 1)
	go func() { ended <- datacheck.New(c).Run(ctx) }()
	return func() {
		cancel()
		require.NoError(t, <-ended)
	}
}

// TestChecks has a member compare its data with another's, which is equal at first and then is not.
func TestChecks(t *testing.T) {
	for name, change := range map[string]func(*config.Config){
		"finished peer corruption check": func(c *config.Config) { c.CorruptCheckTime = 5 * time.Millisecond },
		"finished compaction hash check": func(c *config.Config) { c.CompactHashCheckTime = 5 * time.Millisecond },
	} {
		t.Run(name, func(t *testing.T) {
			m, lines := serveObserved(t, quietConfig(t, config.EngineMemory))
			defer stop(t, m)
			tw := newTwin(t)
			defer tw.runChecks(t, m, change)()
			compactAt := func(revision int64) error {
				res, err := m.requests.proposer.Propose(t.Context(), put("k", "v"))
				if err := errors.Join(err, res.Err, m.requests.proposer.Compact(t.Context(), revision)); err != nil {
					return err
				}
				require.NoError(t, m.requests.reader.AwaitCompaction(t.Context(), revision))
				// At the compacted revision the other would answer with what it kept, which is of
				// another compaction.
				res, err = m.requests.proposer.Propose(t.Context(), put("k", "w"))
				return errors.Join(err, res.Err)
			}
			require.NoError(t, compactAt(2))
			before := lines.FilterMessage(name).Len()
			require.Eventually(t, func() bool { return lines.FilterMessage(name).Len() > before+2 }, testPatience,
				time.Millisecond)
			require.Empty(t, alarms(m))
			tw.corrupt.Store(true)
			if err := compactAt(3); err != nil {
				require.ErrorIs(t, err, state.ErrCorrupt, "the alarm may be raised meanwhile")
			}
			require.Eventually(t, func() bool { return len(alarms(m)) > 0 }, testPatience, time.Millisecond)
			require.Equal(t, alarm.Corrupt, alarms(m)[0].Type)
			res, err := m.requests.proposer.Propose(t.Context(), put("k", "v"))
			require.NoError(t, err)
			require.Error(t, res.Err, "a corrupt cluster takes no writes")
		})
	}
}

// TestPeerHashes asks members of every kind.
func TestPeerHashes(t *testing.T) {
	cfg := quietConfig(t, config.EngineMemory)
	cfg.ListenPeerURLs = []url.URL{{Scheme: "http", Host: "127.0.0.1:0"}}
	m := serve(t, cfg)
	defer stop(t, m)
	for range 9 {
		propose(t, m, "k", "v")
	}
	require.NoError(t, m.requests.proposer.Compact(t.Context(), 5))
	serve := func(text string, status int) string {
		s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			w.WriteHeader(status)
			_, _ = io.WriteString(w, text)
		}))
		t.Cleanup(s.Close)
		return s.URL
	}
	self := "http://" + m.frontend.Peer[0].Addr().String()
	ask := func(c *peers.Client, revision int64, urls ...string) datacheck.PeerHash {
		defer c.CloseIdleConnections()
		peers := c.Hashes(t.Context(), []membership.Member{{ID: 5, PeerURLs: urls}}, revision, 0)
		require.Len(t, peers, 1)
		require.EqualValues(t, 5, peers[0].ID)
		return peers[0]
	}
	got := ask(m.network.Client, 10, serve("busy", 503), self)
	require.NoError(t, got.Err)
	v := m.storage.state.AcquireView()
	h, err := v.HashKV(t.Context(), 10)
	v.Release()
	require.NoError(t, err)
	require.Equal(t, datacheck.DataHash{Hash: h, CurrentRevision: 10, Applied: got.Applied}, got.DataHash)
	require.Greater(t, got.Applied, uint64(10))

	require.ErrorIs(t, ask(m.network.Client, 99, self).Err, mvcc.ErrFuture)
	require.ErrorIs(t, ask(m.network.Client, 3, self).Err, mvcc.ErrCompacted)
	require.ErrorIs(t, ask(peers.NewClient(zap.NewNop(), time.Minute, nil).InCluster(1, func(string, string) {}), 10,
		self).Err, member.ErrOtherCluster)
	for want, urls := range map[string][]string{
		"no peer URL":            nil,
		"the member answers 503": {serve("busy", 503)},
		"the member answers 302": {serve("elsewhere", 302)},
		"read a checksum from":   {serve(strings.Repeat("x", 1<<20), 200)},
		"ask for a checksum":     {"http://127.0.0.1:1"},
		"invalid control":        {"http://\x7f"},
	} {
		require.ErrorContains(t, ask(m.network.Client, 10, urls...).Err, want)
	}
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	stopped := m.network.Hashes(ctx, []membership.Member{{ID: 5, PeerURLs: []string{self}}}, 10, 0)
	require.ErrorIs(t, stopped[0].Err, context.Canceled)
}

// TestPeerHashesOverTLS asks a member that demands the certificates of other members.
func TestPeerHashesOverTLS(t *testing.T) {
	s := startSecure(t, nil)
	members := []membership.Member{{ID: 5, PeerURLs: []string{"https://" + s.frontend.Peer[0].Addr().String()}}}
	defer s.network.CloseIdleConnections()
	got := s.network.Hashes(t.Context(), members, 0, 0)
	require.NoError(t, got[0].Err)
	require.EqualValues(t, -1, got[0].Compacted)
	without := peers.NewClient(zap.NewNop(), time.Minute, nil).InCluster(s.id.Cluster, func(string, string) {})
	require.Error(t, without.Hashes(t.Context(), members, 0, 0)[0].Err)
}
