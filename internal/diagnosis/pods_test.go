package diagnosis

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// TestAdviceForPods: only if the last pods of the chart are missing, the advice is about replicas.
func TestAdviceForPods(t *testing.T) {
	for _, c := range []struct {
		url     string
		missing []int
		want    bool
	}{
		{"https://my-store-%d.my-store-peers:2380", []int{1, 2}, true},
		{"http://dolmen-%d.dolmen-peers:2380", []int{0, 1}, false},
		{"http://dolmen-%d.dolmen-peers:2380", []int{1}, false},
		{"http://dolmen-%d.dolmen-peers:2380", []int{2}, false},
		{"http://etcd-%d.example.com:2380", []int{1, 2}, false},
	} {
		findings := testCluster(func(answers []Answer, list []*pb.Member) {
			for i, m := range list {
				m.PeerURLs = []string{fmt.Sprintf(c.url, i)}
				answers[i].Serves = len(c.missing) == 1
			}
			for _, i := range c.missing {
				answers[i] = Answer{Address: answers[i].Address, Error: "no such host"}
			}
		}).Diagnose()

		require.NotEmpty(t, findings)
		for _, f := range findings {
			isAdapted := strings.HasPrefix(f.Advice, "If replicas was reduced, set it back to 3:")
			require.Equal(t, c.want, isAdapted, "%v: %s", c, f.Advice)
		}
	}
}

// TestNoRemovalBesideCorruptPod: the cluster would refuse it.
func TestNoRemovalBesideCorruptPod(t *testing.T) {
	for _, kind := range []string{"NOSPACE", "CORRUPT"} {
		c := testCluster(func(a []Answer, list []*pb.Member) {
			for i, m := range list {
				m.PeerURLs = []string{fmt.Sprintf("http://dolmen-%d.dolmen-peers:2380", i+1)}
			}
			a[0].Metrics["etcd_debugging_server_alarms"] = series("x", 1, "server_id", "1", "alarm_type", kind)["x"]
			a[2] = Answer{Address: a[2].Address, Error: "no such host"}
		})
		p := explainMemberDown(c, c.Members[2])
		require.Equal(t, kind != "CORRUPT", strings.Contains(p.Command, "cluster remove"), kind)
	}
}
