package sim

import (
	"context"
	"fmt"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/testkit/clientcheck"
)

// startNemesis begins what goes wrong in the world. It may do so to all members at a time: safety
// never depends on how many are well, and progress is asked for only in the long run, because
// everything that goes wrong ends after a while.
func (w *world) startNemesis() {
	w.net.loss, w.net.slow, w.net.duplicate = w.rng.IntN(4), w.rng.IntN(6), w.rng.IntN(4)
	w.afterFunc(w.randomDuration(time.Second, 3*time.Second), w.injectFault)
}

// injectFault does one bad thing, and the next one after a while.
func (w *world) injectFault() {
	if w.quiescing {
		return
	}
	defer func() { // a flood brings faults of its own
		w.afterFunc(max(w.quietUntil-w.now, 0)+w.randomDuration(w.scenario.pace/10, w.scenario.pace), w.injectFault)
	}()
	switch pick(w, w.scenario.faults) {
	case crashing:
		w.pickVictim().crashSoon(w.randomDuration(50*time.Millisecond, 5*time.Second))
	case powerCut:
		w.crashAll()
	case shuttingDown:
		w.pickVictim().stop(w.randomDuration(50*time.Millisecond, 3*time.Second))
	case partitioning:
		w.partition()
	case slowing:
		w.slowDownDisk(w.pickVictim())
	case pausing:
		w.pauseMember(w.pickVictim())
	case transferring:
		w.transferLeadership()
	case losing:
		w.degradeNetwork()
	case flooding:
		if m := w.leader(); m != nil {
			w.flood(m)
		}
	case misreporting:
		w.reportFalsely()
	case lagging:
		w.slowDownApply(w.pickVictim())
	}
}

// pickVictim is the leader in half of all cases.
func (w *world) pickVictim() *simMember {
	if w.chance(50) {
		if m := w.leader(); m != nil {
			return m
		}
	}
	return pick(w, w.presentMembers())
}

// leader returns a member that leads, nil if there is none.
func (w *world) leader() *simMember {
	for _, m := range w.members {
		if m.up && m.primary {
			return m
		}
	}
	return nil
}

// presentMembers returns the members that were not removed.
func (w *world) presentMembers() []*simMember {
	return slices.DeleteFunc(slices.Clone(w.members), func(m *simMember) bool { return m.gone })
}

// crashSoon makes the member crash: between two steps, during the present write, or during the next
// one.
func (m *simMember) crashSoon(away time.Duration) {
	w := m.world
	switch {
	case !m.up || m.crash != nil:
	case w.chance(40):
		m.crash = &plannedCrash{power: w.chance(70), downtime: away}
		m.crashNow()
	default:
		m.planCrash(away, w.rng.IntN(10))
	}
}

// crashAll is a power cut.
func (w *world) crashAll() {
	for _, m := range w.members {
		if m.up {
			m.crash = &plannedCrash{power: true, downtime: w.randomDuration(50*time.Millisecond, 2*time.Second)}
			m.crashNow()
		}
	}
}

// partition cuts links for a while: those of one member, in one or both directions, or those
// between two halves.
func (w *world) partition() {
	var cut []link
	one := w.pickVictim()
	way := w.rng.IntN(4)
	half := map[uint64]bool{}
	for _, m := range w.members {
		half[m.id] = w.chance(50)
	}
	for _, a := range w.members {
		for _, b := range w.members {
			separate := false
			switch way {
			case 0:
				separate = a == one || b == one
			case 1:
				separate = a == one
			case 2:
				separate = b == one
			case 3:
				separate = half[a.id] != half[b.id]
			}
			if separate && a != b {
				cut = append(cut, link{a.id, b.id})
			}
		}
	}
	d := w.randomDuration(100*time.Millisecond, 6*time.Second)
	w.tracef("partition %d of %s until %v", way, one.name, w.now+d)
	w.cutLinks(d, cut)
}

func (w *world) slowDownDisk(m *simMember) {
	if w.scenario.hangs && w.chance(50) {
		m.hungDisk = w.now + w.randomDuration(500*time.Millisecond, 8*time.Second)
		w.tracef("the disk of %s hangs until %v", m.name, m.hungDisk)
		return
	}
	if w.chance(50) {
		m.slowLog = w.now + w.randomDuration(time.Second, 15*time.Second)
		w.tracef("the log of %s is slow until %v", m.name, m.slowLog)
		return
	}
	m.slowDisk = w.now + w.randomDuration(500*time.Millisecond, 5*time.Second)
	w.tracef("the disk of %s is slow until %v", m.name, m.slowDisk)
}

