package pod

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"slices"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// shrinkingMember is a member of a cluster with the given peer URLs.
type shrinkingMember struct {
	endingMember
	urls, removed []string
	refusals      int // how many attempts fail at first
}

func (m *shrinkingMember) RemoveNext(_ context.Context, leaves func(membership.Member) bool) error {
	for _, url := range m.urls {
		if slices.Contains(m.removed, url) || !leaves(membership.Member{PeerURLs: []string{url}}) {
			continue
		}
		if m.refusals > 0 {
			m.refusals--
			return membership.ErrTooFewWork
		}
		m.removed = append(m.removed, url)
		return nil
	}
	return membership.ErrShrunk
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

			m := &shrinkingMember{urls: urls, refusals: 1}
			p.FinishScaleDown(t.Context(), m)
			require.Equal(t, c.removed, m.removed)
		})
	}
}

// TestScaleDownTakenBack: a pod that waits for a removal gives it up when replicas is set back.
func TestScaleDownTakenBack(t *testing.T) {
	t.Parallel()
	p := prepare(t, testPods(t, 1, "--pod-release=store")[0])
	var replicas atomic.Int32
	replicas.Store(1)
	serveAPI(t, p, func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprintf(w, `{"spec": {"replicas": %d}}`, replicas.Swap(3))
	})

	m := &shrinkingMember{urls: []string{"http://store-2.store-peers:2380"}, refusals: 1}
	p.FinishScaleDown(t.Context(), m)
	require.Zero(t, m.refusals)
	require.Empty(t, m.removed)
}
