package operations

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// transferCandidate is a voter that may take over from a leader that stops.
type transferCandidate struct {
	id        uint64
	fitness   int       // for membership.Leads
	connected time.Time // since when
	keepsUp   bool
	roundTrip time.Duration // from the leader; 0 if it is unknown
}

// rankCandidates returns the IDs of the candidates, the best one first.
//
// Fitness decides first. Then a voter that keeps up precedes those that are clearly farther away,
// because the clients are probably near the present leader. Otherwise the oldest connection wins.
func rankCandidates(candidates []transferCandidate) (ids []uint64) {
	farther := map[uint64]int{} // how many other candidates are clearly farther away
	for _, c := range candidates {
		for _, other := range candidates {
			isComparable := c.keepsUp && c.roundTrip > 0 && c.fitness == other.fitness
			if isComparable && membership.IsClearlyNearer(c.roundTrip, other.roundTrip) {
				farther[c.id]++
			}
		}
	}

	for _, c := range slices.SortedFunc(slices.Values(candidates), func(a, b transferCandidate) int {
		return cmp.Or(cmp.Compare(b.fitness, a.fitness), cmp.Compare(farther[b.id], farther[a.id]),
			a.connected.Compare(b.connected), cmp.Compare(a.id, b.id))
	}) {
		ids = append(ids, c.id)
	}
	return ids
}

// transferCandidates returns the other voters that are connected, in the order of rankCandidates.
// It blocks for at most a heartbeat interval.
func (o *Operator) transferCandidates(st consensus.Status) []uint64 {
	ctx, cancel := context.WithTimeout(context.Background(), o.HeartbeatInterval)
	defer cancel()
	matches, _ := o.readMatches(ctx) // without them, distances do not count
	roundTrips := o.Forwarder.EarlyRoundTrips()

	var candidates []transferCandidate
	for _, id := range st.Voters {
		since := o.Peers.ActiveSince(id)
		if id == st.ID || since.IsZero() {
			continue
		}
		candidates = append(candidates, transferCandidate{
			id: id, connected: since, roundTrip: roundTrips[id],
			fitness: o.Forwarder.RecheckStart(ctx, id).Fitness(membership.Leads),
			keepsUp: matches[id] > 0 && membership.KeepsUp(st.Commit-min(matches[id], st.Commit)),
		})
	}
	return rankCandidates(candidates)
}

// YieldToFitVoter passes the leadership on if this member leads although a fault excludes that, and
// another voter has no such fault. It blocks until the transfer has ended.
func (o *Operator) YieldToFitVoter(ctx context.Context) {
	st := o.Consensus.Status()
	if st.Lead != st.ID || o.Forwarder.FaultsOf(st.ID).Allow(membership.Leads) {
		return
	}
	if best := o.transferCandidates(st); len(best) > 0 && o.Forwarder.AskFaults(ctx, best[0]).Allow(membership.Leads) {
		_ = o.transferLeadership(best[0]) // the caller tries again
	}
}
