package storage

import (
	"bytes"
	"context"
	"encoding/xml"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
)

// fakeS3 stores the names of objects. It lists them as `rclone serve s3` 1.73 does: the oldest
// first, and after a name only if an object has exactly that name.
type fakeS3 struct {
	mu   sync.Mutex
	keys []string
}

func (s *fakeS3) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	s.mu.Lock()
	defer s.mu.Unlock()
	key, query := strings.TrimPrefix(r.URL.Path, "/bucket/"), r.URL.Query()
	switch {
	case query.Has("location"):
		fmt.Fprint(w, "<LocationConstraint>here</LocationConstraint>")
	case query.Has("list-type"):
		s.list(w, query.Get("prefix"), query.Get("start-after"), query.Get("continuation-token"))
	case query.Has("uploads"):
		fmt.Fprint(w, "<InitiateMultipartUploadResult><UploadId>1</UploadId></InitiateMultipartUploadResult>")
	case isCompletion(r):
		s.keys = append(s.keys, key)
		fmt.Fprint(w, "<CompleteMultipartUploadResult><Bucket>bucket</Bucket></CompleteMultipartUploadResult>")
	case r.Method == http.MethodPut:
		if !query.Has("partNumber") {
			s.keys = append(s.keys, key)
		}
		w.Header().Set("ETag", `"1"`)
	case r.Method == http.MethodDelete:
		w.WriteHeader(http.StatusNoContent)
	case slices.Contains(s.keys, key):
		http.ServeContent(w, r, "", time.Now(), strings.NewReader("\x00content"))
	default:
		http.Error(w, "<Error><Code>NoSuchKey</Code></Error>", http.StatusNotFound)
	}
}

func (s *fakeS3) list(w io.Writer, prefix, after, token string) {
	type object struct{ Key string }
	var page struct {
		XMLName               xml.Name `xml:"ListBucketResult"`
		IsTruncated           bool
		NextContinuationToken string
		Contents              []object
	}
	if token != "" {
		after = token
	}
	for _, key := range s.keys[slices.Index(s.keys, after)+1:] {
		if n := len(page.Contents); n == 1000 {
			page.IsTruncated, page.NextContinuationToken = true, page.Contents[n-1].Key
		} else if strings.HasPrefix(key, prefix) {
			page.Contents = append(page.Contents, object{key})
		}
	}
	_ = xml.NewEncoder(w).Encode(page)
}

func isCompletion(r *http.Request) bool {
	return r.Method == http.MethodPost && r.URL.Query().Has("uploadId")
}

// network answers requests without connections, so that tests can run with a fake clock.
type network func(*http.Request) *http.Response

func (n network) RoundTrip(r *http.Request) (*http.Response, error) { return n(r), nil }

func respond(h http.Handler, r *http.Request) *http.Response {
	w := httptest.NewRecorder()
	h.ServeHTTP(w, r)
	return w.Result()
}

func openOn(t *testing.T, n network) archive.Target {
	setCredentials(t, "key", "secret")
	to, err := Open("s3://bucket", Options{Endpoint: "http://127.0.0.1", transport: n})
	require.NoError(t, err)
	return to
}

// staticPage answers each request with a file, as a web server does.
type staticPage struct {
	status     int
	kind, text string
}

func (p staticPage) ServeHTTP(w http.ResponseWriter, _ *http.Request) {
	if p.text != "" {
		w.Header().Set("Content-Type", p.kind)
		w.Header().Set("ETag", `"5f-1a"`)
		w.Header().Set("Last-Modified", time.Now().UTC().Format(http.TimeFormat))
	}
	w.WriteHeader(p.status)
	fmt.Fprint(w, p.text)
}

// TestForeignAnswers lets a proxy answer from each request of an operation on. The operation fails
// in a way that callers retry, and succeeds when the server is back.
func TestForeignAnswers(t *testing.T) {
	const html = "<html><body><h1>Down for maintenance</h1></body></html>"
	pages := map[string]staticPage{
		"html":  {http.StatusOK, "text/html", html},
		"xml":   {http.StatusOK, "text/xml", "<status>down</status>"},
		"json":  {http.StatusOK, "application/json", `{"status": "down"}`},
		"empty": {http.StatusOK, "", ""},
		"403":   {http.StatusForbidden, "text/html", html},
		"404":   {http.StatusNotFound, "text/plain", "no such route"},
		"412":   {http.StatusPreconditionFailed, "text/html", html},
	}
	names := nameSegments(1001)
	for operation, tt := range map[string]struct {
		requests int // with the one for the region
		call     func(context.Context, archive.Target) error
	}{
		"list": {3, func(ctx context.Context, to archive.Target) error {
			_, err := archive.ReadCatalog(ctx, to)
			return err
		}},
		"create": {3, func(ctx context.Context, to archive.Target) error {
			return to.Create(ctx, "new", strings.NewReader("new"))
		}},
		"open": {2, func(ctx context.Context, to archive.Target) error {
			_, err := to.Open(ctx, names[0])
			return err
		}},
		"remove": {3, func(ctx context.Context, to archive.Target) error { return to.Remove(ctx, names[0]) }},
	} {
		for kind, page := range pages {
			for first := range tt.requests {
				t.Run(fmt.Sprint(operation, "/", kind, "/", first), func(t *testing.T) {
					server, passed := &fakeS3{keys: slices.Clone(names)}, first
					to := openOn(t, func(r *http.Request) *http.Response {
						if passed--; passed < 0 {
							return respond(page, r)
						}
						return respond(server, r)
					})
					synctest.Test(t, func(t *testing.T) {
						err := tt.call(t.Context(), to)
						require.ErrorIs(t, err, archive.ErrUnavailable)
						if page.text == html {
							require.ErrorContains(t, err, "is not that of an S3 server")
							require.ErrorContains(t, err, "Down for maintenance")
						}
						passed = tt.requests
						require.NoError(t, tt.call(t.Context(), to))
					})
				})
			}
		}
	}
}

