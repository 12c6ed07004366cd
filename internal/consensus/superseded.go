package consensus

import (
	"slices"

	"go.etcd.io/raft/v3/raftpb"
)

// DropSuperseded makes room in a full queue of messages for one member. Of the heartbeats, their
// responses and the appends without entries, it keeps only the last of each sender and term. It
// changes the queue in place, and keeps its order.
//
// raft bounds the entries in flight, but not these messages: each round of reads causes a
// heartbeat, and each response of a follower that lags causes an append. The last one does the work
// of all, because it has the newest commit index and confirms the earlier reads too. If the queue
// lost entries instead, the leader would send all that follow them again.
func DropSuperseded(queue []*raftpb.Message) []*raftpb.Message {
	type series struct {
		kind       raftpb.MessageType
		from, term uint64
	}
	hasLater := map[series]bool{}
	for i, m := range slices.Backward(queue) {
		kind := m.GetType()
		isEmptyAppend := kind == raftpb.MsgApp && len(m.GetEntries()) == 0
		if kind != raftpb.MsgHeartbeat && kind != raftpb.MsgHeartbeatResp && !isEmptyAppend {
			continue
		}

		if s := (series{kind, m.GetFrom(), m.GetTerm()}); hasLater[s] {
			queue[i] = nil
		} else {
			hasLater[s] = true
		}
	}
	return slices.DeleteFunc(queue, func(m *raftpb.Message) bool { return m == nil })
}
