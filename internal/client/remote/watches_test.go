package remote

import (
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/common/expfmt"
	"github.com/prometheus/common/model"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/diagnosis"
)

func TestSumEndedWatches(t *testing.T) {
	const (
		counts   = "dolmen_watches_ended_total 3\n"
		leads    = "etcd_server_is_leader 1\n"
		isCut    = "etcd_network_active_peers{Remote=\"b\"} 0\n"
		isLinked = "etcd_network_active_peers{Remote=\"b\"} 1\n"
		streams  = `grpc_server_handled_total{grpc_method="Watch",grpc_code="Canceled"} 10
grpc_server_handled_total{grpc_method="Watch",grpc_code="Unavailable"} 20
grpc_server_handled_total{grpc_method="Put",grpc_code="OK"} 400
`
		unknown = -1
	)
	members := []*pb.Member{{ID: 0xa, ClientURLs: []string{"a"}}, {ID: 0xb, ClientURLs: []string{"b"}}, {ID: 0xc}}
	for name, c := range map[string]struct {
		a, b string
		want int64
	}{
		"both answer":              {counts, counts + streams, 6},
		"an etcd member":           {counts, streams, 33},
		"down":                     {counts + leads + isCut, "", 3},
		"cut off, but answering":   {counts + leads + isCut, counts, 3},
		"only we cannot reach it":  {counts + leads + isLinked, "", unknown},
		"only a follower lacks it": {counts + isCut, "", unknown},
		"the leader does not tell": {counts + leads, "", unknown},
	} {
		t.Run(name, func(t *testing.T) {
			pages := map[string]diagnosis.Metrics{}
			for id, text := range map[string]string{"a": c.a, "b": c.b} {
				parser := expfmt.NewTextParser(model.UTF8Validation)
				page, err := parser.TextToMetricFamilies(strings.NewReader(text))
				require.NoError(t, err)
				pages[id] = page
			}

			total, err := sumEndedWatches(members, pages)
			if c.want == unknown {
				require.ErrorContains(t, err, "member b")
				return
			}
			require.NoError(t, err)
			require.Equal(t, c.want, total)
		})
	}
}

// TestCountBehindBalancer: each connection to the only URL reaches the next member.
func TestCountBehindBalancer(t *testing.T) {
	var connections atomic.Int64
	balancer := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		id := connections.Load()%3 + 1
		fmt.Fprintf(w, "etcd_server_id{server_id=\"%d\"} 1\ndolmen_watches_ended_total %d\n", id, 10*id)
	}))
	balancer.Config.ConnState = func(_ net.Conn, state http.ConnState) {
		if state == http.StateNew {
			connections.Add(1)
		}
	}
	balancer.Start()
	defer balancer.Close()

	c, err := NewClient(&Access{Endpoints: []string{balancer.URL}, Timeout: time.Minute})
	require.NoError(t, err)
	defer c.Close()
	total, err := c.CountEndedWatches(t.Context(),
		[]*pb.Member{{ID: 1, ClientURLs: c.URLs}, {ID: 2, ClientURLs: c.URLs}, {ID: 3, ClientURLs: c.URLs}})
	require.NoError(t, err)
	require.EqualValues(t, 60, total)
}
