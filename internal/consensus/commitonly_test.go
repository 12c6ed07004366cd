package consensus

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
)

// filteredTransport sends the messages that pass returns true for.
type filteredTransport struct {
	Transport
	pass func(*raftpb.Message) bool
}

func (f filteredTransport) Send(msgs []*raftpb.Message) {
	for _, m := range msgs {
		if f.pass(m) {
			f.Transport.Send([]*raftpb.Message{m})
		}
	}
}

// startFiltered starts three members with a filter for their messages, and returns the leader too.
func startFiltered(t *testing.T, pass func(*raftpb.Message) bool) (*runningNode, map[uint64]*runningNode) {
	_, nodes := startThreeAs(t, func(cfg *Config) { cfg.Transport = filteredTransport{cfg.Transport, pass} })
	return nodes[leader(t, nodes, 0)], nodes
}

// TestMessagesOfAnEntry: each follower gets the entry, answers once, and gets the commit index.
// All members apply the entry without a tick.
func TestMessagesOfAnEntry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var appends, responses atomic.Int64
		lead, nodes := startFiltered(t, func(m *raftpb.Message) bool {
			switch m.GetType() {
			case raftpb.MsgApp:
				appends.Add(1)
			case raftpb.MsgAppResp:
				responses.Add(1)
			}
			return true
		})
		appends.Store(0)
		responses.Store(0)

		const entries = 20
		want := lead.Status().Applied
		for range entries {
			require.NoError(t, lead.Propose(Proposal{Data: []byte("x")}))
			synctest.Wait()
			want++
			for _, m := range nodes {
				require.Equal(t, want, m.Status().Applied)
			}
		}
		require.EqualValues(t, 4*entries, appends.Load())
		require.EqualValues(t, 2*entries, responses.Load())
	})
}

// TestLostResponseIsRepeated: the leader learns the end of a follower's log although the response
// to the entry was lost, and that to the commit index was omitted.
func TestLostResponseIsRepeated(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var unheard atomic.Uint64
		lead, _ := startFiltered(t, func(m *raftpb.Message) bool { return m.GetFrom() != unheard.Load() })
		follower := lead.Status().ID%3 + 1
		match := func() (index uint64) {
			lead.Matches(func(matches map[uint64]uint64, _ error) { index = matches[follower] })
			synctest.Wait()
			return index
		}

		unheard.Store(follower)
		require.NoError(t, lead.Propose(Proposal{Data: []byte("x")}))
		synctest.Wait()
		require.Equal(t, lead.Status().Commit-1, match())

		unheard.Store(0)
		time.Sleep(2 * lead.cfg.TickInterval * time.Duration(lead.cfg.HeartbeatTicks))
		require.Equal(t, lead.Status().Commit, match())
	})
}
