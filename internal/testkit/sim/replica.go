package sim

import (
	"slices"
	"time"

	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// With Options.Replica, the operator keeps a read replica in the cluster. Clients, watchers and
// faults choose it like any other member, and it may be the one that is forced to go on alone.

// learnersWithReplica is the limit that the additions of learners then carry. The members keep
// their own lower one, which must not matter.
const learnersWithReplica = 2

// hasReplica reports whether the run has a read replica. A cluster that shrinks to one member has
// none.
func (w *world) hasReplica() bool { return w.options.Replica && !w.scenario.shrinks }

// presentPartners returns the members that were not removed, without the read replica.
func (w *world) presentPartners() []*simMember {
	return slices.DeleteFunc(w.presentMembers(), (*simMember).isReplica)
}

func (m *simMember) isReplica() bool { return m.who.IsReplica() }

// lacksReplica reports whether the operator must add a read replica.
func (w *world) lacksReplica() bool {
	return w.hasReplica() && !slices.ContainsFunc(w.presentMembers(), (*simMember).isReplica)
}

// addReplica adds a read replica.
func (w *world) addReplica() {
	w.addLearner(w.newIdentity(true).AsReplica(), func() { w.endChange(time.Second, 5*time.Second) })
}

// limitLearners gives the addition of a learner its limit, as operations.Operator does.
func (w *world) limitLearners(c membership.Change) membership.Change {
	if w.hasReplica() && c.Kind == membership.AddLearnerNode {
		c.MaxLearners = learnersWithReplica
	}
	return c
}
