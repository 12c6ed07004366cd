package membership

import (
	"cmp"
	"errors"
	"slices"
)

// ErrShrunk says that a Shrink has no member left to remove.
var ErrShrunk = errors.New("membership: no member is left to remove")

// Shrink removes several members of a cluster, one at a time. Several members may carry out the
// same Shrink at once, because each step depends only on the present members.
type Shrink struct {
	// Leaves reports whether a member is to be removed.
	Leaves func(Member) bool

	// Self is the member that proposes the removals, and Leader is the leader or 0.
	Self, Leader uint64

	// Connection returns the state of the connection from Self to another member.
	Connection func(id uint64) ConnectionState
}

// Next returns the member to remove next. Members that are down go first, because they count
// against the quorum. The leader goes late to avoid elections, and Self goes last.
//
// Errors: ErrShrunk, ErrUnhealthy if the voters that stay would lack a quorum, and those of
// View.CheckRemove.
func (s Shrink) Next(v *View) (Member, error) {
	var leaving []Member
	stayingVoters, connected := 0, 0
	for _, m := range v.members {
		switch {
		case s.Leaves(m):
			leaving = append(leaving, m)
		case !m.IsLearner:
			stayingVoters++
			if s.isConnected(m) {
				connected++
			}
		}
	}
	if len(leaving) == 0 {
		return Member{}, ErrShrunk
	}
	if connected < quorum(stayingVoters) {
		return Member{}, ErrUnhealthy
	}

	next := slices.MinFunc(leaving, func(a, b Member) int { return cmp.Compare(s.rank(a), s.rank(b)) })
	return next, v.CheckRemove(next.ID, s.Self, s.Connection)
}

func (s Shrink) isConnected(m Member) bool { return m.ID == s.Self || s.Connection(m.ID).Connected }

// rank returns the position of a member in the order of removal.
func (s Shrink) rank(m Member) int {
	switch {
	case !s.isConnected(m):
		return 0
	case m.ID == s.Self:
		return 3
	case m.ID == s.Leader:
		return 2
	}
	return 1
}
