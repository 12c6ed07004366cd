package httpapi

import (
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/release"
	"github.com/dolmen-io/dolmen/internal/protocol"
)

func TestBackupPaths(t *testing.T) {
	var refusal, failure error
	f := newFixture(t, &member{}, func(cfg *Config) {
		cfg.AuthorizeAdmin = func(context.Context, string, string) error { return refusal }
		cfg.Backup = &Backup{
			Status: func() any { return map[string]bool{"enabled": true} },
			Now:    func(context.Context) (any, error) { return map[string]int{"index": 7}, failure },
		}
	})
	for _, c := range []struct {
		method, path     string
		refusal, failure error
		status           int
		body             string
	}{
		{"GET", protocol.BackupStatusPath, nil, nil, 200, `{"enabled":true}`},
		{"POST", protocol.BackupNowPath, nil, nil, 200, `{"index":7}`},
		{"GET", protocol.BackupNowPath, nil, nil, 405, "Method Not Allowed"},
		{"POST", protocol.BackupStatusPath, nil, nil, 405, "Method Not Allowed"},
		{"GET", protocol.BackupStatusPath, errors.New("permission denied"), nil, 403, "permission denied"},
		{"POST", protocol.BackupNowPath, errors.New("permission denied"), nil, 403, "permission denied"},
		{"POST", protocol.BackupNowPath, nil, errors.New("no target"), 503, "no target"},
	} {
		refusal, failure = c.refusal, c.failure
		w := do(f.Client, c.method, c.path)
		require.Equal(t, c.status, w.Code, "%s %s", c.method, c.path)
		require.Equal(t, c.body+"\n", w.Body.String())
	}
}

// fixedRevisions knows that revision 7 is of secondSeven.
type fixedRevisions struct{ refreshed int }

var secondSeven = time.Date(2026, 12, 19, 14, 3, 7, 0, time.UTC)

func (f *fixedRevisions) RefreshRevisions(context.Context) { f.refreshed++ }

func (f *fixedRevisions) RevisionAt(t time.Time) (int64, error) {
	if t.Before(secondSeven) {
		return 0, errors.New("too early")
	}
	return 7, nil
}

func (f *fixedRevisions) TimeOf(revision int64) (time.Time, error) {
	if revision != 7 {
		return time.Time{}, errors.New("unknown")
	}
	return secondSeven, nil
}

func (f *fixedRevisions) WriterOf(revision int64) *protocol.Writer {
	if revision != 7 {
		return nil
	}
	return &protocol.Writer{User: "alice"}
}

// goneWriter is the response to a client that has gone.
type goneWriter struct{ http.ResponseWriter }

func (goneWriter) Write([]byte) (int, error) { return 0, errors.New("broken pipe") }

// TestClientsThatLeave: the log says which request was not answered.
func TestClientsThatLeave(t *testing.T) {
	f := newFixture(t, &member{}, func(cfg *Config) { cfg.Revisions = &fixedRevisions{} })
	for _, path := range []string{"/revision", protocol.DolmenVersionPath} {
		f.Client.ServeHTTP(goneWriter{httptest.NewRecorder()}, httptest.NewRequest(http.MethodGet, path+"?at=7", nil))
		lines := f.logs.FilterMessage("could not send a response").FilterField(zap.String("path", path)).All()
		require.Len(t, lines, 1, path)
		require.Equal(t, "broken pipe", lines[0].ContextMap()["error"])
	}
}

func TestRevisions(t *testing.T) {
	f := &fixedRevisions{}
	h := serveRevisions(Config{
		Revisions:    f,
		Logger:       zap.NewNop(),
		HealthConfig: HealthConfig{ProbeTimeout: time.Minute},
	})
	get := func(query string) (int, string) {
		w := httptest.NewRecorder()
		h(w, httptest.NewRequest(http.MethodGet, "/revision?"+query, nil))
		return w.Code, w.Body.String()
	}
	status, body := get("at=2026-12-19T14:03:08Z&at=7&at=8&at=2026-12-19T14:03:06Z")
	require.Equal(t, http.StatusOK, status)
	require.JSONEq(t, `[{"revision":7,"time":"2026-12-19T14:03:08Z"},{"revision":7,"time":"2026-12-19T14:03:07Z"},
		{"revision":8,"error":"unknown"},{"time":"2026-12-19T14:03:06Z","error":"too early"}]`, body)
	require.Equal(t, 1, f.refreshed, "once for all")
	_, body = get("at=2026-12-19T15:03:07+01:00") // as typed for curl
	require.Contains(t, body, `"revision":7`)
	status, body = get("at=now")
	require.Equal(t, http.StatusOK, status)
	require.Contains(t, body, `"revision":7`)
	for query, want := range map[string]string{
		"":             "give 1 to 1000 times or revisions",
		"at=soon":      `"soon" is neither an RFC 3339 time nor a revision`,
		"at=7&at=14:3": `"14:3" is neither`,
		"at=-7":        `"-7" is neither`,
	} {
		status, body := get(query)
		require.Equal(t, http.StatusBadRequest, status, query)
		require.Contains(t, body, want, query)
	}
}

func TestWriters(t *testing.T) {
	h := serveWriters(Config{Revisions: &fixedRevisions{}, Logger: zap.NewNop()})
	for query, want := range map[string]string{
		"of=7&of=8": `[{"revision":7,"user":"alice"},{"revision":8,"unknown":true}]`,
		"":          "give 1 to 1000",
		"of=now":    "give revisions, as in /revision/writers?of=1377",
	} {
		w := httptest.NewRecorder()
		h(w, httptest.NewRequest(http.MethodGet, protocol.WritersPath+"?"+query, nil))
		require.Contains(t, w.Body.String(), want, query)
	}
}

func TestDolmenVersion(t *testing.T) {
	f := newFixture(t, &member{}, nil)
	for name, h := range map[string]http.Handler{"client": f.Client, "peer": f.Peer} {
		answer := do(h, "GET", protocol.DolmenVersionPath)
		require.Equal(t, 200, answer.Code, name)
		require.Equal(t, "application/json", answer.Header().Get("Content-Type"))
		var v protocol.DolmenVersion
		require.NoError(t, json.Unmarshal(answer.Body.Bytes(), &v))
		require.Equal(t, release.Version(), v.Dolmen)
		require.Equal(t, 405, do(h, "POST", protocol.DolmenVersionPath).Code)
	}
}
