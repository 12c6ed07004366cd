package remote

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
)

// Any URL may be that of a load balancer. So while a member is missing, a URL that answers is asked
// again after repeatPause, up to asksPerMember times for each member.
const (
	repeatPause   = 50 * time.Millisecond
	asksPerMember = 8
)

// CountEndedWatches returns how many watches have ended in a cluster since its members started. It
// fails unless each member tells that, at an endpoint or at one of its client URLs. A member to
// which the leader has no connection gets no events, and is left out.
func (c *Client) CountEndedWatches(ctx context.Context, members []*pb.Member) (int64, error) {
	urls := slices.Clone(c.URLs)
	for _, m := range members {
		urls = append(urls, m.ClientURLs...)
	}
	slices.Sort(urls)
	urls = slices.Compact(urls)

	// All are asked at once, because a lost machine never answers. Each page counts for the member
	// that it names.
	ctx, finish := context.WithCancel(ctx)
	defer finish()
	var mu sync.Mutex
	pages := map[string]diagnosis.Metrics{}
	add := func(page diagnosis.Metrics) {
		mu.Lock()
		defer mu.Unlock()
		pages[page.MemberID()] = page
		if _, err := sumEndedWatches(members, pages); err == nil {
			finish()
		}
	}

	var reading sync.WaitGroup
	for _, url := range urls {
		reading.Go(func() { c.repeatMetrics(ctx, url, asksPerMember*len(members), add) })
	}
	reading.Wait()
	return sumEndedWatches(members, pages)
}

// repeatMetrics passes the metrics at a URL to fn several times. It ends at the first failure.
func (c *Client) repeatMetrics(ctx context.Context, url string, times int, fn func(diagnosis.Metrics)) {
	for range times {
		var a diagnosis.Answer
		if c.readMetrics(ctx, url, &a) != nil {
			return
		}
		fn(a.Metrics)
		if !deadline.Sleep(ctx, repeatPause) {
			return
		}
		c.HTTP.CloseIdleConnections() // a balancer of TCP chooses a member for each connection
	}
}

// sumEndedWatches is CountEndedWatches for the metrics of some members, by their IDs.
func sumEndedWatches(members []*pb.Member, pages map[string]diagnosis.Metrics) (total int64, _ error) {
	var leader diagnosis.Metrics
	for _, page := range pages {
		if page.Value("etcd_server_is_leader") == 1 {
			leader = page
		}
	}

	for _, m := range members {
		id := strconv.FormatUint(m.ID, 16)
		if len(m.ClientURLs) == 0 || leader.Value("etcd_network_active_peers", "Remote", id) == 0 {
			continue
		}

		// etcd and builds before 1.0 count only streams. kube-apiserver has one for each kind.
		ended := pages[id].Value("dolmen_watches_ended_total")
		if !ended.IsKnown() {
			ended = pages[id].Sum("grpc_server_handled_total", "grpc_method", "Watch")
		}
		if !ended.IsKnown() {
			return 0, fmt.Errorf("member %s does not tell how many watches have ended", id)
		}
		total += int64(ended)
	}
	return total, nil
}
