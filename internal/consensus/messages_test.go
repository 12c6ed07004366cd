package consensus

import (
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"
)

// sentTo records the receivers of messages.
type sentTo struct{ calls [][]uint64 }

func (s *sentTo) Send(msgs []*raftpb.Message) {
	var to []uint64
	for _, m := range msgs {
		to = append(to, m.GetTo())
	}
	s.calls = append(s.calls, to)
}

func TestConfirmedPeers(t *testing.T) {
	var everyone *ConfirmedPeers
	require.True(t, everyone.Has(1))
	peers, sent := &ConfirmedPeers{}, &sentTo{}
	transport := confirmedTransport{sent, peers}
	msgs := []*raftpb.Message{{To: new(uint64(1))}, {To: new(uint64(2))}, {To: new(uint64(1))}}
	transport.Send(msgs)
	peers.Add(2)
	transport.Send(msgs)
	peers.AddEveryone()
	transport.Send(msgs)
	require.Equal(t, [][]uint64{{2}, {1, 2, 1}}, sent.calls)
	require.Len(t, msgs, 3, "raft keeps them")
}

// TestUnconfirmedSenders: messages of a peer that is not confirmed do not reach raft, and its
// snapshots are refused.
func TestUnconfirmedSenders(t *testing.T) {
	peers := &ConfirmedPeers{}
	n := &Node{cfg: Config{ConfirmedPeers: peers}, inbox: newInbox(1, 0)}
	beat := &raftpb.Message{Type: raftpb.MsgHeartbeat.Enum(), From: new(uint64(2)), To: new(uint64(1))}
	snapshot := &raftpb.Message{
		Type: raftpb.MsgSnap.Enum(),
		From: new(uint64(2)),
		To:   new(uint64(1)),
		Snapshot: &raftpb.Snapshot{
			Metadata: &raftpb.SnapshotMetadata{
				Index:     new(uint64(5)),
				Term:      new(uint64(1)),
				ConfState: &raftpb.ConfState{Voters: []uint64{2}},
			}},
	}
	require.NoError(t, n.Step(t.Context(), beat))
	require.ErrorIs(t, n.Step(t.Context(), snapshot), ErrUnconfirmed)
	require.Empty(t, n.inbox.peek().messages)
	peers.Add(2)
	require.NoError(t, n.Step(t.Context(), beat))
	require.NoError(t, n.Step(t.Context(), snapshot))
	require.Len(t, n.inbox.peek().messages, 2)
}

func TestValidateMessage(t *testing.T) {
	from := proto.Uint64(2)
	bad := &raftpb.Entry{Type: raftpb.EntryConfChange.Enum(), Data: []byte("?")}
	for want, m := range map[string]*raftpb.Message{
		"": {
			Type:    raftpb.MsgApp.Enum(),
			From:    from,
			Index:   proto.Uint64(4),
			Entries: newEntries(1, 5, 7),
		},
		"no message":                nil,
		"never send each other":     {Type: raftpb.MsgHup.Enum(), From: from},
		"0 is no member id":         {Type: raftpb.MsgApp.Enum()},
		"a snapshot at index 0":     {Type: raftpb.MsgSnap.Enum(), From: from},
		"without entries":           {Type: raftpb.MsgProp.Enum(), From: from},
		"proposal of a conf change": {Type: raftpb.MsgProp.Enum(), From: from, Entries: []*raftpb.Entry{{}, bad}},
		"unknown entry type 9": {
			Type:    raftpb.MsgProp.Enum(),
			From:    from,
			Entries: []*raftpb.Entry{{Type: raftpb.EntryType(9).Enum()}},
		},
		"entry 5 follows on index 6": {
			Type:    raftpb.MsgApp.Enum(),
			From:    from,
			Index:   proto.Uint64(6),
			Entries: newEntries(1, 5, 7),
		},
		"with 0 entries":               {Type: raftpb.MsgReadIndex.Enum(), From: from},
		"heartbeat context of 3 bytes": {Type: raftpb.MsgHeartbeatResp.Enum(), From: from, Context: []byte("abc")},
	} {
		err := validateMessage(m)
		if want == "" {
			require.NoError(t, err)
			continue
		}
		require.ErrorContains(t, err, want)
	}
	v2 := &raftpb.Entry{Type: raftpb.EntryConfChangeV2.Enum()}
	require.NoError(t, validateMessage(&raftpb.Message{
		Type:    raftpb.MsgProp.Enum(),
		From:    from,
		Entries: []*raftpb.Entry{v2},
	}))
}
