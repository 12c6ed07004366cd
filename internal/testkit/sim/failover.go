package sim

import (
	"maps"
	"slices"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/request"
)

// lastProbe is when a member last probes another one whose connections have closed.
const lastProbe = 512 * time.Millisecond

// closeConnections lets the other members notice that the process of m has ended while its machine
// runs. A report can arrive before the last messages of m, and after its restart. Like a real
// member's probes, the reports repeat for half a second, with pauses that double.
func (m *simMember) closeConnections() {
	w := m.world
	for _, other := range w.members {
		if !other.up || w.net.isLost(m.id, other.id) {
			continue
		}
		noticed, life := w.net.distance+w.net.messageDelay(), m.lives
		other.reportGone(m.id, noticed)
		for after := time.Millisecond; after <= lastProbe; after *= 2 {
			other.afterFunc(noticed+after, func() {
				if m.lives == life { // a new process accepts the probe
					other.reportGone(m.id, 0)
				}
			})
		}
	}
}

func (m *simMember) reportGone(id uint64, after time.Duration) {
	m.afterFunc(after, func() {
		if !m.isLegacy {
			m.node.ReportGone(id)
		}
	})
}

// reportFalsely tells some members that the leader is gone, as behind a firewall that rejects. If
// they are a majority, they depose a leader that still appends their proposals.
func (w *world) reportFalsely() {
	leader := w.leader()
	if leader == nil {
		return
	}
	for _, m := range w.members {
		if m.up && m != leader && w.chance(70) {
			w.tracef("%s takes %s for gone", m.name, leader.name)
			for range 1 + w.rng.IntN(8) {
				m.reportGone(leader.id, w.randomDuration(0, 2*tickInterval))
			}
		}
	}
}

// unknownType is a type of message that neither raft nor consensus knows.
const unknownType = consensus.MsgBoundProp + 1

// asLegacy returns a message as a program without bound proposals and witnesses sends or
// understands it.
func asLegacy(m *raftpb.Message) *raftpb.Message {
	switch m.GetType() {
	case consensus.MsgBoundProp:
		return &raftpb.Message{Type: unknownType.Enum(), From: m.From, To: m.To, Term: m.Term, Entries: m.Entries}
	case raftpb.MsgReadIndex: // without the term of its witness
		return &raftpb.Message{Type: m.Type, From: m.From, To: m.To, Entries: m.Entries}
	case raftpb.MsgApp, raftpb.MsgHeartbeat: // without the leader's mark
		return &raftpb.Message{
			Type: m.Type, From: m.From, To: m.To, Term: m.Term, LogTerm: m.LogTerm, Index: m.Index,
			Entries: m.Entries, Commit: m.Commit, Context: m.Context,
		}
	}
	return m
}

// asReceived returns a message as the member's program understands it.
func (m *simMember) asReceived(msg *raftpb.Message) *raftpb.Message {
	switch {
	case m.isLegacy:
		return asLegacy(msg)
	case m.world.options.bugs.ignoreTerm && msg.GetType() == consensus.MsgBoundProp:
		return &raftpb.Message{Type: raftpb.MsgProp.Enum(), From: msg.From, To: msg.To, Entries: msg.Entries}
	}
	return msg
}

// settleLostRequests repeats or ends the requests that are lost with an earlier leader, if
// consensus has signaled that there may be some.
func (m *simMember) settleLostRequests() {
	w := m.world
	if w.options.bugs.resend {
		m.resendRequests()
		return
	}
	select {
	case <-m.node.Settled():
	default:
		return
	}

	for _, id := range slices.Sorted(maps.Keys(m.pending)) {
		p, open := m.pending[id]
		if !open {
			continue
		}
		outcome := m.node.Outcome(p.State)
		if outcome == consensus.InDoubt && w.options.bugs.repeatInDoubt {
			outcome = consensus.Lost
		}

		switch {
		case outcome == consensus.Pending:
		case outcome == consensus.InDoubt || m.isLegacy:
			w.result.Lost++
			w.tracef("%s gives up request %d", m.name, id)
			m.endRequest(id, request.Result{}, errLost)
		case w.chance(w.scenario.cancels):
			w.tracef("%s does not repeat request %d, which is canceled", m.name, id)
			p.Dropped(id, request.ErrCanceled)
		default:
			w.result.Repeated++
			w.tracef("%s repeats request %d", m.name, id)
			if err := m.node.ProposeAgain(p.Proposal); err != nil {
				p.Dropped(id, err)
			}
		}
	}
}

// resendRequests proposes all requests again when another member leads.
func (m *simMember) resendRequests() {
	lead := m.node.Status().Lead
	if lead == 0 || lead == m.followed {
		return
	}
	m.followed = lead
	for _, id := range slices.Sorted(maps.Keys(m.pending)) {
		_ = m.node.Propose(consensus.Proposal{Type: m.pending[id].Type, Data: m.pending[id].Data}) // it may be stopping
	}
}
