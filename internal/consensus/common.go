package consensus

import (
	"math"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"go.etcd.io/raft/v3/tracker"
)

// An entry is common if it is committed, and durable in the logs of all members. No leader has to
// send it again, even to a member that restarts. So a member drops it from memory once it has
// applied it, without waiting for the engine's flush. While a member is down, no further entry
// becomes common. A read replica that is down does not count.
//
// The leader sends the last common index as the Index of its heartbeats, which raft does not use.
// Under a leader that sends none, followers keep their entries until the flush.

// defaultMinDropBytes keeps the whole log of a young cluster, so that a joining member needs no
// snapshot.
const defaultMinDropBytes = 4 << 20

// updateCommonIndex computes the last common index, if this member leads.
func (c *core) updateCommonIndex() {
	st := c.rn.BasicStatus()
	if st.RaftState != raft.StateLeader {
		return
	}

	lowest := uint64(math.MaxUint64)
	c.rn.WithProgress(func(id uint64, _ raft.ProgressType, p tracker.Progress) {
		// raft resets RecentActive once in each election timeout, also for a member that keeps up.
		isDown := !p.RecentActive && p.State == tracker.StateProbe
		if !isDown || !c.isReplica(id) {
			lowest = min(lowest, p.Match)
		}
	})
	if index := min(lowest, st.GetCommit()); index > c.commonIndex() {
		c.common = new(index)
	}
}

func (c *core) commonIndex() uint64 {
	if c.common == nil {
		return 0
	}
	return *c.common
}

// announceCommonIndex adds the last common index to m, if m is a heartbeat.
func (c *core) announceCommonIndex(m *raftpb.Message) {
	if m.GetType() == raftpb.MsgHeartbeat {
		m.Index = c.common
	}
}

// recordCommonIndex takes the last common index from m, if m is a heartbeat. The index holds even
// if the sender no longer leads.
func (c *core) recordCommonIndex(m *raftpb.Message) {
	if m.GetType() == raftpb.MsgHeartbeat && m.GetIndex() > c.commonIndex() {
		c.common = new(m.GetIndex())
	}
}

// dropCommonEntries frees the memory of the common entries that are applied.
func (c *core) dropCommonEntries() {
	c.updateCommonIndex()
	c.storage.dropCommon(c.compactableIndex(min(c.commonIndex(), c.applyQueue.applied)))
}
