// Package scale has the revisions to which a cluster jumps in a restore, a forced start, a failover
// or a drill. The clock chooses them, so that no revision is used twice.
package scale

import "time"

// The distances between revisions.
const (
	// MaxLead is more than any member lags behind its cluster.
	MaxLead = 100_000_000

	// Step is a bound for the writes that clients have seen and a backup has not. It is the number
	// that etcd's documentation recommends. A drill jumps at least as far, so that members tell its
	// revisions from those of a source that has just jumped itself.
	Step = 1_000_000_000
)

// The landmarks among revisions, in rising order.
const (
	// LowestJump and HighestJump enclose the revisions that the clock chooses. Clients use other
	// numbers for a watch that shall never begin: etcd's gRPC proxy takes math.MaxInt64-2.
	LowestJump = 2e12

	// Inexact is the first revision with 15 digits. lua-cjson, the JSON encoder of OpenResty and
	// APISIX, rounds numbers to 14.
	Inexact = 1e14

	// High is reached only on the high scale. All versions that wrote no origins used that scale.
	High = 1e15

	HighestJump = 1 << 52
)

// Scale gives each second a revision, at which a cluster begins that is restored then. The scale
// rises faster than clusters write on average. So a restore lands above the revisions of an earlier
// one, even if that has left no trace.
type Scale struct {
	epoch     int64 // the Unix time of revision 0
	PerSecond int64
}

// Of returns the scale for a cluster whose clients have seen a revision. A cluster never leaves the
// high scale, because its revisions would go down.
func Of(seen int64) Scale {
	if seen >= High {
		return Scale{PerSecond: 1_000_000} // the microseconds since 1970
	}
	return Scale{epoch: 1_767_225_600, PerSecond: 100_000} // from 2026; below Inexact until 2057
}

// RevisionAt returns the revision for a time. It is negative before the epoch.
func (s Scale) RevisionAt(t time.Time) int64 { return (t.Unix() - s.epoch) * s.PerSecond }

// BumpAbove returns the least multiple of s.PerSecond that raises a revision above lowest. Such a
// bump keeps the last digits of revisions.
func (s Scale) BumpAbove(revision, lowest int64) int64 {
	return ((lowest-revision)/s.PerSecond + 1) * s.PerSecond
}
