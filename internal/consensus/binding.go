package consensus

import (
	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/dolmen-io/dolmen/internal/base/chans"
)

// A bound proposal can enter the log only in the term in which it was submitted. The terms in a log
// never decrease. So once an entry of a later term is applied, a bound proposal that is missing is
// certainly lost, and its proposer may repeat it.
//
// A leader's own proposals are bound, because it appends them itself. A follower binds a proposal
// by sending it as a MsgBoundProp. It does so only if the leader has marked its messages of this
// term, see markAsBinding. Otherwise it sends raft's MsgProp, which a deposed leader passes on to
// the next one at any later time.
//
// No other agreement between members is needed. A leader may restart as etcd or as a release
// without binding while a MsgBoundProp is on its way to it. Those programs pass the message to
// raft, which ignores an unknown type.

// MsgBoundProp is a MsgProp that its receiver appends only while it leads in the message's term,
// and never passes on. The number is far from those of raft's own types.
const MsgBoundProp raftpb.MessageType = 100

// bindingMark is the RejectHint of a MsgApp or MsgHeartbeat whose sender accepts MsgBoundProp. raft
// uses that field only in responses.
var bindingMark = new(uint64(0xd01))

func isFromLeader(m *raftpb.Message) bool {
	return m.GetType() == raftpb.MsgApp || m.GetType() == raftpb.MsgHeartbeat
}

// markAsBinding tells the follower that receives m that this leader accepts MsgBoundProp. It leaves
// other messages than a leader's unchanged.
func markAsBinding(m *raftpb.Message) {
	if isFromLeader(m) {
		m.RejectHint = bindingMark
	}
}

// recordBinding records whether the sender of m is a leader that accepts MsgBoundProp.
func (c *core) recordBinding(m *raftpb.Message) {
	if isFromLeader(m) && m.GetRejectHint() == *bindingMark {
		c.bindingTerm = max(c.bindingTerm, m.GetTerm())
	}
}

// bindsProposals reports whether a proposal that is submitted now is bound to the present term.
func (c *core) bindsProposals() bool {
	st := c.rn.BasicStatus()
	return st.RaftState == raft.StateLeader || st.Lead != raft.None && st.GetTerm() == c.bindingTerm
}

// tryForwardBound sends entries to the leader as a MsgBoundProp. It returns false and does nothing
// unless this member follows a leader that accepts them.
func (c *core) tryForwardBound(ents []*raftpb.Entry) bool {
	st := c.rn.BasicStatus()
	if st.RaftState == raft.StateLeader || !c.bindsProposals() {
		return false
	}
	c.ownMessages = append(c.ownMessages, &raftpb.Message{
		Type: MsgBoundProp.Enum(), From: new(c.id), To: new(st.Lead), Term: new(st.GetTerm()), Entries: ents,
	})
	return true
}

// Outcome is what a member knows of a proposal whose entry it has not received from Committed.
type Outcome int

const (
	// Pending means that the proposal still waits for raft, or that its entry may still be
	// committed.
	Pending Outcome = iota

	// Lost means that the proposal is not in the log and never will be; see Node.ProposeAgain.
	Lost

	// InDoubt means that the leader has changed, and that waiting for the entry is not worthwhile.
	// The proposal may have taken effect in a snapshot that this member has installed. If it was
	// not bound, the earlier leader may also come back and pass it on.
	InDoubt
)

// Outcome returns the outcome of a proposal. The result holds only if the proposal is not among the
// entries that were received from Committed before Outcome returns.
func (n *Node) Outcome(p *ProposalState) Outcome {
	// The loop marks a proposal as submitted before it knows whether raft accepts it. Only a mark
	// from before appliedTerm is final, so appliedTerm must be loaded first.
	appliedTerm := n.appliedTerm.Load()
	term := p.submitted.Load()
	if term == proposalWaiting || term >= appliedTerm {
		return Pending
	}

	// A snapshot is counted before it is applied, and so before it can raise appliedTerm.
	switch epoch := p.epoch.Load(); {
	case epoch == n.epoch.Load():
		return Lost
	case epoch != unbound || term < n.settledTerm.Load():
		return InDoubt
	}
	return Pending
}

// Settled returns a channel that receives a value when the Outcome of proposals may have changed.
// It is for one receiver.
func (n *Node) Settled() <-chan struct{} { return n.settled }

// ProposeAgain is Propose for a proposal whose Outcome is Lost. p.State is the state of the first
// attempt. The caller must not call Withdraw at the same time.
func (n *Node) ProposeAgain(p Proposal) error {
	p.State.submitted.Store(proposalWaiting)
	return n.Propose(p)
}

// publishSettled makes the terms and the epoch that Outcome needs visible to other goroutines.
func (l *loop) publishSettled() {
	n, appliedTerm, settledTerm := l.node, l.core.applyQueue.appliedTerm, l.succession.settled
	if n.epoch.Load() != l.core.epoch {
		n.epoch.Store(l.core.epoch)
	}
	if n.appliedTerm.Load() == appliedTerm && n.settledTerm.Load() == settledTerm {
		return
	}

	n.appliedTerm.Store(appliedTerm)
	n.settledTerm.Store(settledTerm)
	chans.Wake(n.settled)
}
