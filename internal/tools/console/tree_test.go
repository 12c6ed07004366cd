package console

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/url"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/server/host"
	"github.com/dolmen-io/dolmen/internal/state/site"
	"github.com/dolmen-io/dolmen/internal/testkit/embedtest"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/folders"
)

func TestDescribeRange(t *testing.T) {
	r := newReader(nil, nil, english)
	for keys, want := range map[folders.Range]string{
		folders.WithPrefix(""):      "all keys",
		folders.WithPrefix("a\n"):   `"a\n"*`,
		folders.ParseRange("a", ""): "a",
		{Start: "a", End: "c"}:      "a to c",
		{Start: "a"}:                "a to the last key",
	} {
		require.Equal(t, want, r.describeRange(keys).Text)
	}
}

// TestTreeOfFolders: after a folder the list goes on behind its last key, and a folder with a
// single folder is joined with it.
func TestTreeOfFolders(t *testing.T) {
	m := embedtest.Start(t)
	c, err := clientv3.New(clientv3.Config{Endpoints: m.Endpoints()})
	require.NoError(t, err)
	defer func() { require.NoError(t, c.Close()) }()
	for i := range 3 * folders.RequestKeys {
		_, err := c.Put(t.Context(), fmt.Sprintf("/a/b/many/%03d", i), "")
		require.NoError(t, err)
	}
	for _, key := range []string{"/a/b/key", "/a/b/many", "/a/b/z/1", "/a/b/\xff"} {
		_, err := c.Put(t.Context(), key, "")
		require.NoError(t, err)
	}
	list := func(until time.Time, prefix, from, separator string, most int) (names []string, next string) {
		all := &tree{Tree: folders.Tree{Client: c, Ranges: []folders.Range{{}}, Separator: separator, Until: until}}
		entries, next, err := all.list(t.Context(), prefix, from, most)
		if most == 0 {
			entries, next, err = all.listPage(t.Context(), prefix, from)
		}
		require.NoError(t, err)
		for _, e := range entries {
			names = append(names, e.Key)
		}
		return names, next
	}
	later := time.Now().Add(time.Hour)
	for _, want := range []struct {
		until                   time.Time
		prefix, from, separator string
		most                    int
		names                   []string
		next                    string
	}{
		{later, "", "", "/", 0, []string{"/a/b/"}, ""},
		{later, "/a/b/", "", "/", 9, []string{"/a/b/key", "/a/b/many", "/a/b/many/", "/a/b/z/", "/a/b/\xff"}, ""},
		{later, "/a/b/", "", "/", 3, []string{"/a/b/key", "/a/b/many", "/a/b/many/"}, "/a/b/z/1"},
		{later, "/a/b/", "/a/b/z/1", "/", 3, []string{"/a/b/z/", "/a/b/\xff"}, ""},
		{later, "/a/b/many/00", "", "", 2, []string{"/a/b/many/000", "/a/b/many/001"}, "/a/b/many/002"},
		{time.Now(), "/a/b/", "", "/", 9, []string{"/a/b/key", "/a/b/many", "/a/b/many/"}, "/a/b/many0"},
	} {
		names, next := list(want.until, want.prefix, want.from, want.separator, want.most)
		require.Equal(t, want.names, names)
		require.Equal(t, want.next, next)
	}
}

// countingCluster is a cluster that has only the keys of a countingKV.
type countingCluster struct {
	Cluster
	kv *countingKV
}

func (c countingCluster) API() *clientv3.Client { return &clientv3.Client{KV: c.kv} }

func (countingCluster) FindTimes(context.Context, []int64) map[int64]time.Time { return nil }

// Do fails, so a list has no values.
func (*countingKV) Do(context.Context, clientv3.Op) (clientv3.OpResponse, error) {
	return clientv3.OpResponse{}, errors.ErrUnsupported
}

func (countingCluster) Command(string, ...string) string { return "" }