// slowDownApply makes a member apply slowly. Most of the time it is also cut off again and again,
// so that snapshots overtake what it applies.
func (w *world) slowDownApply(m *simMember) {
	m.slowApply = w.now + w.randomDuration(time.Second, 10*time.Second)
	w.tracef("%s applies slowly until %v", m.name, m.slowApply)
	if w.chance(70) {
		w.isolateRepeatedly(m)
	}
}

// isolateRepeatedly cuts a member off for a moment, and again for as long as it applies slowly.
func (w *world) isolateRepeatedly(m *simMember) {
	if w.now >= m.slowApply || w.quiescing {
		return
	}
	w.isolateMember(m, w.randomDuration(200*time.Millisecond, 1500*time.Millisecond))
	w.afterFunc(w.randomDuration(1500*time.Millisecond, 3*time.Second), func() { w.isolateRepeatedly(m) })
}

// cutLinks cuts links for a while.
func (w *world) cutLinks(d time.Duration, cut []link) {
	for _, l := range cut {
		w.net.cut[l]++
	}
	w.afterFunc(d, func() {
		for _, l := range cut {
			if w.net.cut[l]--; w.net.cut[l] <= 0 {
				delete(w.net.cut, l)
			}
		}
	})
}

func (w *world) pauseMember(m *simMember) {
	m.paused = w.now + w.randomDuration(100*time.Millisecond, 4*time.Second)
	w.tracef("%s stands still until %v", m.name, m.paused)
}

// transferLeadership asks the leader to hand over to any member.
func (w *world) transferLeadership() {
	to := pick(w, w.members)
	for _, m := range w.members {
		if m.up && m.primary {
			w.tracef("%s is asked to hand over to %s", m.name, to.name)
			m.afterFunc(0, func() { m.node.TransferLeader(to.id) })
		}
	}
}

func (w *world) degradeNetwork() {
	loss, slow, twin := w.net.loss, w.net.slow, w.net.duplicate
	w.net.loss, w.net.slow, w.net.duplicate = w.rng.IntN(30), w.rng.IntN(40), w.rng.IntN(20)
	w.tracef("the network loses %d%%, delays %d%%, doubles %d%%", w.net.loss, w.net.slow, w.net.duplicate)
	w.afterFunc(w.randomDuration(500*time.Millisecond, 3*time.Second), func() {
		if !w.quiescing {
			w.net.loss, w.net.slow, w.net.duplicate = loss, slow, twin
		}
	})
}

// endFaults ends everything bad.
func (w *world) endFaults() {
	clear(w.net.cut)
	w.net.loss, w.net.slow, w.net.duplicate = 0, 0, 0
	for _, m := range w.members {
		m.paused, m.slowDisk, m.hungDisk, m.slowLog, m.slowApply = 0, 0, 0, 0, 0
		m.space.take(0, w.now)
		m.start()
	}
}

// link is a way from one member to another.
type link struct{ from, to uint64 }

// network carries messages between members. Each may be lost, late, twice, and behind one that was
// sent later.
type network struct {
	*world
	cut       map[link]int // how often each link is cut
	loss      int          // percent of messages that are lost
	slow      int          // percent of messages that take long
	duplicate int          // percent of messages that arrive twice

	// distance is added to the delay of each raft message.
	distance time.Duration
}

// messageDelay is how long a message takes.
func (n *network) messageDelay() time.Duration {
	if n.chance(n.slow) {
		return n.randomDuration(5*time.Millisecond, 800*time.Millisecond)
	}
	return n.randomDuration(100*time.Microsecond, 2*time.Millisecond)
}

// isLost reports whether something sent now will not arrive.
func (n *network) isLost(from, to uint64) bool {
	return n.cut[link{from, to}] > 0 || n.chance(n.loss)
}

// memberTransport is the network as a member sees it.
type memberTransport struct{ *simMember }

// Send implements consensus.Transport.
func (t memberTransport) Send(msgs []*raftpb.Message) {
	if t.volume.ProcessEnded() {
		return
	}
	for _, m := range msgs {
		t.world.checkSent(t.simMember, m)
		if m.GetType() == raftpb.MsgSnap {
			t.sendSnapshot(m)
			continue
		}
		t.sendMessage(m)
	}
}

