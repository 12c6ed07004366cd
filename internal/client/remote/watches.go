package remote

import (
	"context"
	"fmt"
	"slices"
	"strconv"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/diagnosis"
)

// CountEndedWatches returns how many watches have ended in a cluster since its members started. It
// fails unless each started member tells that, at an endpoint or at one of its client URLs.
func (c *Client) CountEndedWatches(ctx context.Context, members []*pb.Member) (total int64, _ error) {
	// An endpoint may be a load balancer, and an advertised URL may lead to another member. So each
	// page counts for the member that it names.
	counts := map[string]int64{}
	for _, m := range members {
		if len(m.ClientURLs) == 0 {
			continue
		}

		id := strconv.FormatUint(m.ID, 16)
		for _, url := range slices.Concat(m.ClientURLs, c.URLs) {
			if _, isCounted := counts[id]; isCounted {
				break
			}
			var a diagnosis.Answer
			if c.readMetrics(ctx, url, &a) != nil {
				continue
			}
			names, ended := a.Metrics["etcd_server_id"].GetMetric(), a.Metrics.Value("dolmen_watches_ended_total")
			if len(names) > 0 && len(names[0].GetLabel()) > 0 && ended.IsKnown() {
				counts[names[0].GetLabel()[0].GetValue()] = int64(ended)
			}
		}

		count, isCounted := counts[id]
		if !isCounted {
			return 0, fmt.Errorf("member %s does not tell how many watches have ended", id)
		}
		total += count
	}
	return total, nil
}
