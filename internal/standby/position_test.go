package standby

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/state/site"
)

func TestCheckSource(t *testing.T) {
	for _, tc := range []struct {
		want   string
		change func(own *site.Record, p *position)
	}{
		{"", func(_ *site.Record, p *position) { p.Index, p.Revision = p.Index+1e9, p.Revision+1e9 }},
		{"", func(_ *site.Record, p *position) { p.Term, p.Voters = 6, []uint64{1, 2, 4} }},
		{"", func(_ *site.Record, p *position) { p.Index, p.Voters = 0, nil }},
		{"is now cluster b", func(_ *site.Record, p *position) { p.Cluster = 11 }},
		{"from revision 100 to 99", func(_ *site.Record, p *position) { p.Revision-- }},
		{"raft log", func(_ *site.Record, p *position) { p.Term-- }},
		{"raft log", func(_ *site.Record, p *position) { p.Index-- }},
		{"jumped", func(_ *site.Record, p *position) { p.Revision += 1e9 }},
		{"force-new-cluster", func(_ *site.Record, p *position) { p.Term, p.Voters = 6, []uint64{1} }},
		{"founded anew", func(own *site.Record, _ *position) { own.Other.ID = "A" }},
		{"founded anew", func(own *site.Record, _ *position) { own.Epoch = 1 }},
		{"", func(own *site.Record, _ *position) { own.Epoch, own.Canceled = 1, 1 }},
		{"drill", func(_ *site.Record, p *position) { p.Record.Role = site.Drill }},
		{"disaster", func(_ *site.Record, p *position) { p.Record.JumpedTo = 1e9 }},
		{"", func(own *site.Record, p *position) { // the other site catches up in a switch
			own.Other.ID, own.Epoch, own.Following.HasYielded = "A", 1, true
			p.Record, p.Revision = site.Record{ID: "A", Role: site.Standby}, 90
		}},
	} {
		p := &position{Cluster: 10, Term: 5, Revision: 100, Index: 200, Voters: []uint64{1, 2, 3}}
		own := &site.Record{ID: "B", Role: site.Standby}
		adoptPosition(own, p, time.Now())
		tc.change(own, p)

		if err := checkSource(own, 100, p); tc.want == "" {
			require.NoError(t, err)
		} else {
			require.ErrorContains(t, err, tc.want)
			require.ErrorAs(t, err, new(*divergedError))
		}
	}
}

// TestReachable: the login for the other site goes to no advertised URL without TLS if there is one
// with it.
func TestReachable(t *testing.T) {
	plain, both := []string{"http://a:1"}, []string{"http://a:1", "https://a:2"}
	choose := func(known, advertised []string, login string) []string {
		r := &site.Record{Other: site.Address{Cluster: 1, Endpoints: known}}
		return reachable(r, site.Address{Cluster: 1, Endpoints: advertised}, login).Endpoints
	}
	require.Equal(t, []string{"https://a:2"}, choose(nil, both, "root:secret"))
	require.Equal(t, both, choose(nil, both, ""))
	require.Equal(t, plain, choose(nil, plain, "root:secret"))
	require.Equal(t, plain, choose(plain, both, "root:secret"), "the operator's")
}
