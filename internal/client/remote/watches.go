package remote

import (
	"context"
	"fmt"
	"slices"
	"strconv"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/diagnosis"
)

// Watches are the numbers of watches of some members.
type Watches struct {
	Open    int
	Streams int // that clients have opened since the members started
}

// CountWatches adds up the watches of a cluster. It fails unless the metrics of each started member
// can be read, at an endpoint or at one of the member's client URLs.
func (c *Client) CountWatches(ctx context.Context, members []*pb.Member) (total Watches, _ error) {
	// An endpoint may be a load balancer, and an advertised URL may lead to another member. So each
	// page counts for the member that it names.
	counts := map[string]Watches{}
	for _, m := range members {
		if len(m.ClientURLs) == 0 {
			continue
		}

		id := strconv.FormatUint(m.ID, 16)
		for _, url := range slices.Concat(m.ClientURLs, c.URLs) {
			if _, isCounted := counts[id]; isCounted {
				break
			}
			if member, count, ok := c.readWatches(ctx, url); ok {
				counts[member] = count
			}
		}

		count, isCounted := counts[id]
		if !isCounted {
			return Watches{}, fmt.Errorf("the metrics of member %s cannot be read", id)
		}
		total.Open += count.Open
		total.Streams += count.Streams
	}
	return total, nil
}

// readWatches returns the ID of the member at a URL, and its watches.
func (c *Client) readWatches(ctx context.Context, url string) (id string, count Watches, ok bool) {
	var a diagnosis.Answer
	if c.readMetrics(ctx, url, &a) != nil {
		return "", count, false
	}

	names, open := a.Metrics["etcd_server_id"].GetMetric(), a.Metrics.Value("etcd_debugging_mvcc_watcher_total")
	if len(names) == 0 || len(names[0].GetLabel()) == 0 || !open.IsKnown() {
		return "", count, false
	}

	count.Open = int(open)
	if streams := a.Metrics.Value("grpc_server_started_total", "grpc_method", "Watch"); streams.IsKnown() {
		count.Streams = int(streams)
	}
	return names[0].GetLabel()[0].GetValue(), count, true
}