// TestErrorPages: a server works behind a proxy that replaces the bodies of its errors.
func TestErrorPages(t *testing.T) {
	const html = "<html>Sorry</html>"
	server := &fakeS3{}
	to := openOn(t, func(r *http.Request) *http.Response {
		if r.URL.Query().Has("location") {
			return respond(staticPage{http.StatusForbidden, "text/html", html}, r)
		}
		answer := respond(server, r)
		if answer.StatusCode >= http.StatusBadRequest {
			answer.Body = io.NopCloser(strings.NewReader(html))
		}
		return answer
	})
	synctest.Test(t, func(t *testing.T) {
		_, err := to.Open(t.Context(), "a")
		require.ErrorIs(t, err, archive.ErrNotFound)
		require.NoError(t, to.Create(t.Context(), "a", strings.NewReader("a")))
		require.NotEmpty(t, read(t, to, "a"))
	})
}

// TestAnswersWithCredentials: the services that hand out the credentials of a role do not speak S3.
func TestAnswersWithCredentials(t *testing.T) {
	transport := checkedTransport{network(func(r *http.Request) *http.Response {
		return respond(staticPage{http.StatusOK, "text/plain", "token"}, r)
	}), timeout}
	answer, err := transport.RoundTrip(httptest.NewRequest(http.MethodPut, "http://127.0.0.1/token", nil))
	require.NoError(t, err)
	require.NoError(t, answer.Body.Close())
}

// TestCachedListing: a cache that ignores the query repeats the first page of a listing for ever.
func TestCachedListing(t *testing.T) {
	server := &fakeS3{keys: nameSegments(1001)}
	to := openOn(t, func(r *http.Request) *http.Response {
		time.Sleep(time.Second)
		r = r.Clone(r.Context())
		if r.URL.Query().Has("list-type") {
			r.URL.RawQuery = "list-type=2"
		}
		return respond(server, r)
	})
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		for _, prefix := range []string{"lines/", "other/"} {
			require.ErrorIs(t, to.List(ctx, prefix, "", func(archive.Object) error { return nil }),
				archive.ErrUnavailable)
		}
	})
}

// TestUnsortedListing reads archives whose first segment is listed later: on the first page, or
// only on the last. The whole listing takes longer than a target may be silent.
func TestUnsortedListing(t *testing.T) {
	names := nameSegments(2500)
	for _, place := range []int{1, len(names) - 1} {
		synctest.Test(t, func(t *testing.T) {
			server := &fakeS3{keys: slices.Insert(slices.Clone(names[1:]), place, names[0])}
			to := NewBounded(openOn(t, func(r *http.Request) *http.Response {
				time.Sleep(silence / 3)
				return respond(server, r)
			}), NewCalls(1, func() { t.Error("the target is reported as silent") }))

			catalog, err := archive.ReadCatalog(t.Context(), to)
			require.NoError(t, err)
			require.Equal(t, len(names), len(catalog.Timelines[0].Segments))
			require.Equal(t, names, list(t, to, "", ""))
			require.Equal(t, names[1:], list(t, to, "", names[0]))
		})
	}
}

// TestStalledCompletion: the end of an upload in parts gets a header and no body. The request is
// repeated.
func TestStalledCompletion(t *testing.T) {
	setCredentials(t, "key", "secret")
	var stalls atomic.Int32
	store := &fakeS3{}
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(io.Discard, r.Body)
		if isCompletion(r) && stalls.Add(-1) >= 0 {
			w.(http.Flusher).Flush()
			<-r.Context().Done()
			return
		}
		store.ServeHTTP(w, r)
	}))
	defer server.Close()
	to, err := Open("s3://bucket", Options{Endpoint: server.URL, stallTimeout: time.Second})
	require.NoError(t, err)

	stalls.Store(1)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	require.NoError(t, to.Create(ctx, "a", bytes.NewReader(make([]byte, partBytes))))
	require.Equal(t, []string{"a"}, list(t, to, "", ""))
}

// TestUnknownCondition: the first write succeeds on a server that rejects conditional writes,
// because a command makes no second one.
func TestUnknownCondition(t *testing.T) {
	for _, size := range []int{0, partBytes} {
		server, rejected := &fakeS3{}, 0
		to := openOn(t, func(r *http.Request) *http.Response {
			if r.Header.Get("If-None-Match") == "" {
				return respond(server, r)
			}
			rejected++
			const text = "<Error><Code>NotImplemented</Code></Error>"
			return respond(staticPage{http.StatusNotImplemented, "text/xml", text}, r)
		})
		require.NoError(t, to.Create(t.Context(), "a", bytes.NewReader(make([]byte, size))))
		require.NoError(t, to.Create(t.Context(), "b", strings.NewReader("b")))
		require.Equal(t, []string{"a", "b"}, server.keys)
		require.Equal(t, 1, rejected)
	}
}
