package sim

import (
	"errors"
	"slices"
	"time"

	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// repairBug is a fault of the replacement of a lost member. Each breaks one rule of
// membership.Replacement.
type repairBug int

const (
	beginsUnhealthy repairBug = iota + 1 // it begins although another voter is not healthy
	removesNeeded                        // it looks at the other voters only when it begins
	removesEarly                         // it does not wait until the new member has caught up
	promotesFirst                        // it promotes the new member before it removes the lost one
	overlapsChanges                      // it does not wait for the removal before it promotes
)

// replaceLost replaces a member that has lost its data by a new one, with the steps of "dolmen
// cluster replace" and --replace-after, and then calls then.
func (w *world) replaceLost(lost *simMember, successor membership.Member, then func()) {
	again := func() { w.replaceLost(lost, successor, then) }
	var members []membership.Member // as the cluster knows them
	for _, m := range w.presentMembers() {
		if m.up && m.state.Applied().Index == w.applyIndex {
			m.membershipHas(func(v *membership.View) bool {
				members = v.Members()
				return true
			})
		}
	}
	next, err := membership.Replacement{Lost: lost.id, PeerURLs: successor.PeerURLs}.Next(members,
		func(id uint64) membership.Health {
			switch m := w.memberByID(id); {
			case m == nil || m == lost:
				return membership.Down
			case w.options.bugs.repair.assumesHealthy(members, id == successor.ID):
				return membership.Healthy
			case !m.up:
				return membership.Down
			case membership.HasCaughtUp(m.state.Applied().Index, w.applyIndex):
				return membership.Healthy
			}
			return membership.Lagging
		})
	promotion := membership.Change{
		Kind:    membership.AddNode,
		ID:      successor.ID,
		Member:  membership.Member{ID: successor.ID},
		Promote: true,
	}
	switch {
	case members == nil || err != nil && !errors.Is(err, membership.ErrReplaced):
		w.operatorAfterFunc(500*time.Millisecond, again)
	case err != nil:
		w.repair.checkEnd(successor.ID)
		then()
	case next.Kind == membership.RemoveNode && w.options.bugs.repair == promotesFirst:
		w.changeMembership(promotion, showsChange(promotion), func() { w.dismissMember(lost, again) })
	case next.Kind == membership.RemoveNode:
		w.dismissMember(lost, again)
		if w.options.bugs.repair == overlapsChanges {
			w.changeMembership(promotion, showsChange(promotion), func() {})
		}
	case next.Kind == membership.AddLearnerNode:
		next.ID, next.Member = successor.ID, successor
		w.changeMembership(next, showsChange(next), func() {
			w.tracef("%s joins in the place of %s", successor.Name, lost.name)
			w.addMember(successor, nil)
			again()
		})
	default:
		w.changeMembership(next, showsChange(next), again)
	}
}

// assumesHealthy reports whether a replacement with this fault takes the new member, or another
// voter, for healthy without asking it.
func (b repairBug) assumesHealthy(members []membership.Member, isSuccessor bool) bool {
	switch {
	case isSuccessor:
		return b == removesEarly
	case slices.ContainsFunc(members, membership.Member.IsBeingReplaced):
		return b == removesNeeded
	}
	return b == beginsUnhealthy
}

// showsChange returns a function that reports whether a change of a replacement has been applied to
// a membership.
func showsChange(c membership.Change) func(*membership.View) bool {
	return func(v *membership.View) bool {
		m, found := v.Member(c.ID)
		switch {
		case c.Kind == membership.RemoveNode:
			return v.Removed(c.ID)
		case c.Kind == membership.UpdateNode:
			return m.IsBeingReplaced()
		case c.Promote:
			return found && !m.IsLearner
		}
		return found
	}
}

// repairChecker checks that a replacement never risks the data or the quorum. A risk rarely turns
// into a loss, because that takes a second failure at the right moment. So the checker compares
// each change with the true state of the members, and does not ask membership.Replacement.
type repairChecker struct {
	world   *world
	members *membership.View // the newest that any member has applied
	lost    *simMember       // nil while no replacement is under way
	voters  int              // before the replacement
	last    *membership.Change
}

// begin starts the checks of a replacement.
func (r *repairChecker) begin(lost *simMember) {
	r.lost, r.voters, r.last = lost, r.countVoters(), nil
}

func (r *repairChecker) countVoters() (n int) {
	for _, m := range r.members.Members() {
		if !m.IsLearner {
			n++
		}
	}
	return n
}

// checkMembers checks the newest membership. One more voter than before would raise the quorum,
// while the lost member cannot help to reach it.
func (r *repairChecker) checkMembers(v *membership.View) {
	r.members = v
	if r.lost != nil && r.countVoters() > r.voters {
		r.world.reportViolation("repair: voters", "the replacement of %s has made %d voters of %d", r.lost.name,
			r.countVoters(), r.voters)
	}
}

// checkChange checks a change when it is proposed for the first time. Members may fail after that,
// which no replacement can know.
func (r *repairChecker) checkChange(c membership.Change) {
	w, last := r.world, r.last
	if r.lost == nil || last != nil && last.Kind == c.Kind && last.ID == c.ID {
		return
	}
	r.last = &c
	if last != nil && !showsChange(*last)(r.members) {
		w.reportViolation("repair: order", "change %d of %x is proposed before change %d of %x is applied", c.Kind,
			c.ID, last.Kind, last.ID)
	}
	removes, hasSuccessor := c.Kind == membership.RemoveNode && c.ID == r.lost.id, false
	for _, m := range r.members.Members() {
		switch hasCopy := r.hasCopy(m.ID); {
		case m.ID == r.lost.id, m.IsReplica():
		case m.IsLearner:
			hasSuccessor = hasSuccessor || hasCopy
		case !hasCopy && last == nil:
			w.reportViolation("repair: begin", "the replacement of %s begins while the voter %s is down or lags",
				r.lost.name, m.Label())
		case !hasCopy && removes:
			w.reportViolation("repair: majority", "%s is removed while the voter %s is down or lags",
				r.lost.name, m.Label())
		}
	}
	if removes && !hasSuccessor {
		w.reportViolation("repair: copy", "%s is removed before a learner has the data", r.lost.name)
	}
}

// hasCopy reports whether a member runs and has applied nine tenths of the log.
func (r *repairChecker) hasCopy(id uint64) bool {
	m := r.world.memberByID(id)
	return m != nil && m.up && 10*m.state.Applied().Index >= 9*r.world.applyIndex
}

// checkEnd checks that the successor has taken the place of the lost member, and ends the checks of
// this replacement.
func (r *repairChecker) checkEnd(successor uint64) {
	if m, found := r.members.Member(successor); !found || m.IsLearner || !r.members.Removed(r.lost.id) ||
		r.countVoters() != r.voters {
		r.world.reportViolation("repair: end", "the replacement of %s ends with the members %v", r.lost.name,
			r.members.Members())
	}
	r.lost = nil
}
