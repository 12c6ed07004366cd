package diagnosis

import (
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/protocol"
)

func TestRecentEvents(t *testing.T) {
	for name, test := range map[string]struct {
		ages    protocol.Ages
		leaders float64
		want    []string
	}{
		"new cluster": {protocol.Ages{Start: 9, NewLeader: 8}, 1, nil},
		"restart":     {protocol.Ages{Restart: 9, NewLeader: 8}, 1, []string{"recent-restarts"}},
		"election":    {protocol.Ages{NewLeader: 8}, 2, []string{"recent-elections"}},
		"hours ago":   {protocol.Ages{Restart: 1e4, NewLeader: 1e4, BackupGap: 1e4}, 2, []string{"recent-gap"}},
		"days ago":    {protocol.Ages{BackupGap: 1e6}, 1, nil},
	} {
		t.Run(name, func(t *testing.T) {
			c := linkedCluster("", func(a []Answer, _ []*pb.Member) {
				a[1].Page.Ages = test.ages
				a[1].Metrics["etcd_server_leader_changes_seen_total"] = series("x", test.leaders)["x"]
			})
			var keys []string
			for _, f := range c.Diagnose() {
				require.Equal(t, Note, f.Severity)
				keys = append(keys, f.Key)
			}
			require.Equal(t, test.want, keys)
			require.Len(t, c.Tolerance().MayStop, 3)
		})
	}
}
