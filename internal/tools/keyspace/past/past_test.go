package past

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/reader"
	"github.com/dolmen-io/dolmen/internal/backup/storage"
	"github.com/dolmen-io/dolmen/internal/base/when"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/testkit/commandtest"
	"github.com/dolmen-io/dolmen/internal/testkit/embedtest"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/revert"
)

// The tests of "history", "diff" and "undo" in command/online cover the rest of this package.

func newMembers(urls []string) Members {
	return Members{URLs: urls, GetJSON: func(_ context.Context, url string, answer any) error {
		res, err := http.Get(url)
		if err != nil {
			return err
		}
		defer res.Body.Close()
		return json.NewDecoder(res.Body).Decode(answer)
	}}
}

func newDirArchive(t *testing.T, dir string) *Archive {
	target, err := storage.Open(dir, storage.Options{})
	require.NoError(t, err)
	return NewArchive(func(ctx context.Context, read ReadFunc) error {
		catalog, err := archive.ReadCatalog(ctx, target)
		require.NoError(t, err)
		return read(ctx, &reader.Archive{Target: target, Catalog: catalog, Warnings: io.Discard}, func() {})
	}, reader.History{}, t.TempDir())
}

// TestResolveTimes: a time that one member does not know is asked of the next.
func TestResolveTimes(t *testing.T) {
	serve := func(answer string) string {
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if answer == "" || r.URL.Path != "/revision" {
				http.NotFound(w, r)
				return
			}
			fmt.Fprint(w, answer)
		}))
		t.Cleanup(server.Close)
		return server.URL
	}
	etcd, young := serve(""), serve(`[{"error":"too early"}]`)
	known := serve(`[{"revision":12,"time":"2026-12-19T13:03:00Z"}]`)
	var others []string // members that no endpoint names
	resolve := func(urls ...string) (RevisionTime, error) {
		cluster := &revert.Client{Client: &clientv3.Client{Cluster: memberList{urls: others}}}
		c := Client{Config: Config{Client: cluster, Members: newMembers(urls)}, Current: 20}
		return c.resolve(t.Context(), Query{
			Flag: "to", Text: "2026-12-19T13:03:00Z",
			When: when.When{Time: time.Date(2026, 12, 19, 13, 3, 0, 0, time.UTC)},
		})
	}
	got, err := resolve(etcd, young, known)
	require.NoError(t, err)
	require.Equal(t, RevisionTime{Revision: 12, Time: time.Date(2026, 12, 19, 13, 3, 0, 0, time.UTC)}, got)
	_, err = resolve(etcd)
	require.ErrorContains(t, err,
		`--to="2026-12-19T13:03:00Z": only Dolmen members know the times of revisions; give a revision instead`)
	_, err = resolve(etcd, young)
	require.EqualError(t, err, `--to="2026-12-19T13:03:00Z": too early`)

	// A time in doubt is asked of all members. The refusal keeps the revisions to choose from.
	doubts := serve(`[{"error":"3 or 7","candidates":[3,7]}]`)
	for _, others = range [][]string{nil, {young, etcd}} {
		_, err = resolve(doubts, young)
		require.ErrorContains(t, err, "3 or 7")
		require.False(t, IsMissing(err), "the archive is no way round the doubt")
	}
	others = []string{doubts, known}
	got, err = resolve(doubts)
	require.NoError(t, err)
	require.EqualValues(t, 12, got.Revision)
}

// memberList is a cluster of members at some URLs.
type memberList struct {
	clientv3.Cluster
	urls []string
}

func (l memberList) MemberList(context.Context, ...clientv3.OpOption) (*clientv3.MemberListResponse, error) {
	return &clientv3.MemberListResponse{Members: []*pb.Member{{ClientURLs: l.urls}}}, nil
}

