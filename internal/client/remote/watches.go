package remote

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/diagnosis"
)

// CountEndedWatches returns how many watches have ended in a cluster since its members started. It
// fails unless each member tells that, at an endpoint or at one of its client URLs. A member to
// which the leader has no connection gets no events, and is left out.
func (c *Client) CountEndedWatches(ctx context.Context, members []*pb.Member) (total int64, err error) {
	urls := slices.Clone(c.URLs)
	for _, m := range members {
		urls = append(urls, m.ClientURLs...)
	}
	slices.Sort(urls)
	urls = slices.Compact(urls)

	// All are asked at once, because a lost machine never answers.
	var reading sync.WaitGroup
	defer reading.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	answers := make(chan diagnosis.Metrics, len(urls))
	for _, url := range urls {
		reading.Go(func() {
			var a diagnosis.Answer
			_ = c.readMetrics(ctx, url, &a) // its member then lacks a page
			answers <- a.Metrics
		})
	}

	// An endpoint may be a load balancer, and an advertised URL may lead to another member. So each
	// page counts for the member that it names.
	pages := map[string]diagnosis.Metrics{}
	for range urls {
		page := <-answers
		pages[page.MemberID()] = page
		if total, err = sumEndedWatches(members, pages); err == nil {
			break
		}
	}
	return total, err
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
