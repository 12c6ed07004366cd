package consensus

import (
	"slices"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// A leader may answer a read or a renewal if no later leader had been elected when the request
// began. A majority proves that by being in the leader's term afterwards: a later leader needs a
// vote from one of them, and a vote raises the voter's term durably before it is sent. raft
// collects this proof with a round of heartbeats. But a follower that passes a request on can give
// its part with the request, and in a cluster of two or three voters no further part is needed.
//
// The proof uses no clock, so it survives a transfer of leadership, a restart, and any delay or
// repetition of the request. It counts the same voters as raft's round would. A leader's log has at
// most one change of members that it has not applied, and majorities before and after a change
// overlap.

// Witness states that a member was in a term after some requests had begun. It holds only for those
// requests, so a member must take it after it has closed their batch. The zero value proves
// nothing.
type Witness struct{ Member, Term uint64 }

// Witness returns this member's witness for the requests that began before the call.
func (n *Node) Witness() Witness {
	s := n.status.Load()
	return Witness{Member: s.ID, Term: s.Term}
}

// IsConfirmedBy reports whether this member leads, and is a majority together with a witness. No
// later leader had then been elected when the requests of the witness began, and s.Commit covers
// all writes that were acknowledged by then. The caller must read s after it has received the
// requests.
//
// The Status is recent enough for this, because the loop publishes it before any effect of a turn,
// such as a vote or a new commit index, leaves the member.
func (s *Status) IsConfirmedBy(w Witness) bool {
	// Until a leader has committed an entry of its term, its commit index may be outdated.
	leads := s.RaftState == raft.StateLeader && s.committedTerm == s.Term
	areTwoVoters := w.Member != s.ID && slices.Contains(s.Voters, w.Member) && slices.Contains(s.Voters, s.ID)
	twoAreMajority := membership.Quorum(len(s.Voters)) <= 2 && !s.isJoint
	return leads && w.Term == s.Term && areTwoVoters && twoAreMajority
}

// newReadRequest returns a request for a read index that carries the term of its witness. raft does
// not use the LogTerm of this message. It fills in the sender, and changes neither field if another
// member passes the message on. etcd and Dolmen up to 1.2 send no term, and ignore it.
func newReadRequest(id []byte, term uint64) *raftpb.Message {
	return &raftpb.Message{Type: raftpb.MsgReadIndex.Enum(), LogTerm: &term, Entries: []*raftpb.Entry{{Data: id}}}
}

// tryAnswerRead answers another member's request for a read index without a round of heartbeats. It
// returns false and does nothing unless the request's witness confirms this leader.
func (l *loop) tryAnswerRead(m *raftpb.Message) bool {
	s := l.node.status.Load()
	if !s.IsConfirmedBy(Witness{Member: m.GetFrom(), Term: m.GetLogTerm()}) {
		return false
	}
	l.core.ownMessages = append(l.core.ownMessages, &raftpb.Message{
		Type: raftpb.MsgReadIndexResp.Enum(), From: new(s.ID), To: m.From, Term: new(s.Term),
		Index: new(s.Commit), Entries: m.GetEntries(),
	})
	return true
}
