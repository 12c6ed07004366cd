package server

import (
	"context"
	"errors"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

// receivers is a transport that records to which members it was to send.
type receivers []uint64

func (r *receivers) Send(msgs []*raftpb.Message) {
	for _, m := range msgs {
		*r = append(*r, m.GetTo())
	}
}

func TestSiteGate(t *testing.T) {
	const current, old, silent = 1, 2, 3
	var got receivers
	g := newSiteGate(nil, &got, func(_ context.Context, m membership.Member) (bool, error) {
		if m.ID == silent {
			return false, errors.New("no answer")
		}
		return m.ID == current, nil
	})
	sendToAll := func(data []byte) receivers {
		got = nil
		var msgs []*raftpb.Message
		for _, id := range []uint64{current, old, silent} {
			entries := []*raftpb.Entry{{}, {Data: data}}
			msgs = append(msgs, &raftpb.Message{Type: raftpb.MsgApp.Enum(), To: &id, Entries: entries})
		}
		g.Send(msgs)
		return got
	}
	entry := state.EncodeSiteEntry(&site.Entry{Kind: site.Compact}, 1)

	require.Equal(t, receivers{current, old, silent}, sendToAll([]byte("a put")))
	require.Empty(t, sendToAll(entry))

	require.NoError(t, g.confirm(t.Context(), membership.Member{ID: current}))
	require.ErrorIs(t, g.confirm(t.Context(), membership.Member{ID: old}), errKnowsNoSites)
	require.Error(t, g.confirm(t.Context(), membership.Member{ID: silent}))
	require.Equal(t, receivers{current}, sendToAll(entry))
}
