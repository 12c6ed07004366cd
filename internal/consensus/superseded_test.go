package consensus

import (
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
)

// TestHeartbeatsDoNotOverflowTheInbox: a follower that was held up reads thousands of heartbeats at
// once. They displace neither entries nor the messages of other members and terms.
func TestHeartbeatsDoNotOverflowTheInbox(t *testing.T) {
	message := func(kind raftpb.MessageType, from, term uint64, entries ...*raftpb.Entry) *raftpb.Message {
		return &raftpb.Message{Type: &kind, From: &from, Term: &term, Entries: entries}
	}
	want := []*raftpb.Message{
		message(raftpb.MsgHeartbeat, 2, 2),
		message(raftpb.MsgHeartbeatResp, 2, 1),
		message(raftpb.MsgHeartbeatResp, 3, 1),
		message(raftpb.MsgApp, 2, 1, &raftpb.Entry{}),
		message(raftpb.MsgApp, 2, 1),
	}
	var in inbox
	for _, m := range want {
		require.NoError(t, in.addMessage(m))
	}
	var last *raftpb.Message
	for commit := range uint64(maxQueuedMessages - len(want)) {
		last = message(raftpb.MsgHeartbeat, 2, 1)
		last.Commit = &commit
		require.NoError(t, in.addMessage(last))
	}

	entries := message(raftpb.MsgApp, 2, 1, &raftpb.Entry{})
	require.NoError(t, in.addMessage(entries))
	require.Equal(t, append(want, last, entries), in.mu.messages)
}