// TestOwnHistoryAfterRestart: some members do not know yet which timeline of the archive they
// continue. Others are asked, also those that no endpoint names.
func TestOwnHistoryAfterRestart(t *testing.T) {
	serve := func(s protocol.BackupStatus) string {
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			require.NoError(t, json.NewEncoder(w).Encode(s))
		}))
		t.Cleanup(server.Close)
		return server.URL
	}
	off := serve(protocol.BackupStatus{})
	started := serve(protocol.BackupStatus{Enabled: true, Target: "s3://bucket/prod"})
	remembers := serve(protocol.BackupStatus{Enabled: true, Target: "s3://bucket/prod", Cluster: "prod"})
	knows := serve(protocol.BackupStatus{Enabled: true, Target: "s3://bucket/prod", Cluster: "prod", Timeline: "line"})
	for _, tc := range []struct {
		endpoints, others []string
		cluster, timeline string
	}{
		{[]string{started, remembers, knows}, nil, "prod", "line"},
		{[]string{started}, []string{started, remembers, knows}, "prod", "line"},
		{[]string{started, remembers}, []string{started}, "prod", ""},
		{[]string{started}, nil, "", ""},
		{[]string{off, started, off}, nil, "", ""},
	} {
		c := Client{Config: Config{
			Client: &revert.Client{Client: &clientv3.Client{Cluster: memberList{urls: tc.others}}},
			LogIn:  func() (Members, error) { return newMembers(tc.endpoints), nil },
		}}
		status := c.BackupStatus(t.Context())
		require.Equal(t,
			protocol.BackupStatus{Enabled: true, Target: "s3://bucket/prod", Cluster: tc.cluster,
				Timeline: tc.timeline},
			status)
	}
}

// TestDescribeTimelines: older versions are in full snapshots of the same timeline, or in the
// timeline before.
func TestDescribeTimelines(t *testing.T) {
	fulls := []archive.Full{{Position: archive.Position{Index: 5}}, {Position: archive.Position{Index: 9}}}
	c := &archive.Cluster{Timelines: []*archive.Timeline{{ID: "old", Fulls: fulls}, {ID: "restored", Fulls: fulls}}}
	for _, want := range []struct {
		timeline string
		begin    uint64
		found    Span
	}{
		{"old", 5, Span{}},
		{"old", 9, Span{HasOlder: true}},
		{"restored", 5, Span{PreviousTimeline: "old"}},
		{"restored", 9, Span{HasOlder: true, PreviousTimeline: "old"}},
	} {
		var found Span
		found.describeTimelines(c, want.timeline, archive.Position{Index: want.begin})
		require.Equal(t, want.found, found)
	}
}

// TestCompactionWhileArchiveIsRead: no deletion is missed if the cluster compacts its history while
// the archive is read.
func TestCompactionWhileArchiveIsRead(t *testing.T) {
	dir := t.TempDir()
	r := commandtest.NewDirRecorder(t, dir, 1)
	m := embedtest.Start(t)
	client, err := clientv3.New(clientv3.Config{Endpoints: m.Endpoints()})
	require.NoError(t, err)
	defer client.Close()
	r.Apply("member add 1")
	r.ArchiveFull()
	for _, key := range []string{"a/1", "a/2"} { // revisions 2 and 3
		r.Apply(`put:{key:"` + key + `"}`)
		_, err := client.Put(t.Context(), key, "")
		require.NoError(t, err)
	}
	r.Apply(`delete_range:{key:"a/1"}`)
	_, err = client.Delete(t.Context(), "a/1")
	require.NoError(t, err)
	r.Apply(`put:{key:"b"}`)
	_, err = client.Put(t.Context(), "b", "")
	require.NoError(t, err)
	r.ArchiveSegment()
	compact := func(revision int64) {
		_, err := client.Compact(t.Context(), revision)
		require.NoError(t, err)
	}
	compact(5)
	_, err = client.Delete(t.Context(), "a/2")
	require.NoError(t, err)
	_, err = client.Put(t.Context(), "b", "")
	require.NoError(t, err)

	c := Client{Current: 7, Config: Config{
		Client: &revert.Client{Client: client, Timeout: time.Minute}, Archive: newDirArchive(t, dir),
		LogIn: func() (Members, error) { return newMembers(m.Endpoints()), nil },
	}}
	var deleted []string
	archived := &State{State: revert.State{Revision: 3, Saved: revert.NewSavedKeys("")}}
	require.NoError(t, c.ListDeletedSince(t.Context(), revert.WithPrefix("a/"), archived, func(key []byte) {
		if string(key) == "a/1" { // which only the archive has
			compact(7)
		}
		deleted = append(deleted, string(key))
	}))
	require.ElementsMatch(t, []string{"a/1", "a/2"}, deleted)
}
