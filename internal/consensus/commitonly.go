package consensus

import (
	"slices"

	"go.etcd.io/raft/v3/raftpb"
)

// When the commit index rises, the leader sends each follower a MsgApp without entries. raft
// answers it with an index that the follower has acknowledged before, which tells the leader
// nothing. Such responses are a quarter of all messages at a moderate load, and each one wakes the
// log writer and the leader. So a follower omits the response to a MsgApp that has no entries and
// raises its commit index.
//
// This is safe, because raft tolerates the loss of any message. It delays nothing, because the
// response to the entries themselves is never omitted. If the network has lost that response, the
// leader repeats an empty MsgApp after each heartbeat. The commit index cannot rise beyond the
// follower's last entry, so one of these is answered.

// stepEmptyAppend passes raft a MsgApp without entries, and notes if its response can be omitted.
func (c *core) stepEmptyAppend(m *raftpb.Message) {
	before := c.rn.BasicStatus().GetCommit()
	c.step(m)
	if c.rn.BasicStatus().GetCommit() > before {
		c.commitOnly = append(c.commitOnly, m)
	}
}

// omitResponses removes one response for each message of c.commitOnly from a MsgStorageAppend. The
// response to the entries can be in the same message and is equal, so it does not matter which of
// the two stays.
func (c *core) omitResponses(write *raftpb.Message) {
	for _, m := range c.commitOnly {
		at := slices.IndexFunc(write.GetResponses(), func(r *raftpb.Message) bool {
			return r.GetType() == raftpb.MsgAppResp && !r.GetReject() &&
				r.GetTo() == m.GetFrom() && r.GetTerm() == m.GetTerm() && r.GetIndex() == m.GetIndex()
		})
		if at >= 0 {
			write.Responses = slices.Delete(write.Responses, at, at+1)
		}
	}
	clear(c.commitOnly)
	c.commitOnly = c.commitOnly[:0]
}
