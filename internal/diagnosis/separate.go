package diagnosis

import (
	"cmp"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/client/pkg/v3/types"
)

// separateClusters divides answers into those of the cluster that the operator means, and those of
// other clusters. In own, the most current answers come first. Silent answers, which have no member
// ID, go to the end of own or are dropped. The function reorders answers.
func separateClusters(answers []Answer) (own, foreign []Answer) {
	// The most current answers are from members that serve reads and have applied the most entries.
	slices.SortStableFunc(answers, func(a, b Answer) int {
		const applied = "etcd_server_proposals_applied_total"
		return cmp.Or(compareBool(b.Serves, a.Serves), cmp.Compare(b.Metrics.Value(applied), a.Metrics.Value(applied)),
			cmp.Compare(a.Address, b.Address))
	})
	for i := range answers {
		answers[i].wasRemoved = slices.ContainsFunc(answers, answers[i].isDroppedBy)
	}
	clusters, silent := groupByCluster(answers)
	if len(clusters) == 0 {
		return silent, nil // there is no cluster to choose, so keep all answers
	}

	// The operator means a cluster that answers at one of the named endpoints. Among several, the
	// cluster with the most answering members is chosen. Removed members answer for a moment longer,
	// and must not be taken for the cluster that they have left.
	hasMember := func(cluster []Answer) bool {
		return slices.ContainsFunc(cluster, func(a Answer) bool { return !a.wasRemoved })
	}
	hasEndpoint := func(cluster []Answer) bool {
		return slices.ContainsFunc(cluster, func(a Answer) bool { return a.IsEndpoint })
	}
	slices.SortStableFunc(clusters, func(a, b []Answer) int {
		return cmp.Or(compareBool(hasMember(b), hasMember(a)), compareBool(hasEndpoint(b), hasEndpoint(a)),
			cmp.Compare(countMembers(b), countMembers(a)))
	})
	own, foreign = clusters[0], slices.Concat(clusters[1:]...)

	// The silent answers have no member ID, so they belong to no cluster yet. Add one to own if the
	// operator has named its address, or if the chosen cluster lists that address. The remaining
	// addresses are from the lists of other clusters, and are dropped.
	list := firstList(own)
	for _, a := range silent {
		isListed := slices.ContainsFunc(list, func(l *pb.Member) bool {
			return slices.Contains(l.GetClientURLs(), a.Address)
		})
		if a.IsEndpoint || isListed {
			own = append(own, a)
		}
	}
	return own, foreign
}

// groupByCluster groups the answers by the cluster that they come from. Each answer joins the first
// group with whose answers it can share a cluster, or else begins a new group. Answers without a
// member's ID, such as those of addresses at which no member runs, are returned as silent.
func groupByCluster(answers []Answer) (clusters [][]Answer, silent []Answer) {
	for _, a := range answers {
		if a.ID == "" {
			silent = append(silent, a)
			continue
		}

		contradicts := func(other Answer) bool { return a.contradicts(&other) }
		fits := func(cluster []Answer) bool { return !slices.ContainsFunc(cluster, contradicts) }
		if at := slices.IndexFunc(clusters, fits); at >= 0 {
			clusters[at] = append(clusters[at], a)
		} else {
			clusters = append(clusters, []Answer{a})
		}
	}
	return clusters, silent
}

// firstList returns the list of members in the first answer that has one, or nil.
func firstList(answers []Answer) []*pb.Member {
	for _, a := range answers {
		if a.List != nil {
			return a.List
		}
	}
	return nil
}

// countMembers returns the number of different members that have given the answers of one cluster.
func countMembers(answers []Answer) int {
	ids := map[string]bool{}
	for _, a := range answers {
		ids[a.ID] = true
	}
	return len(ids)
}

// contradicts reports whether two answers cannot be from the same cluster. Equal IDs do not prove
// that they are: machines with the same flags, or restored from the same backup, get the same IDs.
func (a *Answer) contradicts(b *Answer) bool {
	switch {
	case a.namesOtherCluster(b):
		return true
	case a.ID == b.ID:
		return !a.isSameProcess(b)
	}
	// The list of a member that serves no linearizable reads may be outdated.
	aLacks, bLacks := a.lacks(b.ID), b.lacks(a.ID)
	return aLacks && (a.Serves || bLacks) || bLacks && b.Serves
}

// isDroppedBy reports whether a still lists b, while only b serves and no longer lists a.
func (a *Answer) isDroppedBy(b Answer) bool {
	return a.ID != "" && !a.namesOtherCluster(&b) && !a.Serves && b.Serves && b.lacks(a.ID) && !a.lacks(b.ID)
}

// namesOtherCluster reports whether two answers have different cluster IDs. A member that stops
// between two requests may have told none.
func (a *Answer) namesOtherCluster(b *Answer) bool {
	return a.Cluster != "" && b.Cluster != "" && a.Cluster != b.Cluster
}

// isSameProcess reports whether one running member may have given both answers.
func (a *Answer) isSameProcess(b *Answer) bool {
	if a.Page != nil && b.Page != nil {
		return a.Page.Run == b.Page.Run
	}
	const started = "process_start_time_seconds"
	aStart, bStart := a.Metrics.Value(started), b.Metrics.Value(started)
	return a.ID == b.ID && (aStart == bStart || !aStart.IsKnown() || !bStart.IsKnown())
}

// lacks reports whether the answering member knows its cluster, and no member with an ID in it.
func (a *Answer) lacks(id string) bool {
	number, err := types.IDFromString(id)
	return a.knownIDs != nil && (err != nil || !a.knownIDs[number])
}

// findKnownIDs returns the IDs of the members in the answer's list, or else in its metrics. It
// returns nil if neither has them.
func (a *Answer) findKnownIDs() map[types.ID]bool {
	list := a.List
	if list == nil {
		list = a.Metrics.members()
	}
	if list == nil {
		return nil
	}

	ids := make(map[types.ID]bool, len(list))
	for _, m := range list {
		ids[types.ID(m.GetID())] = true
	}
	return ids
}
