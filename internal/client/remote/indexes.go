package remote

import (
	"context"
	"errors"
	"maps"
	"slices"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/protocol"
)

// The metrics from which the lag of a member follows.
const (
	commitMetric  = "etcd_server_proposals_committed_total"
	appliedMetric = "etcd_server_proposals_applied_total"
)

// alignIndexes replaces the log indexes in the answers by those of one moment. A survey asks its
// endpoints several round trips before the members that they list, so under writes the endpoints
// would seem to lag. alignIndexes asks all members at once, on the connections that are open by
// now.
//
// It asks none if their commit indexes are equal. It changes nothing unless all answer again,
// because a member whose index stayed old would seem to lag even more.
//
// Read replicas are not asked again, because they can be many and far away. Their indexes advance
// as far as the highest commit index has, so that each keeps the lag of its first answer.
func (c *Client) alignIndexes(ctx context.Context, answers []diagnosis.Answer) {
	var asked, replicas []diagnosis.Answer // they share their Metrics with answers
	for _, a := range answers {
		switch {
		case !a.Metrics.Value(commitMetric).IsKnown():
		case a.Metrics.Value(protocol.ReplicaMetric) > 0:
			replicas = append(replicas, a)
		default:
			asked = append(asked, a)
		}
	}
	differs := func(a diagnosis.Answer) bool {
		return a.Metrics.Value(commitMetric) != asked[0].Metrics.Value(commitMetric)
	}
	if !slices.ContainsFunc(asked, differs) {
		return
	}

	again, errs := make([]diagnosis.Answer, len(asked)), make([]error, len(asked))
	chans.Each(asked, func(i int, a diagnosis.Answer) { errs[i] = c.readMetrics(ctx, a.Address, &again[i]) })
	if errors.Join(errs...) != nil {
		return
	}

	advance := findHighestCommit(again) - findHighestCommit(asked)
	for _, a := range replicas {
		maps.Copy(a.Metrics, diagnosis.NewMetrics(map[string]float64{
			commitMetric:  float64(a.Metrics.Value(commitMetric) + advance),
			appliedMetric: float64(a.Metrics.Value(appliedMetric) + advance),
		}))
	}
	for i, a := range asked {
		a.Metrics[commitMetric] = again[i].Metrics[commitMetric]
		a.Metrics[appliedMetric] = again[i].Metrics[appliedMetric]
	}
}

func findHighestCommit(answers []diagnosis.Answer) (highest protocol.Number) {
	for _, a := range answers {
		highest = max(highest, a.Metrics.Value(commitMetric))
	}
	return highest
}
