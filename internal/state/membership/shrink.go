package membership

import (
	"cmp"
	"errors"
	"slices"
)

var (
	// ErrShrunk says that a Shrink has no member left to remove.
	ErrShrunk = errors.New("membership: no member is left to remove")

	// ErrTooFewWork says that a Shrink would leave a cluster without a quorum of working voters.
	ErrTooFewWork = errors.New("membership: too many of the remaining voters are down, stalled or corrupt")
)

// Shrink removes several members of a cluster, one at a time. Several members may carry out the
// same Shrink at once, because each step depends only on the present members.
type Shrink struct {
	// Leaves reports whether a member is to be removed.
	Leaves func(Member) bool

	// Self is the member that proposes the removals, and Leader is the leader or 0.
	Self, Leader uint64

	// Working has the IDs of the members that have sound data, and have just applied a new entry. A
	// connection is no such proof: it outlasts a cut link by seconds, and a hanging disk for ever.
	Working map[uint64]bool
}

// Next returns the member to remove next. Members that do not work go first, because they count
// against the quorum. The leader goes late to avoid elections, and Self goes last.
//
// Errors: ErrShrunk, and ErrTooFewWork if the cluster would lack a quorum after this removal or
// after the last one.
func (s Shrink) Next(members []Member) (Member, error) {
	leaving := slices.DeleteFunc(slices.Clone(members), func(m Member) bool { return !s.Leaves(m) })
	if len(leaving) == 0 {
		return Member{}, ErrShrunk
	}

	next := slices.MinFunc(leaving, func(a, b Member) int { return cmp.Compare(s.rank(a), s.rank(b)) })
	if !s.hasQuorumWithout(members, next.hasSameID) || !s.hasQuorumWithout(members, s.Leaves) {
		return Member{}, ErrTooFewWork
	}
	return next, nil
}

// hasQuorumWithout reports whether most of the voters that isGone does not select are working.
func (s Shrink) hasQuorumWithout(members []Member, isGone func(Member) bool) bool {
	voters, working := 0, 0
	for _, m := range members {
		if m.IsLearner || isGone(m) {
			continue
		}
		voters++
		if s.Working[m.ID] {
			working++
		}
	}
	return working >= Quorum(voters)
}

// rank returns the position of a member in the order of removal.
func (s Shrink) rank(m Member) int {
	switch {
	case !s.Working[m.ID]:
		return 0
	case m.ID == s.Self:
		return 3
	case m.ID == s.Leader:
		return 2
	}
	return 1
}