func (t memberTransport) sendMessage(m *raftpb.Message) {
	w := t.world
	to := w.memberByID(m.GetTo())
	if to == nil || !to.up || w.net.isLost(t.id, to.id) {
		t.afterFunc(w.randomDuration(time.Millisecond, 100*time.Millisecond), func() {
			t.node.ReportUnreachable(m.GetTo())
		})
		return
	}
	if t.isLegacy {
		m = asLegacy(m)
	}
	w.afterFunc(w.net.distance+w.net.messageDelay(), func() { to.receiveMessage(m) })
	// A proposal that is forwarded is the one message that raft does not bear twice; a transport
	// repeats none.
	if w.chance(w.net.duplicate) && m.GetType() != raftpb.MsgProp && m.GetType() != consensus.MsgBoundProp {
		w.afterFunc(w.net.distance+w.net.messageDelay(), func() { to.receiveMessage(m) })
	}
}

// receiveMessage steps a message that has arrived.
func (m *simMember) receiveMessage(msg *raftpb.Message) {
	m.afterFunc(0, func() {
		if m.isRemoved(msg.GetFrom()) {
			return
		}
		if err := m.node.Step(context.Background(), m.asReceived(msg)); err != nil {
			m.reportFailure("step a message", err)
		}
	})
}

// isRemoved reports whether a message is of a member that was removed: the transport refuses those.
func (m *simMember) isRemoved(id uint64) bool {
	v := m.state.AcquireView()
	defer v.Release()
	return v.Members.Removed(id) || slices.Contains(m.removed, id)
}

// flood sends many writes to a member that no other one hears, and then keeps the clients quiet for
// a while. If it leads, its log gets a long end that is never committed and that few entries
// replace later. Members stop, crash and start again in that time.
func (w *world) flood(m *simMember) {
	if !m.up || w.quietUntil > 0 && w.now < w.quietUntil+5*time.Second {
		return // clients need time for their work, too
	}
	alone := w.randomDuration(200*time.Millisecond, 5*time.Second)
	quiet := alone + w.randomDuration(time.Second, 8*time.Second)
	writes := 1 + w.rng.IntN(120)
	w.tracef("%s is alone until %v and gets %d writes, clients are quiet until %v", m.name, w.now+alone,
		writes, w.now+quiet)
	w.isolateMember(m, alone)
	w.quietUntil = w.now + quiet
	for range writes {
		w.afterFunc(w.randomDuration(0, electionTimeout), func() { m.afterFunc(0, m.proposeFloodWrite) })
	}
	if w.chance(50) {
		w.afterFunc(w.randomDuration(alone, quiet), w.deleteFloodKeys)
	}
	for range w.rng.IntN(5) {
		w.afterFunc(w.randomDuration(alone/2, quiet), func() {
			victim := m
			if w.chance(50) {
				victim = w.pickVictim()
			}
			switch {
			case w.quiescing:
			case w.chance(50):
				victim.stop(w.randomDuration(50*time.Millisecond, 2*time.Second))
			default:
				victim.crashSoon(w.randomDuration(50*time.Millisecond, 4*time.Second))
			}
		})
	}
}

// isolateMember cuts all links of a member for a while.
func (w *world) isolateMember(m *simMember, d time.Duration) {
	var cut []link
	for _, other := range w.members {
		cut = append(cut, link{m.id, other.id}, link{other.id, m.id})
	}
	w.cutLinks(d, cut)
}

// proposeFloodWrite proposes a write of a client that does not wait for the answer before its next
// one.
func (m *simMember) proposeFloodWrite() {
	w := m.world
	id := w.newID()
	op := &operation{
		Operation: clientcheck.Operation{
			Client: -1,
			Kind:   clientcheck.Put,
			Key:    fmt.Sprintf("flood/%d", id%40),
			Value:  fmt.Sprintf("f%d", id),
		},
	}
	w.responses.recordCall(op)
	op.request = m.propose(op.raftRequest(), func(r request.Result, err error) {
		if err != nil || r.Err != nil {
			return
		}
		w.afterFunc(w.net.messageDelay(), func() {
			op.Revision = r.Revision
			w.responses.checkResponse(op)
		})
	})
}

// deleteFloodKeys deletes everything that floods have written, with one request that changes much.
func (w *world) deleteFloodKeys() {
	m := w.pickRunning()
	if !m.up {
		return
	}
	m.afterFunc(0, func() {
		m.propose(&pb.InternalRaftRequest{
			DeleteRange: &pb.DeleteRangeRequest{Key: []byte("flood/"), RangeEnd: []byte("flood0")},
		},
			func(request.Result, error) {})
	})
}
