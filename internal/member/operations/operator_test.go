package operations

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/member"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// peersSince are members that have all been connected since a time.
type peersSince struct {
	member.Peers
	since time.Time
}

func (p peersSince) ActiveSince(uint64) time.Time { return p.since }

// nowhere is a raft log and a transport that discard everything.
type nowhere struct{ consensus.Log }

func (nowhere) Append(*raftpb.HardState, []*raftpb.Entry) error { return nil }

func (nowhere) Send([]*raftpb.Message) {}

// newNode returns node 1 of three voters. It does not run.
func newNode(t *testing.T) *consensus.Node {
	t.Helper()
	node, err := consensus.Open(consensus.Config{
		ID: 1, Log: nowhere{}, Transport: nowhere{}, Logger: zap.NewNop(),
		TickInterval: time.Second, ElectionTicks: 10, HeartbeatTicks: 1,
		Restored: consensus.Restored{
			HardState: &raftpb.HardState{Term: new(uint64(5))},
			ConfState: &raftpb.ConfState{Voters: []uint64{1, 2, 3}},
		},
	})
	require.NoError(t, err)
	return node
}

func TestConnected(t *testing.T) {
	const leader, follower = 2, 3
	node := newNode(t)
	steps, err := node.NewStepper()
	require.NoError(t, err)
	connected := func(id uint64, since time.Time) membership.ConnectionState {
		_, err := steps.RunTurn()
		require.NoError(t, err)
		return (&Operator{Config: member.Config{Consensus: node, Peers: peersSince{since: since}}}).Connected(id)
	}
	require.NoError(t, node.Step(t.Context(), &raftpb.Message{
		Type: raftpb.MsgHeartbeat.Enum(), From: new(uint64(leader)), To: new(uint64(1)), Term: new(uint64(5)),
	}))

	longAgo := time.Now().Add(-time.Minute)
	require.Equal(t, membership.ConnectionState{}, connected(leader, time.Time{}))
	require.Equal(t, membership.ConnectionState{Connected: true}, connected(leader, time.Now()))
	require.Equal(t, membership.ConnectionState{Connected: true, Stable: true}, connected(leader, longAgo))

	node.ReportUnreachable(leader)
	require.Equal(t, membership.ConnectionState{Connected: true}, connected(leader, longAgo))
	require.Equal(t, membership.ConnectionState{Connected: true, Stable: true}, connected(follower, longAgo))
}
