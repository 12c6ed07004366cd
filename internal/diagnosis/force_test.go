package diagnosis

import (
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/protocol"
)

// commandsOf returns the commands of a cluster's problems, by the problems' keys.
func commandsOf(c *Cluster) map[string]string {
	commands := map[string]string{}
	for _, f := range c.Diagnose() {
		commands[f.Key] = f.Command
	}
	return commands
}

func TestUsedForce(t *testing.T) {
	for _, test := range []struct {
		page    protocol.StatusPage
		isAlone bool
		want    map[string]string
	}{
		{protocol.StatusPage{AcceptsLoss: true}, false, map[string]string{"force-left": ""}},
		{
			protocol.StatusPage{Force: &protocol.UsedForce{Refused: true}}, false,
			map[string]string{"force-refused": showAsUser},
		},
		{protocol.StatusPage{Force: &protocol.UsedForce{Refused: true, Record: "/f"}}, true,
			map[string]string{"force-refused": "rm {record}", "quorum-lost": "rm {record}", "member-down": ""}},
		{protocol.StatusPage{Force: &protocol.UsedForce{Record: "/f"}}, true,
			map[string]string{"force-left": "", "quorum-lost": "rm {record}", "member-down": ""}},
	} {
		require.Equal(t, test.want, commandsOf(testCluster(func(a []Answer, _ []*pb.Member) {
			test.page.Member = "1"
			a[0].Page, a[0].Serves = &test.page, !test.isAlone
			if test.isAlone {
				a[1] = Answer{Address: a[1].Address, Error: "refused"}
				a[2] = Answer{Address: a[2].Address, Error: "refused"}
			}
		})))
	}
}
