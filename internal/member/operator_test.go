package member

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// peersSince are members that have all been connected since a time.
type peersSince struct {
	Peers
	since time.Time
}

func (p peersSince) ActiveSince(uint64) time.Time { return p.since }

func TestConnected(t *testing.T) {
	const leader, follower = 2, 3
	node := newNode(t, &sentMessages{})
	steps, err := node.NewStepper()
	require.NoError(t, err)
	connected := func(id uint64, since time.Time) membership.ConnectionState {
		_, err := steps.RunTurn()
		require.NoError(t, err)
		return (&Operator{Config: Config{Consensus: node, Peers: peersSince{since: since}}}).Connected(id)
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
