package snapshots

import (
	"maps"
	"time"
)

// A voter may be needed for a majority at any time, so it waits only briefly. A read replica waits
// longer, because its snapshots cost the leader as much, and no write depends on it.
const (
	maxVoterPause   = 10 * time.Second
	maxReplicaPause = 5 * time.Minute
)

// backoffs delays the next snapshot for each member that its last one has not brought up to date.
// If the member's network is slower than the writes, no snapshot ever does.
type backoffs map[uint64]backoff

type backoff struct {
	pause time.Duration
	until time.Time

	// target is the index at which the member is up to date: the commit index of the last check. It
	// is 0 before the first check.
	target uint64
}

// recordDelivery begins the pause after a snapshot whose transfer has ended at now. The first pause
// is as long as the transfer, and each further one twice as long as the last.
func (b backoffs) recordDelivery(member uint64, isReplica bool, took time.Duration, now time.Time) {
	longest := maxVoterPause
	if isReplica {
		longest = maxReplicaPause
	}
	pause := min(max(2*b[member].pause, took, checkInterval), longest)
	b[member] = backoff{pause: pause, until: now.Add(pause)}
}

// isPaused reports whether a member must wait for its next snapshot.
func (b backoffs) isPaused(member uint64, now time.Time) bool { return now.Before(b[member].until) }

// forgetCurrent ends the backoff of the members that are up to date, or that this member does not
// lead any more. matches is the result of consensus.Node.Matches.
func (b backoffs) forgetCurrent(matches map[uint64]uint64, commit uint64) {
	maps.DeleteFunc(b, func(member uint64, last backoff) bool {
		match, isLed := matches[member]
		return !isLed || match >= commit || last.target > 0 && match >= last.target
	})
	for member, last := range b {
		last.target = commit
		b[member] = last
	}
}
