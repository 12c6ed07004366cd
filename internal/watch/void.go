package watch

// A restore, a failover and a drill jump to a revision that the clock gives them, between
// lowestJump and highestJump. Clients use numbers outside of that range for a watch that shall never
// begin: etcd's gRPC proxy takes math.MaxInt64-2.
const (
	lowestJump  = 2e12
	highestJump = 1 << 52
)

// maxLead is more than any member lags behind its cluster, and a tenth of a drill's least jump.
const maxLead = 100_000_000

// isOfOtherHistory reports whether a start revision comes from a jump that this store has not made,
// as in a drill of its standby. Such a watch would wait, and miss all changes. So it ends as if the
// store were compacted at its current revision, and the client lists again.
func isOfOtherHistory(start, current int64) bool {
	return lowestJump <= start && start <= highestJump && start-current > maxLead
}
