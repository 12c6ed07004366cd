package server

import (
	"io"
	"strings"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"
)

// sendRefusedSnapshot sends a snapshot to a member whose disk is full, as a leader does that has no
// report about that disk yet.
func (f *sizedFleet) sendRefusedSnapshot(from, to int) {
	f.t.Helper()
	sender, id := f.members[from], f.members[to].id.Member

	// A stream that opens after the refusal would hide it. There is one in each direction.
	require.Eventually(f.t, func() bool {
		return f.lines[from].FilterMessageSnippet("established TCP streaming").
			FilterField(zap.String("remote-peer-id", types.ID(id).String())).Len() >= 2
	}, fleetPatience, time.Millisecond)

	m := &raftpb.Message{Type: raftpb.MsgSnap.Enum(), From: &sender.id.Member, To: &id, Snapshot: &raftpb.Snapshot{}}
	sent := make(chan bool)
	sender.network.transport.SendSnapshot(m, io.NopCloser(strings.NewReader("data")), 4,
		func(ok bool) { sent <- ok })
	require.False(f.t, <-sent)
	require.Positive(f.t, f.lines[to].FilterMessageSnippet("refused a snapshot").Len())
}
