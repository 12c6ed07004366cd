package diagnosis

import (
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/protocol"
)

func TestNewAddresses(t *testing.T) {
	// In this cluster, a and b have moved.
	moved := func(change func([]Answer)) *Cluster {
		return testCluster(func(a []Answer, list []*pb.Member) {
			for i := range a {
				list[i].PeerURLs = []string{"http://old" + a[i].ID}
				a[i].Page = &protocol.StatusPage{Member: a[i].ID, Move: &protocol.Move{URL: "http://new" + a[i].ID}}
				a[i].Serves = false
				a[i].Metrics["etcd_server_has_leader"] = series("x", 0)["x"]
			}
			a[2].Page.Move = nil
			change(a)
		})
	}

	c := moved(func([]Answer) {})
	require.Len(t, c.Diagnose(), 1, "no firewall is blamed")
	require.Contains(t, commandsOf(c)["new-addresses"], "{new-peer-urls}")
	require.Equal(t, "1=http://new1,2=http://new2,3=http://old3", c.NewPeerURLs().Value)
	require.Contains(t, c.DescribeMoves(), "b is stored at http://old2 and runs at http://new2")

	c = moved(func(a []Answer) { a[0].Page.Move.URL = "" })
	require.Equal(t, map[string]string{"new-addresses": showAsUser}, commandsOf(c))

	c = moved(func(a []Answer) {
		a[1] = Answer{Address: a[1].Address, Error: "no route"}
		a[2] = Answer{Address: a[2].Address, Error: "no route"}
	})
	require.Equal(t, map[string]string{"new-addresses": ""}, commandsOf(c))

	c = moved(func(a []Answer) { a[2].Serves = true })
	require.Contains(t, commandsOf(c)["new-address"], "member update")
	require.NotContains(t, commandsOf(c), NoLeader)
}

func TestNoMoveLeadsToHTTP(t *testing.T) {
	// These members have lost their cluster key, and run at url plus their ID.
	opened := func(url string, serves bool) *Cluster {
		return testCluster(func(a []Answer, list []*pb.Member) {
			for i := range a {
				list[i].PeerURLs = []string{"https://peer" + a[i].ID}
				a[i].Page = &protocol.StatusPage{Member: a[i].ID, Move: &protocol.Move{URL: url + a[i].ID}}
				if a[i].Serves = serves; !serves {
					a[i].Metrics["etcd_server_has_leader"] = series("x", 0)["x"]
				}
			}
		})
	}

	for _, c := range []*Cluster{opened("http://peer", false), opened("http://peer", true)} {
		require.Equal(t, map[string]string{"tls-lost": ""}, commandsOf(c))
		require.Equal(t, Critical, c.Diagnose()[0].Severity)
		require.NotContains(t, c.NewPeerURLs().Value, "http:")
	}
	require.Equal(t, Note, opened("http://127.0.0.1:", true).Diagnose()[0].Severity)
	require.Contains(t, commandsOf(opened("https://new", false)), "new-addresses")
}
