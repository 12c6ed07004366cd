package remote

import (
	"io"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
)

// TestProbeURLs: an address where no server listens differs from one that cannot be reached.
func TestProbeURLs(t *testing.T) {
	nobody, unreached := "http://"+servertest.Address(t), "http://%zz"
	open, refused := probeURLs(t.Context(), []string{unreached, nobody})
	require.False(t, open)
	require.True(t, refused)
	open, refused = probeURLs(t.Context(), []string{unreached})
	require.False(t, open || refused)
}

func TestDetectKind(t *testing.T) {
	c := &Client{HTTP: &http.Client{}}
	kind := func(status int, body string) (Kind, bool) {
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			require.Equal(t, "/dolmen/version", r.URL.Path)
			w.WriteHeader(status)
			_, _ = io.WriteString(w, body) // the client may have gone
		}))
		defer server.Close()
		return c.detectKind(t.Context(), server.URL)
	}
	for _, tc := range []struct {
		status int
		body   string
		kind   Kind
		sealed bool
	}{
		{http.StatusOK, `{"dolmen":"devel"}`, Dolmen, false},
		{http.StatusOK, `{"dolmen":"devel","sealed":true}`, Dolmen, true},
		{http.StatusNotFound, "404 page not found", Etcd, false},
		{http.StatusForbidden, "", Unknown, false},
	} {
		kind, sealed := kind(tc.status, tc.body)
		require.Equal(t, tc.kind, kind)
		require.Equal(t, tc.sealed, sealed)
	}
	unknown, _ := c.detectKind(t.Context(), "http://"+servertest.Address(t))
	require.Equal(t, Unknown, unknown)
}

func TestPositionsOfMembers(t *testing.T) {
	for name, tc := range map[string]struct {
		statuses []MemberStatus
		leader   uint64
		lags     []uint64
	}{
		"no members": {},
		"the newest term counts": {
			[]MemberStatus{{Term: 3, Leader: 1}, {Term: 4, Leader: 2}, {Term: 3, Leader: 1}}, 2, []uint64{0, 0, 0},
		},
		"one knows no leader": {[]MemberStatus{{Term: 3, Leader: 1}, {Term: 3}}, 1, []uint64{0, 0}},
		"none knows a leader": {[]MemberStatus{{Term: 3}, {}}, 0, []uint64{0, 0}},
		"one lacks entries":   {[]MemberStatus{{Index: 9, Applied: 8}, {Index: 4, Applied: 4}}, 0, []uint64{1, 5}},
		"one was asked later": {[]MemberStatus{{Index: 9, Applied: 9}, {Index: 9, Applied: 12}}, 0, []uint64{0, 0}},
	} {
		t.Run(name, func(t *testing.T) {
			var all Members
			for _, status := range tc.statuses {
				all = append(all, Member{MemberStatus: status})
			}
			require.Equal(t, tc.leader, all.Leader())
			for i := range all {
				require.Equal(t, tc.lags[i], all.Lag(&all[i]))
			}
		})
	}
}
