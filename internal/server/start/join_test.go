package start

import (
	"context"
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// TestJoinBesideLearners: a learner that lags does not fail the start of a new member, and is not
// asked for what a voter can tell.
func TestJoinBesideLearners(t *testing.T) {
	var members []membership.Member
	var learnerRequests atomic.Int64
	serve := func(isLearner bool) []string {
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			known := members
			if isLearner {
				known = members[:2]
				learnerRequests.Add(1)
			}
			w.Header().Set(peers.ClusterHeader, "7")
			var answer any = known
			if r.URL.Path == "/version" {
				answer = map[string]string{"etcdserver": "3.7.0", "etcdcluster": "3.7.0"}
			}
			assert.NoError(t, json.NewEncoder(w).Encode(answer))
		}))
		t.Cleanup(server.Close)
		return []string{server.URL}
	}
	members = []membership.Member{
		{ID: 1, PeerURLs: serve(true), IsLearner: true},
		{ID: 2, PeerURLs: serve(false)},
		{ID: 3, PeerURLs: []string{"http://127.0.0.1:1"}, IsLearner: true},
	}
	client := peers.NewClient(zap.NewNop(), time.Minute, nil)
	s := Starter{Config: config.Default(), Logger: zap.NewNop(), Client: client}
	defer s.Client.CloseIdleConnections()

	require.NoError(t, s.checkVersions(t.Context(), members, 3))
	require.Zero(t, learnerRequests.Load())

	running, err := s.findCluster(t.Context(), config.InitialCluster{Self: members[2], Members: members})
	require.NoError(t, err)
	require.Len(t, running.members, 3)
	require.Zero(t, learnerRequests.Load())
}

// TestJoinAsksInParallel: a silent member costs a joining one no time, and one that lags does not
// decide.
func TestJoinAsksInParallel(t *testing.T) {
	var members []membership.Member
	silentIsAsked, laggingHasAnswered := make(chan struct{}), make(chan struct{})
	await := func(r *http.Request, event chan struct{}) {
		select {
		case <-event:
		case <-r.Context().Done():
		}
	}
	answer := func(w http.ResponseWriter, known []membership.Member) {
		w.Header().Set(peers.ClusterHeader, "7")
		assert.NoError(t, json.NewEncoder(w).Encode(known))
	}
	for i, handler := range []http.HandlerFunc{
		func(_ http.ResponseWriter, r *http.Request) {
			close(silentIsAsked)
			await(r, nil)
		},
		func(w http.ResponseWriter, r *http.Request) {
			await(r, silentIsAsked)
			answer(w, members[:3])
			close(laggingHasAnswered)
		},
		func(w http.ResponseWriter, r *http.Request) {
			await(r, laggingHasAnswered)
			answer(w, members)
		},
	} {
		server := httptest.NewServer(handler)
		t.Cleanup(server.Close)
		members = append(members, membership.Member{ID: uint64(i + 1), PeerURLs: []string{server.URL}})
	}
	members = append(members, membership.Member{ID: 4, PeerURLs: []string{"http://127.0.0.1:1"}})
	client := peers.NewClient(zap.NewNop(), time.Minute, nil)
	s := Starter{Config: config.Default(), Logger: zap.NewNop(), Client: client}
	defer s.Client.CloseIdleConnections()

	ctx, cancel := context.WithTimeout(t.Context(), joinTimeout/2)
	defer cancel()
	running, err := s.findCluster(ctx, config.InitialCluster{Self: members[3], Members: members})
	require.NoError(t, err)
	require.NoError(t, ctx.Err())
	require.Len(t, running.members, 4)
}
