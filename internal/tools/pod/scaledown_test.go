package pod

import (
	"context"
	"io"
	"net/http"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// shrinkingMember records which of the peer URLs a call of Shrink selects.
type shrinkingMember struct {
	endingMember
	urls, removed []string
}

func (m *shrinkingMember) Shrink(_ context.Context, leaves func(membership.Member) bool) error {
	for _, url := range m.urls {
		if leaves(membership.Member{PeerURLs: []string{url}}) {
			m.removed = append(m.removed, url)
		}
	}
	return nil
}

// TestFinishScaleDown: only a size that the chart allows removes members, and only those of the
// release's pods. tests/chart has the real server.
func TestFinishScaleDown(t *testing.T) {
	t.Parallel()
	urls := []string{
		"http://store-0.store-peers:2380", "http://store-1.store-peers:2380", "https://store-3.store-peers:2380",
		"http://other-4.other-peers:2380", "http://127.0.0.1:2380",
	}
	for name, c := range map[string]struct {
		status  int
		scale   string
		removed []string
	}{
		"one":         {http.StatusOK, `{"spec": {"replicas": 1}, "status": {"replicas": 5}}`, urls[1:3]},
		"three":       {http.StatusOK, `{"spec": {"replicas": 3}}`, urls[2:3]},
		"unchanged":   {http.StatusOK, `{"spec": {"replicas": 5}}`, nil},
		"zero":        {http.StatusOK, `{"spec": {}}`, nil},
		"two":         {http.StatusOK, `{"spec": {"replicas": 2}}`, nil},
		"uninstalled": {http.StatusNotFound, `{"message": "not found"}`, nil},
		"web page":    {http.StatusOK, `<html>`, nil},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			p := prepare(t, testPods(t, 1, "--pod-release=store")[0])
			serveAPI(t, p, func(w http.ResponseWriter, r *http.Request) {
				assert.Equal(t, "/apis/apps/v1/namespaces/space/statefulsets/store/scale", r.URL.Path)
				w.WriteHeader(c.status)
				io.WriteString(w, c.scale)
			})

			m := &shrinkingMember{urls: urls}
			p.FinishScaleDown(t.Context(), m)
			require.Equal(t, c.removed, m.removed)
		})
	}
}
