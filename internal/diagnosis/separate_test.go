package diagnosis

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/protocol"
)

// answerOf returns the answer of the member with an ID at the host of that name. It lists some
// members.
func answerOf(cluster string, id uint64, serves bool, listed ...uint64) Answer {
	a := Answer{
		Address:    fmt.Sprint("http://", id),
		IsEndpoint: true,
		Serves:     serves,
		Metrics:    series("etcd_server_has_leader", 1),
		Page:       &protocol.StatusPage{Cluster: cluster, Member: fmt.Sprint(id), Run: fmt.Sprint(id)},
	}
	for _, l := range listed {
		a.List = append(a.List, &pb.Member{ID: l, Name: fmt.Sprint(l), ClientURLs: []string{fmt.Sprint("http://", l)}})
	}
	return a
}

func TestSeparateClusters(t *testing.T) {
	elsewhere := func(a Answer, run string) Answer {
		a.Address, a.Page.Run = a.Address+"b", run
		return a
	}
	listed := func(a Answer) Answer {
		a.IsEndpoint = false
		return a
	}
	for name, test := range map[string]struct {
		answers []Answer
		foreign string
	}{
		"a founder has lost its disk": {
			[]Answer{answerOf("y", 1, true, 1), answerOf("x", 2, true, 1, 2, 3), answerOf("x", 3, true, 1, 2, 3)},
			"http://1",
		},
		"the endpoint decides": {
			[]Answer{
				listed(answerOf("y", 1, true, 1, 3)), answerOf("x", 2, false, 1, 2, 3),
				listed(answerOf("y", 3, true, 1, 3)),
			},
			"http://1 http://3",
		},
		"equal member IDs": {
			[]Answer{answerOf("x", 1, true, 1), elsewhere(answerOf("x", 1, true, 1), "2")},
			"http://1b",
		},
		"one member, two URLs": {
			[]Answer{answerOf("x", 1, true, 1), elsewhere(answerOf("x", 1, true, 1), "1")},
			"",
		},
		"restored one by one": {[]Answer{answerOf("x", 1, true, 1), answerOf("x", 2, true, 2)}, "http://2"},
		"forced, and an old one": {
			[]Answer{answerOf("x", 1, true, 1), answerOf("x", 2, false, 1, 2, 3)},
			"http://2",
		},
		"has missed the new member": {[]Answer{answerOf("x", 1, false, 1, 2, 3), answerOf("x", 4, true, 1, 2, 4)}, ""},
	} {
		var foreign []string
		for _, m := range NewCluster(test.answers, time.Now()).Members {
			if m.IsForeign {
				foreign = append(foreign, m.Address)
			}
		}
		require.Equal(t, test.foreign, strings.Join(foreign, " "), name)
	}
}

// TestRemovedMembersStillAnswer: b and c have not stopped yet. They are not taken for the cluster,
// although they are more, and even if the operator has named only them.
func TestRemovedMembersStillAnswer(t *testing.T) {
	for name, isEndpoint := range map[string]bool{"all endpoints": true, "only those of removed members": false} {
		t.Run(name, func(t *testing.T) {
			c := testCluster(func(a []Answer, list []*pb.Member) {
				for i := range a {
					a[i].Cluster, a[i].Serves = "7", i == 0
				}
				a[0].List, a[0].IsEndpoint = list[:1], isEndpoint
				a[2].Cluster = "" // it has stopped after its metrics
			})

			var sentences []string
			for _, p := range (&Caller{}).Report(c).Problems {
				sentences = append(sentences, p.Sentence)
			}
			require.Equal(t, []string{
				"member b at http://b was removed from the cluster",
				"member c at http://c was removed from the cluster",
			}, sentences)
		})
	}
}
