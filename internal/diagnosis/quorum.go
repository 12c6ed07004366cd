package diagnosis

import "slices"

// Voters describes which voters of a cluster can do their part, and which are connected. Members
// and "dolmen status" fill it from different sources, and draw the same conclusions from it.
type Voters struct {
	// Count is the number of all voters.
	Count int
	// Sound has the IDs of the voters that follow a leader and can store new data.
	Sound []string
	// AreLinked reports whether two different sound voters are connected in both directions.
	AreLinked func(a, b string) bool
}

func (v Voters) majority() int { return v.Count/2 + 1 }

// Possible returns the failure tolerance that the number of voters permits.
func (v Voters) Possible() int { return max(v.Count-v.majority(), 0) }

// TakesWritesWithout reports whether the cluster takes writes after some voters have failed. It
// needs a sound voter as its leader that is connected to a majority of sound voters.
func (v Voters) TakesWritesWithout(failed ...string) bool {
	rest := slices.DeleteFunc(slices.Clone(v.Sound), func(id string) bool { return slices.Contains(failed, id) })
	return slices.ContainsFunc(rest, func(leader string) bool { return v.countReached(leader, rest) >= v.majority() })
}

// countReached returns how many of some voters are the leader, or are connected to it.
func (v Voters) countReached(leader string, among []string) (n int) {
	for _, id := range among {
		if id == leader || v.AreLinked(leader, id) {
			n++
		}
	}
	return n
}

// Tolerance returns how many voters may fail, whichever they are, before writes stop. It is 0 if
// they have stopped already.
func (v Voters) Tolerance() int {
	// Each failure costs any leader at most one vote, so the worst connected voter gives a lower
	// bound. With all links intact that is the result, and no combination needs to be tried.
	most := len(v.Sound) - v.majority()
	tolerance := most
	for _, id := range v.Sound {
		tolerance = min(tolerance, v.countReached(id, v.Sound)-v.majority())
	}

	for tolerance = max(tolerance, 0); tolerance < most && v.survivesAny(tolerance+1, nil, v.Sound); {
		tolerance++
	}
	return tolerance
}

// survivesAny reports whether writes go on without the failed voters and any n of the candidates.
func (v Voters) survivesAny(n int, failed, candidates []string) bool {
	if n == 0 {
		return v.TakesWritesWithout(failed...)
	}
	for i, id := range candidates {
		if !v.survivesAny(n-1, append(slices.Clip(failed), id), candidates[i+1:]) {
			return false
		}
	}
	return true
}
