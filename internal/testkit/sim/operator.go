package sim

import (
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state/lease"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// startOperator starts to replace members, one after the other. A new member joins as a learner and
// is promoted when it has caught up; then an old one is removed. A removed member can only come
// back with a new name.
func (w *world) startOperator() {
	w.operatorAfterFunc(w.randomDuration(5*time.Second, 15*time.Second), w.replaceMember)
}

// operatorAfterFunc runs an operator's step after d. The step is dropped if the operator has begun
// anew since, because most members were lost.
func (w *world) operatorAfterFunc(d time.Duration, run func()) {
	era := w.era
	w.afterFunc(d, func() {
		if w.era == era {
			run()
		}
	})
}

// changeMembership proposes a membership change through any member, again and again, until a member
// has applied it.
func (w *world) changeMembership(c membership.Change, is func(*membership.View) bool, then func()) {
	w.repair.checkChange(c)
	m := w.pickRunning()
	if m.up {
		m.afterFunc(w.net.messageDelay(), func() {
			m.proposeConfChange(w.limitLearners(c), func(r request.Result, err error) {
				w.tracef("membership change %d of %x: %v, %v", c.Kind, c.ID, r.Err, err)
			})
		})
	}
	w.operatorAfterFunc(w.randomDuration(time.Second, 3*time.Second), func() {
		for _, m := range w.members {
			// the last one must know that it is alone
			if m.up && m.membershipHas(is) && (m.id != w.leaving || len(w.presentPartners()) > 2) {
				w.result.Changes++
				w.changedAt = w.applyIndex
				then()
				return
			}
		}
		w.changeMembership(c, is, then)
	})
}

// membershipHas reports whether a condition holds for the membership as this member has applied it.
func (m *simMember) membershipHas(is func(*membership.View) bool) bool {
	v := m.state.AcquireView()
	defer v.Release()
	return is(v.Members)
}

// replaceMember adds a learner. When that has become a voter, another member is removed, unless
// there are fewer than at the start.
func (w *world) replaceMember() {
	if w.quiescing {
		return
	}
	w.operating = true
	if w.scenario.shrinks && w.result.Shrunk == 0 {
		w.shrinkToOne()
		return
	}
	if w.lacksReplica() {
		w.addReplica()
		return
	}
	if w.scenario.loses && len(w.presentPartners()) == w.scenario.members && (w.result.Wiped == 0 || w.chance(50)) {
		w.loseData()
		return
	}
	if w.scenario.spoils && w.result.Outvoted == 0 {
		w.spoilMember()
		return
	}
	who := w.newIdentity(true)
	w.addLearner(who, func() { w.promoteLearner(who) })
}

// addLearner adds and starts a learner, and then calls then.
func (w *world) addLearner(who membership.Member, then func()) {
	add := membership.Change{Kind: membership.AddLearnerNode, ID: who.ID, Member: who}
	w.changeMembership(add, func(v *membership.View) bool {
		_, found := v.Member(who.ID)
		return found || v.Removed(who.ID)
	}, func() {
		if slices.ContainsFunc(w.presentMembers(), func(m *simMember) bool {
			return m.up && m.membershipHas(func(v *membership.View) bool { return v.Removed(who.ID) })
		}) {
			w.endChange(time.Second, 5*time.Second) // a member that was forced to be the only one has removed it again
			return
		}
		w.tracef("%s joins", who.Name)
		w.addMember(who, nil)
		if w.chance(40) { // in its first writes
			w.afterFunc(w.randomDuration(0, 200*time.Millisecond), func() {
				w.memberByID(who.ID).crashSoon(w.randomDuration(0, time.Second))
			})
		}
		then()
	})
}

// promoteLearner makes a voter of a learner that has caught up.
func (w *world) promoteLearner(who membership.Member) {
	m := w.memberByID(who.ID)
	if !m.up || m.state.Applied().Index+50 < w.applyIndex {
		w.operatorAfterFunc(500*time.Millisecond, func() { w.promoteLearner(who) })
		return
	}
	voter := who
	voter.IsLearner = false
	w.changeMembership(membership.Change{Kind: membership.AddNode, ID: who.ID, Member: voter, Promote: true},
		func(v *membership.View) bool {
			m, found := v.Member(who.ID)
			return found && !m.IsLearner
		}, func() {
			if len(w.presentPartners()) > w.scenario.members {
				w.removeMember(who.ID, func() { w.endChange(5*time.Second, 20*time.Second) })
				return
			}
			w.result.Regrown++
			w.endChange(time.Second, 5*time.Second)
		})
}

// endChange ends a change. The next one follows after a while.
func (w *world) endChange(least, most time.Duration) {
	w.operating = false
	w.operatorAfterFunc(w.randomDuration(least, most), w.replaceMember)
}

// shrinkToOne removes members until there is one, and restarts that.
func (w *world) shrinkToOne() {
	left := w.presentMembers()
	switch {
	case w.quiescing:
		w.operating = false
		return
	case len(left) > 1:
		w.removeMember(0, func() { w.operatorAfterFunc(w.randomDuration(0, 2*time.Second), w.shrinkToOne) })
		return
	}
	w.result.Shrunk++
	w.tracef("%s is the last member", left[0].name)
	if away := w.randomDuration(50*time.Millisecond, 3*time.Second); w.chance(50) {
		left[0].stop(away)
	} else {
		left[0].crashSoon(away)
	}
	w.endChange(time.Second, 8*time.Second)
}

// removeMember removes any other member, and then calls then.
func (w *world) removeMember(except uint64, then func()) {
	var others []*simMember
	for _, m := range w.members {
		if !m.gone && m.id != except && !m.isReplica() {
			others = append(others, m)
		}
	}
	m := pick(w, others)
	if len(others) == 2 && except == 0 {
		w.operatorAfterFunc(30*time.Second, func() { w.forceLast(m) })
	}
	w.dismissMember(m, then)
}

// dismissMember removes a member, which goes some time after, and then calls then.
func (w *world) dismissMember(m *simMember, then func()) {
	w.leaving = m.id
	w.changeMembership(membership.Change{Kind: membership.RemoveNode, ID: m.id}, func(v *membership.View) bool {
		return v.Removed(m.id)
	}, func() {
		w.operatorAfterFunc(w.randomDuration(0, 2*time.Second), func() {
			if m.up {
				m.endLife()
			}
			m.gone, w.leaving = true, 0
			w.freed = append(w.freed, m.who)
			w.tracef("%s goes", m.name)
			then()
		})
	})
}

// plannedCrash is how a life is going to end: the machine loses its power, or only the process
// ends.
type plannedCrash struct {
	power    bool
	downtime time.Duration // until the next start
}

// planCrash makes the member crash during its next writes, after this number of changes to files.
// If it does not write that much, it crashes between two steps, after a while.
func (m *simMember) planCrash(away time.Duration, changes int) {
	w := m.world
	m.crash = &plannedCrash{power: w.chance(70), downtime: away}
	m.volume.EndProcessAfter(changes)
	life := m.lives
	w.afterFunc(w.randomDuration(time.Millisecond, 500*time.Millisecond), func() {
		if m.up && m.lives == life {
			m.crashNow()
		}
	})
}

// crashIfEnded ends the life of a member whose process has ended within its last step. It reports
// whether the member is down, for any reason.
func (m *simMember) crashIfEnded() bool {
	if m.up && m.volume.ProcessEnded() {
		m.crashNow()
	}
	return !m.up
}

// crashNow ends a life by a crash. After a power cut, what was not synced may be gone.
func (m *simMember) crashNow() {
	w, c := m.world, m.crash
	w.result.Crashes++
	if c == nil {
		c = &plannedCrash{power: w.chance(70), downtime: w.randomDuration(50*time.Millisecond, 5*time.Second)}
	}
	if c.power {
		m.volume = m.volume.Crash(w.rng, pick(w, []int{0, 50, 100}))
	}
	m.endLife()
	if !c.power {
		m.closeConnections()
	}
	w.tracef("%s crashes, with the machine: %v", m.name, c.power)
	w.afterFunc(c.downtime, m.start)
}

// transferTimeout is how long a member that stops waits for another leader.
const transferTimeout = 2 * time.Second

// stop stops the member in good order, as internal/server does: it notes the remaining times of its
// leases, hands leadership over, answers what is under way, flushes, marks in the log how far the
// engine is, and closes everything.
func (m *simMember) stop(away time.Duration) {
	w := m.world
	if !m.up || m.stopping {
		return
	}
	m.stopping = true
	w.tracef("%s is told to stop", m.name)
	drain := w.randomDuration(0, 100*time.Millisecond)
	if w.chance(20) { // a client that is slow to read its answer
		drain = w.randomDuration(0, 5*time.Second)
	}
	finish := func() { m.afterFunc(drain, func() { m.finishStop(away) }) }
	if w.options.bugs.drainFirst {
		m.afterFunc(drain, func() { m.resignLeadership(func() { m.finishStop(away) }) })
		return
	}
	m.checkpointLeases(func() { m.resignLeadership(finish) })
}

// checkpointLeases notes the remaining times of all leases if the member leads, and calls then when
// that is applied, or after two elections.
func (m *simMember) checkpointLeases(then func()) {
	once := sync.OnceFunc(then)
	var due []lease.Checkpoint
	if m.primary {
		due = m.expiry.FinalCheckpoints(m.now())
	}
	if len(due) == 0 {
		then()
		return
	}
	entries := (len(due) + checkpointBatch - 1) / checkpointBatch
	m.proposeCheckpoints(due, func() {
		if entries--; entries == 0 {
			once()
		}
	})
	m.afterFunc(2*electionTimeout, once)
}

// resignLeadership hands leadership over, if the member leads and another one can take it, and then
// calls then.
func (m *simMember) resignLeadership(then func()) {
	w := m.world
	if st := m.node.Status(); st.Lead == st.ID {
		for _, id := range st.Voters {
			if id != st.ID && w.memberByID(id).up {
				m.node.TransferLeader(id)
				break
			}
		}
	}
	m.awaitSuccessor(w.now+transferTimeout, then)
}

// finishStop closes everything and ends the life. The process may end before that, as in any other
// write.
func (m *simMember) finishStop(away time.Duration) {
	w := m.world
	if m.barrier.Drain(canceled()) != nil {
		m.afterLogged(tickInterval, func() { m.finishStop(away) })
		return
	}
	if w.chance(10) {
		m.volume.EndProcessAfter(w.rng.IntN(30))
		m.crash = &plannedCrash{power: w.chance(70), downtime: away}
	}
	if err := m.closeAll(); err != nil {
		m.reportFailure("stop", err)
	}
	if m.crashIfEnded() {
		return
	}
	m.endLife()
	m.closeConnections()
	w.tracef("%s has stopped", m.name)
	w.afterFunc(away, m.start)
}

// awaitSuccessor calls then once the member does not lead, has no other voters, or the simulated
// time until has come.
func (m *simMember) awaitSuccessor(until time.Duration, then func()) {
	if st := m.node.Status(); st.Lead != st.ID || len(st.Voters) <= 1 || m.world.now >= until {
		then()
		return
	}
	m.afterFunc(m.world.randomDuration(time.Millisecond, tickInterval), func() { m.awaitSuccessor(until, then) })
}

// closeAll flushes the engine and closes all files.
func (m *simMember) closeAll() error {
	durable, err := m.flushEngine()
	if err != nil {
		return err
	}
	m.releaseLog(durable)
	m.writing = false // Close waits for the write under way, and sends what had to wait for that
	if err := m.stepper.Close(); err != nil {
		return err
	}
	for _, index := range slices.Sorted(maps.Keys(m.staged)) {
		if err := m.staged[index].Close(); err != nil {
			return err
		}
	}
	return errors.Join(m.closeReplaced(), m.eng.Close(), m.dir.Close())
}
