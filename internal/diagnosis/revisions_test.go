package diagnosis

import (
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/protocol"
)

func TestDifferentRevisions(t *testing.T) {
	c := testCluster(nil)
	c.Members[2].StaleRead = &StaleRead{Revision: 6, Ahead: c.Members[1], AheadRevision: 7}
	found := c.Diagnose()
	require.Len(t, found, 1)
	require.Equal(t, "revisions-differ", found[0].Key)
	require.Equal(t, "c has revision 6 where b has 7", c.describeDifferentRevisions())
}

func TestComparable(t *testing.T) {
	for name, test := range map[string]struct {
		change func([]Answer, []*pb.Member)
		want   string
	}{
		"all":        {nil, "abc"},
		"no read":    {func(a []Answer, _ []*pb.Member) { a[0].Serves = false }, "bc"},
		"forwards":   {func(a []Answer, _ []*pb.Member) { a[1].Page = &protocol.StatusPage{Member: "2", Forwards: true} }, "ac"},
		"other URL":  {func(a []Answer, _ []*pb.Member) { a[0].Address = "http://balancer" }, "bc"},
		"shared URL": {func(_ []Answer, l []*pb.Member) { l[0].ClientURLs = []string{"http://a", "http://c"} }, "ab"},
	} {
		t.Run(name, func(t *testing.T) {
			got := ""
			for _, m := range testCluster(test.change).Comparable() {
				got += m.Name
			}
			require.Equal(t, test.want, got)
		})
	}
}