// TestLargeFolder: if counting a large folder takes long, as in etcd, a page counts it at most
// once. Further pages in the folder rarely count it at all.
func TestLargeFolder(t *testing.T) {
	const large, small = 100_000, 2 * folders.RequestKeys
	kv := &countingKV{}
	for _, folder := range []struct {
		name string
		keys int
	}{{"/r/a/", small}, {"/r/b/", small}, {"/r/large/", large}, {"/r/z/", small}} {
		for i := range folder.keys {
			kv.keys = append(kv.keys, fmt.Sprintf("%s%06d", folder.name, i))
		}
	}
	// list follows the pages of a prefix. It returns their entries, and how often each page has
	// counted the large folder.
	list := func(countTime time.Duration, prefix string, pages int) (names []string, counts []int) {
		synctest.Test(t, func(t *testing.T) {
			for query := "prefix=" + prefix; query != "" && len(counts) < pages; {
				values, err := url.ParseQuery(query)
				require.NoError(t, err)
				kv.counted, kv.perKey = 0, countTime/large
				p, err := newReader(countingCluster{kv: kv}, values, english).readKeys(t.Context())
				require.NoError(t, err)
				for _, row := range p.Body.(keysPage).Rows {
					names = append(names, row.Key)
				}
				counts, query = append(counts, (kv.counted+large/2)/large),
					strings.TrimPrefix(p.Body.(keysPage).Next, "keys?")
			}
		})
		return names, counts
	}
	inner := []string{"/r/a/", "/r/b/", "/r/large/", "/r/z/"}
	for _, countTime := range []time.Duration{60 * time.Millisecond, 99 * time.Millisecond, 200 * time.Millisecond} {
		for prefix, want := range map[string][]string{"": {"/"}, "/": {"/r/"}, "/r/": inner, "/r/l": {"/r/large/"}} {
			names, counts := list(countTime, prefix, 10)
			require.Equal(t, want, names)
			require.Equal(t, 1, slices.Max(counts), "%q, %v", prefix, countTime)
		}
		names, counts := list(countTime, "/r/large/", 120)
		require.Equal(t, kv.keys[2*small:][:len(names)], names)
		require.Greater(t, len(names), 11_000)
		require.Equal(t, 1, slices.Max(counts))
		require.Less(t, len(slices.DeleteFunc(counts, func(n int) bool { return n == 0 })), 15, "of 120 pages")
	}
	names, counts := list(time.Millisecond, "/r/", 10)
	require.Equal(t, inner, names)
	require.Len(t, counts, 1, "a member that counts quickly fills the page")
}

// deadlineWriter keeps the deadline that a handler has set.
type deadlineWriter struct {
	*httptest.ResponseRecorder
	deadline time.Time
}

func (w *deadlineWriter) SetWriteDeadline(deadline time.Time) error {
	w.deadline = deadline
	return nil
}

// TestLiveDeadline: a live view may wait longer for the next change than a write may take.
func TestLiveDeadline(t *testing.T) {
	w := &deadlineWriter{httptest.NewRecorder(), time.Now()}
	require.True(t, (&liveMessage{}).send(w, english))
	require.Zero(t, w.deadline)
}

// quietCluster is a cluster in which no key changes.
type quietCluster struct{ Cluster }

func (quietCluster) API() *clientv3.Client {
	return &clientv3.Client{KV: emptyKV{}, Watcher: quietWatcher{}, Cluster: answeringMembers{}}
}

func (quietCluster) Reach(context.Context) (site.Role, error) { return "", nil }

func (quietCluster) Endpoints() []string { return nil }

type answeringMembers struct{ clientv3.Cluster }

func (answeringMembers) MemberList(context.Context, ...clientv3.OpOption) (*clientv3.MemberListResponse, error) {
	return &clientv3.MemberListResponse{}, nil
}

type emptyKV struct{ clientv3.KV }

func (emptyKV) Do(context.Context, clientv3.Op) (clientv3.OpResponse, error) {
	return (&clientv3.TxnResponse{Header: &pb.ResponseHeader{}}).OpResponse(), nil
}

type quietWatcher struct{ clientv3.Watcher }

func (quietWatcher) Watch(ctx context.Context, _ string, _ ...clientv3.OpOption) clientv3.WatchChan {
	changes := make(chan clientv3.WatchResponse)
	context.AfterFunc(ctx, func() { close(changes) })
	return changes
}

