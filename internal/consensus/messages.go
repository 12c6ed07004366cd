package consensus

import (
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"
)

// validateMessage returns an error for a message of another member that raft must not see, for
// example because raft would panic. Only a broken member sends such a message, and the receiver
// must survive it.
func validateMessage(m *raftpb.Message) error {
	switch {
	case m == nil:
		return errors.New("no message")
	case raft.IsLocalMsg(m.GetType()):
		return fmt.Errorf("members never send each other %v", m.GetType())
	case m.GetFrom() == raft.None, raft.IsLocalMsgTarget(m.GetFrom()):
		return fmt.Errorf("%x is no member id", m.GetFrom())
	}

	switch m.GetType() {
	case raftpb.MsgSnap:
		meta := m.GetSnapshot().GetMetadata()
		if meta.GetIndex() == 0 || meta.GetTerm() == 0 || len(meta.GetConfState().GetVoters()) == 0 {
			return fmt.Errorf("a snapshot at index %d of term %d with %d voters", meta.GetIndex(), meta.GetTerm(),
				len(meta.GetConfState().GetVoters()))
		}
	case raftpb.MsgProp, MsgBoundProp:
		return validateProposals(m.GetEntries())
	case raftpb.MsgApp:
		for i, e := range m.GetEntries() {
			previous := m.GetIndex() + uint64(i) // m.Index is the index before the first entry
			if e.GetIndex() != previous+1 {
				return fmt.Errorf("entry %d follows on index %d", e.GetIndex(), previous)
			}
		}
	case raftpb.MsgReadIndex, raftpb.MsgReadIndexResp:
		if len(m.GetEntries()) != 1 {
			return fmt.Errorf("%v with %d entries, not one", m.GetType(), len(m.GetEntries()))
		}
	case raftpb.MsgHeartbeatResp:
		// raft reads a context that is not empty as a number of 8 bytes.
		if n := len(m.GetContext()); n > 0 && n < 8 {
			return fmt.Errorf("heartbeat context of %d bytes", n)
		}
	}
	return nil
}

// validateProposals checks entries that another member has forwarded. raft panics on a malformed
// conf change.
func validateProposals(ents []*raftpb.Entry) error {
	if len(ents) == 0 {
		return errors.New("proposal without entries")
	}
	for _, e := range ents {
		var into proto.Message
		switch e.GetType() {
		case raftpb.EntryNormal:
			continue
		case raftpb.EntryConfChange:
			into = &raftpb.ConfChange{}
		case raftpb.EntryConfChangeV2:
			into = &raftpb.ConfChangeV2{}
		default:
			return fmt.Errorf("proposal of unknown entry type %d", e.GetType())
		}
		if err := proto.Unmarshal(e.GetData(), into); err != nil {
			return fmt.Errorf("proposal of a conf change: %w", err)
		}
	}
	return nil
}

// ErrUnconfirmed means that a snapshot is refused because its sender is not among the
// ConfirmedPeers.
var ErrUnconfirmed = errors.New("consensus: its sender has not said yet whether this member has run before")

// ConfirmedPeers are the peers with which a member that has begun without data exchanges messages.
// The zero value has none. It is safe for concurrent use.
//
// A majority may count on votes and acknowledgements of a member that has lost its data since. With
// an empty log the member would vote for a leader that lacks entries which the member had
// acknowledged. So it exchanges no messages with a peer until the peer has confirmed that the
// member never ran. Until then, the peer is unreachable for raft.
//
// Peers are never removed. A response that waits for the disk is therefore for a peer that is still
// confirmed when it is sent, and a member's own vote is only counted together with those of
// confirmed peers.
type ConfirmedPeers struct {
	everyone atomic.Bool
	mu       struct {
		sync.RWMutex
		ids map[uint64]bool
	}
}

// Add confirms a peer.
func (c *ConfirmedPeers) Add(id uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.mu.ids == nil {
		c.mu.ids = map[uint64]bool{}
	}
	c.mu.ids[id] = true
}

// AddEveryone confirms all peers, also future ones.
func (c *ConfirmedPeers) AddEveryone() { c.everyone.Store(true) }

// Has reports whether a peer is confirmed. A nil *ConfirmedPeers confirms all peers.
func (c *ConfirmedPeers) Has(id uint64) bool {
	if c == nil || c.everyone.Load() {
		return true
	}
	c.mu.RLock()
	defer c.mu.RUnlock()
	return c.mu.ids[id]
}

// confirmedTransport sends messages to confirmed peers only.
type confirmedTransport struct {
	Transport
	peers *ConfirmedPeers
}

// Send implements Transport.
func (t confirmedTransport) Send(msgs []*raftpb.Message) {
	withheld := func(m *raftpb.Message) bool { return !t.peers.Has(m.GetTo()) }
	if slices.ContainsFunc(msgs, withheld) {
		msgs = slices.DeleteFunc(slices.Clone(msgs), withheld)
	}
	if len(msgs) > 0 {
		t.Transport.Send(msgs)
	}
}
