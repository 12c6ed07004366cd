package httpapi

import (
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
)

// FuzzRevisionQuery: /revision refuses a query, or has one result for each of its values.
func FuzzRevisionQuery(f *testing.F) {
	for _, query := range []string{
		"at=now&at=7", "at=2026-12-19T14:03:00+01:00", "at=0000-01-01T00:00:00%2B23:59", "at=9223372036854775807",
		"at=-1", "at=%zz", "",
	} {
		f.Add(query)
	}

	f.Fuzz(func(t *testing.T, query string) {
		w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodGet, "/revision", nil)
		r.URL.RawQuery = query
		serveRevisions(Config{
			Revisions: &fixedRevisions{}, Logger: zap.NewNop(), HealthConfig: HealthConfig{ProbeTimeout: time.Minute},
		})(w, r)
		if w.Code == http.StatusBadRequest {
			return
		}

		var results []struct{}
		require.NoError(t, json.Unmarshal(w.Body.Bytes(), &results), w.Body.String())
		require.Len(t, results, len(r.URL.Query()["at"]))
	})
}

// FuzzSocketHeaders: the token of a websocket comes from its own headers.
func FuzzSocketHeaders(f *testing.F) {
	f.Add("Bearer, secret", "")
	f.Add("chat", "a=b; token=secret")
	f.Add("Bearer,", `token="`)

	f.Fuzz(func(t *testing.T, protocol, cookie string) {
		to := http.Header{}
		forwardHeaders(to, &http.Request{Header: http.Header{"Sec-Websocket-Protocol": {protocol}, "Cookie": {cookie}}})
		if authorization := to.Get("Authorization"); authorization != "" {
			token, found := strings.CutPrefix(authorization, protocolBearer+" ")
			require.True(t, found)
			require.True(t, strings.Contains(protocol, token) || strings.Contains(cookie, token))
		}
	})
}