// TestQuietLiveView: a live view sends something before a proxy ends the stream.
func TestQuietLiveView(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		s := &Server{
			Config: Config{Connect: func(*host.Browser, string, string) (Cluster, error) {
				return quietCluster{}, nil
			}},
		}
		w := &deadlineWriter{ResponseRecorder: httptest.NewRecorder()}
		s.serveEvents(w, httptest.NewRequestWithContext(ctx, http.MethodGet, "/events", nil), &session{})
		require.Equal(t, 3, strings.Count(w.Body.String(), "data: "),
			"at the beginning, after half a minute, and at the end")
	})
}

// busyCluster is a cluster whose watches have the responses of a channel.
type busyCluster struct {
	quietCluster
	clientv3.Watcher
	changes chan clientv3.WatchResponse
}

func (c busyCluster) API() *clientv3.Client {
	return &clientv3.Client{KV: emptyKV{}, Watcher: c, Cluster: answeringMembers{}}
}

func (busyCluster) Close() error { return nil }

func (busyCluster) IdentifyObject([]byte) (kind, label string) { return "", "" }

func (c busyCluster) Watch(context.Context, string, ...clientv3.OpOption) clientv3.WatchChan {
	return c.changes
}

// stalledWriter is a browser that reads nothing until resumed is closed.
type stalledWriter struct {
	*httptest.ResponseRecorder
	resumed chan struct{}
}

func (w stalledWriter) Write(p []byte) (int, error) {
	<-w.resumed
	return w.ResponseRecorder.Write(p)
}

// TestStalledLiveView: a live view reads its watch while the browser reads nothing. Otherwise
// etcd's client would buffer all events.
func TestStalledLiveView(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, w := busyCluster{changes: make(chan clientv3.WatchResponse)},
			stalledWriter{httptest.NewRecorder(), make(chan struct{})}
		go func() {
			for range liveEvents + 7 {
				kv := &mvccpb.KeyValue{Key: []byte("a"), ModRevision: 100}
				c.changes <- clientv3.WatchResponse{Events: []*clientv3.Event{{Kv: kv}}}
			}
			close(c.changes)
			close(w.resumed)
		}()
		(&Server{}).serveEvents(w, httptest.NewRequestWithContext(t.Context(), http.MethodGet, "/events", nil),
			&session{cluster: c})
		require.Equal(t, liveEvents, strings.Count(w.Body.String(), "Show the value"))
		require.Regexp(t, "and 7 more changes.*the stream has ended", w.Body.String())
	})
}

// TestIdleSession: the console forgets a session without requests.
func TestIdleSession(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var key string
		s := New(Config{
			Connect:  func(*host.Browser, string, string) (Cluster, error) { return nil, errors.New("no cluster") },
			PrintKey: func(next string, _ bool) { key = next },
			HasTLS:   true,
		})
		get := func(address string, cookies ...*http.Cookie) *httptest.ResponseRecorder {
			r := httptest.NewRequestWithContext(context.Background(), http.MethodGet, "http://localhost/"+address, nil)
			for _, c := range cookies {
				r.AddCookie(c)
			}
			w := httptest.NewRecorder()
			s.ServeHTTP(w, r)
			return w
		}
		cookie, err := http.ParseSetCookie(get("?key=" + key).Header().Get("Set-Cookie"))
		require.NoError(t, err)
		require.True(t, cookie.HttpOnly)
		require.True(t, cookie.Secure)
		require.Equal(t, http.SameSiteStrictMode, cookie.SameSite)
		for range 3 {
			time.Sleep(idleTimeout - time.Second)
			require.Equal(t, http.StatusBadGateway, get("keys", cookie).Code, "the session exists")
		}
		time.Sleep(idleTimeout - time.Second)
		require.Equal(t, http.StatusBadGateway, get("events", cookie).Code, "the browser reconnects a live view")
		time.Sleep(2 * time.Second)
		require.Equal(t, http.StatusForbidden, get("keys", cookie).Code)
		get("?key=" + key)
		s.Close()
		require.Empty(t, s.sessions.all)
	})
}
