package start

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

func TestPeerVersionRules(t *testing.T) {
	var (
		silent    = PeerVersion{}
		old       = PeerVersion{Server: "3.5.21", Cluster: "3.5.0"}
		upgrading = PeerVersion{Server: "3.6.5", Cluster: "3.5.0"}
		upgraded  = PeerVersion{Server: "3.6.5", Cluster: "3.6.0"}
		swapped   = PeerVersion{Server: "3.7.5", Cluster: "3.5.0"}
		learner   = PeerVersion{Server: "3.5.21", Member: membership.Member{IsLearner: true}}
	)
	for _, tc := range []struct {
		others            []PeerVersion
		converts, staysUp bool
	}{
		{nil, true, true},
		{[]PeerVersion{silent, swapped, upgraded}, true, true},
		{[]PeerVersion{silent, old}, false, true},
		{[]PeerVersion{upgrading, upgrading}, false, true},
		{[]PeerVersion{learner}, false, true},
		{[]PeerVersion{old}, false, false},
		{[]PeerVersion{old, old}, false, false},
	} {
		require.Equal(t, tc.converts, CheckPeerVersions(tc.others) == nil, tc.others)
		require.Equal(t, tc.staysUp, CheckMajorityVersions(tc.others) == nil, tc.others)
	}
}

func TestPeerVersionOfAnotherCluster(t *testing.T) {
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/version" {
			fmt.Fprint(w, `{"etcdserver":"3.5.21","etcdcluster":"3.5.0"}`)
			return
		}
		w.Header().Set(peers.ClusterHeader, "7")
		fmt.Fprint(w, `[{"id":2,"peerURLs":["http://127.0.0.1:1"]}]`)
	}))
	defer s.Close()
	client := peers.NewClient(zap.NewNop(), time.Minute, nil)
	defer client.CloseIdleConnections()

	m := membership.Member{ID: 2, PeerURLs: []string{s.URL}}
	require.True(t, askVersion(t.Context(), client, 7, m).isOld())
	require.ErrorContains(t, askVersion(t.Context(), client, 8, m).Err, "another cluster")
	require.Empty(t, AskVersions(t.Context(), client, Identity{Member: 2}, []membership.Member{m}))
}
