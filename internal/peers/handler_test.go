package peers

import (
	"context"
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/member/datacheck"
	"github.com/dolmen-io/dolmen/internal/member/diskspace"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
)

// TestBackupReport asks a member with a backup, one of etcd, and one that is down.
func TestBackupReport(t *testing.T) {
	type report struct{ Target, Newest string }
	want := report{"file:///backups", "lines/a"}
	dolmen := httptest.NewServer(handler{HandlerConfig{Logger: zap.NewNop()}}.serveJSON(func() any { return want }))
	defer dolmen.Close()
	etcd := httptest.NewServer(http.NotFoundHandler())
	defer etcd.Close()
	down := httptest.NewServer(nil)
	down.Close()
	c := NewClient(zap.NewNop(), testPatience, nil)
	defer c.CloseIdleConnections()
	ask := func(server *httptest.Server) (got report, err error) {
		return got, c.BackupReport(t.Context(), membership.Member{PeerURLs: []string{server.URL}}, &got)
	}
	got, err := ask(dolmen)
	require.NoError(t, err)
	require.Equal(t, want, got)
	got, err = ask(etcd)
	require.NoError(t, err)
	require.Zero(t, got)
	_, err = ask(down)
	require.ErrorContains(t, err, down.URL)
}

// TestCandidate asks a member of Dolmen, one of etcd that is starting, a machine without a cluster,
// and one that is no member.
func TestCandidate(t *testing.T) {
	type candidate struct{ ID int }
	serve := func(h http.Handler) string {
		server := httptest.NewServer(h)
		t.Cleanup(server.Close)
		return server.URL
	}
	dolmen, etcd := http.NewServeMux(), http.NewServeMux()
	RegisterHandlers(dolmen.Handle, HandlerConfig{ClusterID: 7, Logger: zap.NewNop(), Candidate: candidate{3}})
	etcd.HandleFunc("/members", func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set(ClusterHeader, "8")
		w.WriteHeader(http.StatusServiceUnavailable)
	})
	c := NewClient(zap.NewNop(), testPatience, nil)
	defer c.CloseIdleConnections()
	for url, want := range map[string]struct {
		cluster uint64
		candidate
	}{
		serve(dolmen): {7, candidate{3}}, serve(etcd): {8, candidate{}},
		serve(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { _, _ = w.Write([]byte(`{"id":4}`)) })): {
			0, candidate{4},
		},
	} {
		var got candidate
		cluster, err := c.Candidate(t.Context(), url, &got)
		require.NoError(t, err)
		require.Equal(t, want.cluster, cluster)
		require.Equal(t, want.candidate, got)
	}
	_, err := c.Candidate(t.Context(), serve(http.NotFoundHandler()), &candidate{})
	require.ErrorContains(t, err, "read the ID of the cluster")
}

// TestAskToJoin: a member adds a machine or says why not. A member of etcd cannot do that.
func TestAskToJoin(t *testing.T) {
	mux, refusal, got := http.NewServeMux(), error(nil), JoinRequest{}
	RegisterHandlers(mux.Handle, HandlerConfig{
		Logger: zap.NewNop(), IsRunning: func() bool { return true }, ErrorText: error.Error,
		Join: func(_ context.Context, r JoinRequest) error {
			got = r
			return refusal
		},
	})
	dolmen, etcd := httptest.NewServer(mux), httptest.NewServer(http.NotFoundHandler())
	defer dolmen.Close()
	defer etcd.Close()
	c := NewClient(zap.NewNop(), testPatience, nil)
	defer c.CloseIdleConnections()
	require.NoError(t, c.Join(t.Context(), []string{dolmen.URL}, "http://own:1"))
	require.Equal(t, JoinRequest{PeerURL: "http://own:1"}, got)
	require.NoError(t, c.JoinAsReplica(t.Context(), []string{dolmen.URL}, "http://own:1"))
	require.Equal(t, JoinRequest{PeerURL: "http://own:1", AsReplica: true}, got)
	require.ErrorContains(t, c.JoinAsReplica(t.Context(), []string{etcd.URL}, "http://own:1"), "upgrade all voters")
	refusal = membership.ErrTooManyLearners
	require.ErrorContains(t, c.Join(t.Context(), []string{dolmen.URL}, "http://own:1"), "too many learners")
	require.ErrorContains(t, c.Join(t.Context(), []string{etcd.URL}, "http://own:1"), "etcdctl member add")
}

