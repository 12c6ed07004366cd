package watch

import "github.com/dolmen-io/dolmen/internal/scale"

// isOfOtherHistory reports whether a start revision comes from a jump that this store has not made,
// as in a drill of its standby. Such a watch would wait, and miss all changes. So it ends as if the
// store were compacted at its current revision, and the client lists again.
func isOfOtherHistory(start, current int64) bool {
	return scale.LowestJump <= start && start <= scale.HighestJump && start-current > scale.MaxLead
}
