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
