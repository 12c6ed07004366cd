package repair

import (
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/diagnosis"
)

// TestMayBeNamed: the name of a member stands for its host only if its addresses are hidden.
func TestMayBeNamed(t *testing.T) {
	const url = "http://dolmen-3.dolmen-peers:2380"
	for _, c := range []struct {
		name, text string
		peerURLs   []string
		want       bool
	}{
		{"other", url, []string{url}, true},
		{"dolmen-3", url, []string{"http://dolmen-1.dolmen-peers:2380"}, false},
		{"dolmen-3", url, nil, true},
		{"dolmen-3-2", url, nil, true},
		{"dolmen-30", url, nil, false},
		{"dolmen-3", "dolmen-3", nil, true},
		{"dolmen-3", "dolmen", nil, false},
	} {
		m := &diagnosis.Member{Name: c.name, Listed: &pb.Member{ID: 1, PeerURLs: c.peerURLs}}
		require.Equal(t, c.want, mayBeNamed(m, c.text), "%v", c)
	}
}

// TestQualifyPodName: only the name of a member's pod gets the domain of the namespace.
func TestQualifyPodName(t *testing.T) {
	const inPod = "nameserver 10.96.0.10\nsearch space.svc.example svc.example example\noptions ndots:5\n"
	require.Equal(t, "a-3.a-peers.space.svc.example.", qualifyPodName("a-3.a-peers", inPod))
	require.Equal(t, "a-3.a-peers", qualifyPodName("a-3.a-peers", "search example\n"))
	require.Equal(t, "m1.example", qualifyPodName("m1.example", inPod))
}