// TestReportDisk: a member of Dolmen answers with a report of its own, one of etcd with nothing.
func TestReportDisk(t *testing.T) {
	var heard []diskspace.Report
	receive := func(r diskspace.Report) diskspace.Report {
		heard = append(heard, r)
		return diskspace.Report{Member: 2, Level: diskspace.DiskFull}
	}
	dolmen := httptest.NewServer(
		http.HandlerFunc(handler{HandlerConfig{ReceiveDiskReport: receive, Logger: zap.NewNop()}}.serveDiskReport))
	defer dolmen.Close()
	etcd := httptest.NewServer(http.NotFoundHandler())
	defer etcd.Close()
	broken := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		_, _ = w.Write([]byte("?"))
	}))
	defer broken.Close()
	c := NewClient(zap.NewNop(), testPatience, nil)
	defer c.CloseIdleConnections()
	own := diskspace.Report{Member: 1, Level: diskspace.DiskLow}
	answer, err := c.ReportDisk(t.Context(), membership.Member{PeerURLs: []string{dolmen.URL}}, own)
	require.NoError(t, err)
	require.Equal(t, diskspace.Report{Member: 2, Level: diskspace.DiskFull}, answer)
	require.Equal(t, []diskspace.Report{own}, heard)
	answer, err = c.ReportDisk(t.Context(), membership.Member{PeerURLs: []string{etcd.URL}}, own)
	require.NoError(t, err)
	require.Zero(t, answer)
	_, err = c.ReportDisk(t.Context(), membership.Member{PeerURLs: []string{broken.URL}}, own)
	require.ErrorContains(t, err, "read the answer to "+diskPath)

	res, err := dolmen.Client().Post(dolmen.URL, "", strings.NewReader("{"))
	require.NoError(t, err)
	require.NoError(t, res.Body.Close())
	require.Equal(t, http.StatusBadRequest, res.StatusCode)
}

// TestClockDifference: a slow answer does not look like a clock that differs.
func TestClockDifference(t *testing.T) {
	ahead, delay := time.Hour, 100*time.Millisecond
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != "/raft/probing" {
			http.NotFound(w, r)
			return
		}
		now := time.Now().Add(ahead)
		time.Sleep(delay)
		_ = json.NewEncoder(w).Encode(map[string]any{"OK": true, "Now": now})
	}))
	defer server.Close()
	c := NewClient(zap.NewNop(), time.Minute, nil)
	defer c.CloseIdleConnections()
	for _, ahead = range []time.Duration{time.Hour, -time.Hour, 0} {
		got, doubt, err := c.ClockDifference(t.Context(), membership.Member{PeerURLs: []string{server.URL}})
		require.NoError(t, err)
		require.GreaterOrEqual(t, doubt, delay/2)
		require.LessOrEqual(t, (got - ahead).Abs(), doubt)
	}
	_, _, err := c.ClockDifference(t.Context(), membership.Member{PeerURLs: []string{server.URL + "/elsewhere"}})
	require.ErrorContains(t, err, "404")
}

// TestServeMembers compares the response with that of etcd 3.7.3. A member that has not applied its
// log does not tell its members.
func TestServeMembers(t *testing.T) {
	known, mux := true, http.NewServeMux()
	RegisterHandlers(mux.Handle, HandlerConfig{
		ClusterID: 0xcdf818194e3a8c32,
		Logger:    zap.NewNop(),
		HasUsers:  func() bool { return false },
		Members: func() ([]membership.Member, bool) {
			return []membership.Member{
				{ID: 0x8e9e05c52164694d, PeerURLs: []string{"http://a"}, Name: "n", ClientURLs: []string{"http://c"}},
			}, known
		},
	})
	do := func(method string) *httptest.ResponseRecorder {
		w := httptest.NewRecorder()
		mux.ServeHTTP(w, httptest.NewRequest(method, "/members", nil))
		return w
	}
	w := do(http.MethodGet)
	require.Equal(t, "application/json", w.Header().Get("Content-Type"))
	require.Equal(t, "cdf818194e3a8c32", w.Header().Get(ClusterHeader))
	require.Equal(t, `[{"id":10276657743932975437,"peerURLs":["http://a"],"name":"n","clientURLs":["http://c"]}]`+"\n",
		w.Body.String())
	require.Equal(t, "true", w.Header().Get(LogAppliedHeader))
	known = false
	w = do(http.MethodGet)
	require.Equal(t, http.StatusServiceUnavailable, w.Code)
	require.Equal(t, "cdf818194e3a8c32", w.Header().Get(ClusterHeader))
	require.NotContains(t, w.Body.String(), "{")
	require.Equal(t, http.StatusMethodNotAllowed, do(http.MethodPost).Code)
}

