package diagnosis

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// describeDistances sets the round trips of all members. Either member of a pair can tell theirs,
// so those of an etcd member are known too.
func (c *Cluster) describeDistances() {
	answering := slices.DeleteFunc(c.own(), func(m *Member) bool { return m.Error != "" || m.Listed == nil })
	for _, m := range answering {
		m.RoundTrips = map[string]Number{}
		for _, other := range answering {
			if told := slices.Concat(m.toldRoundTrip(other), other.toldRoundTrip(m)); len(told) > 0 {
				m.RoundTrips[other.ID] = Number(slices.Min(told))
			}
		}
	}

	for _, leader := range answering {
		if leader.Role == LeaderRole {
			for _, m := range answering {
				m.readTrip = m.roundTripTo(leader)
			}
			leader.readTrip = c.majorityTrip(leader)
		}
	}
}

// toldRoundTrip returns the seconds of a round trip to another member, if m has measured them.
func (m *Member) toldRoundTrip(other *Member) []float64 {
	if m.page().RoundTrips[other.ID] <= 0 {
		return nil
	}
	return []float64{m.Page.RoundTrips[other.ID]}
}

// roundTripTo returns the round trip to another member, or 0 if it is unknown.
func (m *Member) roundTripTo(other *Member) time.Duration {
	return time.Duration(float64(m.RoundTrips[other.ID]) * float64(time.Second))
}

// majorityTrip returns the round trip in which a voter reaches a majority of the voters. It is 0 if
// that needs no other voter, if too few answer, or if the distance to one of them is unknown.
func (c *Cluster) majorityTrip(m *Member) time.Duration {
	voters := c.Voters()
	var trips []time.Duration
	for _, other := range voters {
		if other != m && other.Error == "" {
			trips = append(trips, m.roundTripTo(other))
		}
	}
	slices.Sort(trips)

	needed := membership.Quorum(len(voters)) - 1 // m is a part of the majority
	if needed == 0 || len(trips) < needed || trips[0] == 0 {
		return 0
	}
	return trips[needed-1]
}

// findNearerVoter returns the fit voter that is nearest to a majority, if it is clearly nearer than
// the leader. Otherwise it returns nil.
func (c *Cluster) findNearerVoter(leader *Member) *Member {
	nearer := slices.DeleteFunc(c.Voters(), func(m *Member) bool {
		trip := c.majorityTrip(m)
		isFit := m.Serves && m.Faults().Allow(membership.Leads)
		return !isFit || trip == 0 || !membership.IsClearlyNearer(trip, c.majorityTrip(leader))
	})
	if len(nearer) == 0 {
		return nil
	}
	return slices.MinFunc(nearer, func(a, b *Member) int { return cmp.Compare(c.majorityTrip(a), c.majorityTrip(b)) })
}

// formatRoundTrip returns "" for 0, which stands for an unknown round trip.
func formatRoundTrip(d time.Duration) string {
	if d == 0 {
		return ""
	}
	return fmt.Sprintf("%.1f ms", max(d.Seconds()*1000, 0.1))
}
