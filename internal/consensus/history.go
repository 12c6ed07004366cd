package consensus

import (
	"errors"
	"fmt"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
)

// raft assumes that a leader has every committed entry. That fails if the voters go back to copies
// of their directories, and another member keeps its data. That member would serve lost writes
// as current ones. Each of three observations proves that a member has committed entries which
// its leader lacks:
//
//   - The leader gets an acknowledgement in its term that is beyond its log. It tells the member by
//     a heartbeat with Reject, whose LogTerm is the leader's last index. raft uses neither field.
//   - The member gets a read index below the commit index that it had when the round began. The
//     leader must run Dolmen, because a sole etcd voter can answer too low after a restart.
//   - The member and the leader have committed the same index with different terms. A catch-up
//     from files is no such proof, because a snapshot follows if it fails.
//
// If the leader has written as many entries again in the same term, only the data shows the
// difference. See datacheck.Checks.WatchReconnections.

// ErrOtherHistory means that this member has committed entries that the leader lacks. The member
// stops.
var ErrOtherHistory = errors.New("this member has writes that the cluster has lost")

// rejectOtherHistory reports whether m acknowledges entries that this leader does not have. raft
// must not see such a message. The sender is told instead.
func (c *core) rejectOtherHistory(m *raftpb.Message) bool {
	isBeyondLog := m.GetType() == raftpb.MsgAppResp && !m.GetReject() && m.GetIndex() > c.last.index
	if !isBeyondLog || !c.leadsIn(m.GetTerm()) {
		return false
	}
	c.ownMessages = append(c.ownMessages, &raftpb.Message{
		Type: raftpb.MsgHeartbeat.Enum(), From: new(c.id), To: m.From, Term: m.Term,
		Reject: new(true), LogTerm: new(c.last.index), RejectHint: bindingMark,
	})
	return true
}

// checkHistory returns ErrOtherHistory if m is the result of the leader's rejectOtherHistory, or
// contradicts a committed entry.
func (c *core) checkHistory(m *raftpb.Message) error {
	if m.GetType() == raftpb.MsgHeartbeat && m.GetReject() {
		return fmt.Errorf("%w: the leader's log ends at index %d", ErrOtherHistory, m.GetLogTerm())
	}
	isFromRaft := m.GetType() == raftpb.MsgApp && m.GetVote() != fromFiles
	if !isFromRaft || m.GetIndex() > min(m.GetCommit(), c.commit) || m.GetLogTerm() == 0 {
		return nil
	}

	// During a write, the storage may still have entries that raft has replaced.
	if last, err := c.storage.Term(c.last.index); err == nil && last == c.last.term {
		if own, err := c.storage.Term(m.GetIndex()); err == nil && own != 0 && own != m.GetLogTerm() {
			return fmt.Errorf("%w: it has committed index %d in term %d, and the leader in term %d",
				ErrOtherHistory, m.GetIndex(), own, m.GetLogTerm())
		}
	}
	return nil
}

// checkReadIndex returns ErrOtherHistory if the leader has answered a round with an index below
// commit, this member's commit index at the beginning of the round.
func (c *core) checkReadIndex(index, commit uint64) error {
	if index >= commit || c.soft.RaftState == raft.StateLeader || c.bindingTerm != c.term {
		return nil
	}
	return fmt.Errorf("%w: it has committed index %d, and the leader only %d", ErrOtherHistory, commit, index)
}
