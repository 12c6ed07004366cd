package sitegate

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"

	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/state/site"
	"github.com/dolmen-io/dolmen/internal/testkit/statetest"
)

// receivers is a transport that records to which members it was to send.
type receivers []uint64

func (r *receivers) Send(msgs []*raftpb.Message) {
	for _, m := range msgs {
		*r = append(*r, m.GetTo())
	}
}

// The IDs of the members in the tests.
const current, old, silent = 1, 2, 3

func askProgram(_ context.Context, m membership.Member) (protocol.Program, error) {
	if m.ID == silent {
		return protocol.Program{}, errors.New("no answer")
	}
	return map[uint64]protocol.Program{current: {Dolmen: "1.6.0"}}[m.ID], nil
}

// TestSiteGate: entries travel from the leader in appends, and to it in proposals.
func TestSiteGate(t *testing.T) {
	for _, kind := range []raftpb.MessageType{raftpb.MsgApp, raftpb.MsgProp} {
		t.Run(kind.String(), func(t *testing.T) { testSiteGate(t, kind) })
	}
}

func testSiteGate(t *testing.T, kind raftpb.MessageType) {
	var got receivers
	g := New(Config{Next: &got, AskProgram: askProgram})
	sendToAll := func(data []byte) receivers {
		got = nil
		var msgs []*raftpb.Message
		for _, id := range []uint64{current, old, silent} {
			entries := []*raftpb.Entry{{}, {Data: data}}
			msgs = append(msgs, &raftpb.Message{Type: &kind, To: &id, Entries: entries})
		}
		g.Send(msgs)
		return got
	}
	entry := state.EncodeSiteEntry(&site.Entry{Kind: site.Compact}, 1)

	require.Equal(t, receivers{current, old, silent}, sendToAll([]byte("a put")))
	require.Empty(t, sendToAll(entry))

	require.NoError(t, g.Confirm(t.Context(), membership.Member{ID: current}))
	require.ErrorIs(t, g.Confirm(t.Context(), membership.Member{ID: old}), errKnowsNoSites)
	require.Error(t, g.Confirm(t.Context(), membership.Member{ID: silent}))
	require.Equal(t, receivers{current}, sendToAll(entry))
}

// TestDroppedMessageCausesQuestion: a message passes when raft sends it again, and only a member
// that knows no sites is logged, once.
func TestDroppedMessageCausesQuestion(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var got receivers
		core, lines := observer.New(zap.WarnLevel)
		members := []membership.Member{{ID: current}, {ID: old}, {ID: silent}}
		g := New(Config{
			Logger: zap.New(core), State: statetest.New(t).State, Next: &got, AskProgram: askProgram,
			Roster: membership.Roster{All: func() []membership.Member { return members }},
		})
		go g.Run(t.Context())

		entries := []*raftpb.Entry{{Data: state.EncodeSiteEntry(&site.Entry{Kind: site.Compact}, 1)}}
		for range 2 {
			for _, m := range members {
				g.Send([]*raftpb.Message{{Type: raftpb.MsgApp.Enum(), To: &m.ID, Entries: entries}})
			}
			time.Sleep(time.Minute)
		}
		require.Equal(t, receivers{current}, got)
		require.Equal(t, 1, lines.Len())
	})
}