// TestMembersAreAskedAtOnce: Hashes asks all members concurrently, so that members that start
// together do not wait for one after the other.
func TestMembersAreAskedAtOnce(t *testing.T) {
	asked, all := make(chan struct{}, 4), make(chan struct{})
	var members []membership.Member
	for id := range uint64(4) {
		server := httptest.NewServer(http.HandlerFunc(func(rw http.ResponseWriter, r *http.Request) {
			asked <- struct{}{}
			select {
			case <-all: // no request is answered before all have arrived
				_, _ = rw.Write([]byte(`{"hash":7}`))
			case <-r.Context().Done():
			}
		}))
		t.Cleanup(server.Close)
		members = append(members, membership.Member{ID: id, PeerURLs: []string{server.URL}})
	}
	go func() {
		for range members {
			<-asked
		}
		close(all)
	}()
	c := NewClient(zap.NewNop(), 10*time.Second, nil)
	defer c.CloseIdleConnections()
	for i, peer := range c.Hashes(t.Context(), members, 1, 0) {
		require.NoError(t, peer.Err)
		require.Equal(t, members[i].ID, peer.ID)
		require.EqualValues(t, 7, peer.Sum)
	}
}

// TestServeHashKV compares the responses with those of etcd 3.7.3. The member knows revisions 3
// to 9.
func TestServeHashKV(t *testing.T) {
	mux := http.NewServeMux()
	RegisterHandlers(mux.Handle, HandlerConfig{
		ClusterID: 0xcdf818194e3a8c32,
		Logger:    zap.NewNop(),
		HashKV: func(_ context.Context, revision int64) (datacheck.DataHash, error) {
			switch {
			case revision > 9:
				return datacheck.DataHash{}, mvcc.ErrFuture
			case revision > 0 && revision < 3:
				return datacheck.DataHash{}, mvcc.ErrCompacted
			}
			h := mvcc.Hash{Sum: 77, Compacted: -1, Revision: revision}
			return datacheck.DataHash{Hash: h, CurrentRevision: 9}, nil
		},
	})
	for _, test := range []struct {
		method, cluster, body string
		code                  int
		want                  string
	}{
		{"GET", "", `{"revision":5}`, 200,
			`{"header":{"revision":9},"hash":77,"compact_revision":-1,"hash_revision":5}`},
		{"GET", "cdf818194e3a8c32", `{}`, 200, `{"header":{"revision":9},"hash":77,"compact_revision":-1}`},
		{"GET", "1", `{}`, 412, "cluster ID mismatch\n"},
		{"GET", "", ``, 400, "error unmarshalling request\n"},
		{"GET", "", `{"revision":"x"}`, 400, "error unmarshalling request\n"},
		{"GET", "", strings.Repeat(" ", maxHashRequest+1), 400, "error reading body\n"},
		{"GET", "", `{"revision":2}`, 400, "mvcc: required revision has been compacted\n"},
		{"GET", "", `{"revision":10}`, 400, "mvcc: required revision is a future revision\n"},
		{"POST", "", `{}`, 405, "Method Not Allowed\n"},
	} {
		r := httptest.NewRequest(test.method, "/members/hashkv", strings.NewReader(test.body))
		if test.cluster != "" {
			r.Header.Set(ClusterHeader, test.cluster)
		}
		w := httptest.NewRecorder()
		mux.ServeHTTP(w, r)
		require.Equal(t, test.code, w.Code, test)
		require.Equal(t, test.want, w.Body.String())
		if w.Code == 200 {
			require.Equal(t, "cdf818194e3a8c32", w.Header().Get(ClusterHeader))
			require.Equal(t, "application/json", w.Header().Get("Content-Type"))
		}
	}
}
