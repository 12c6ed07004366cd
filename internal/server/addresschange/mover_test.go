package addresschange

import (
	"context"
	"os"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/server/start"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

const oldURL, newURL = "http://127.0.0.1:1", "http://127.0.0.1:2"

// testMover is the mover of a leader that has the ID 1, and the flag to move to newURL.
type testMover struct {
	*Mover
	members []membership.Member
	sentTo  []string // the URLs that the transport has for the member
}

// dataDir is the disk of a Locator, which only writes files.
type dataDir struct{ start.Disk }

func (dataDir) FileSystem() files.System { return files.Unsynced() }

func newTestMover(t *testing.T, flag string) *testMover {
	flags := config.Default()
	flags.DataDir, flags.NewPeerURLs = t.TempDir(), flag
	require.NoError(t, os.Mkdir(datadir.MemberDir(flags.DataDir), 0o700))
	ready := make(chan struct{})
	close(ready)

	m := &testMover{members: []membership.Member{{ID: 1, Name: "a", PeerURLs: []string{oldURL}}}}
	m.Mover = NewMover(Config{
		StartAddress: StartAddress{locator: start.Locator{
			Starter: start.Starter{Config: flags, Disk: dataDir{}}, Own: peers.Identity{Member: 1, NewPeerURLs: flag},
		}},
		Logger: zap.NewNop(), Ready: ready,
		Addresses: NewPeerAddresses(func(urls map[uint64][]string, _ ...uint64) error {
			m.sentTo = urls[1]
			return nil
		}),
		KnownMembers: func() ([]membership.Member, bool) { return m.members, true },
		AppliedIndex: func() uint64 { return 7 },
		Files:        files.Unsynced(),
		IsLeader:     func() bool { return true },
		Reconfigure: func(_ context.Context, c membership.Change) ([]membership.Member, error) {
			m.members[0].PeerURLs = c.Member.PeerURLs
			return m.members, nil
		},
	})
	require.NoError(t, m.Addresses.SetStored(map[uint64][]string{1: {oldURL}}, nil))
	return m
}

// TestLeaderStoresNewURLs begins after start.Locator.CheckMove has allowed the move.
func TestLeaderStoresNewURLs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newTestMover(t, "a="+newURL)
		require.NoError(t, m.Addresses.redirect(start.Move{1: {newURL}}))
		require.NoError(t, m.Addresses.SetStored(map[uint64][]string{1: {oldURL}}, nil))
		require.Equal(t, []string{newURL}, m.sentTo, "the move has priority")

		require.NoError(t, m.Run(t.Context()))
		require.Equal(t, []string{newURL}, m.members[0].PeerURLs)
		require.False(t, m.Addresses.isRedirected())

		var next start.Result
		next.Consensus.Applied = m.AppliedIndex()
		require.True(t, m.locator.RecallMove(next), "the next start ignores the flag")
	})
}

// TestRecordWaitsForTheLog: the record of a move names an applied index.
func TestRecordWaitsForTheLog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newTestMover(t, "a="+newURL)
		m.Files = files.Gated(m.Files, func() error { return consensus.ErrLogBehind })
		require.NoError(t, m.Addresses.redirect(start.Move{1: {newURL}}))
		require.NoError(t, m.Run(t.Context()))

		var next start.Result
		next.Consensus.Applied = m.AppliedIndex()
		require.False(t, m.locator.RecallMove(next))
	})
}

func TestForgottenFlag(t *testing.T) {
	t.Run("used before", func(t *testing.T) {
		m := newTestMover(t, "a="+newURL)
		m.isUsed = true
		require.NoError(t, m.Run(t.Context()))
		require.Equal(t, []string{oldURL}, m.sentTo)

		require.Nil(t, m.Describe(true), "the member has not moved")
		m.newURL.Store(newURL)
		require.NotEmpty(t, m.Describe(true).Obstacle)
		require.Equal(t, &protocol.Move{}, m.Describe(false), "only users see addresses")
	})
	t.Run("the cluster works without it", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			m, began := newTestMover(t, "unknown="+newURL), time.Now()
			require.NoError(t, m.Run(t.Context()))
			require.InDelta(t, maxNeedlessMoves*moveInterval, time.Since(began), float64(moveInterval))
			require.Equal(t, []string{oldURL}, m.sentTo)
		})
	})
}

// TestRefusedMove: a move without a majority could form a second cluster.
func TestRefusedMove(t *testing.T) {
	m := newTestMover(t, "a="+newURL)
	m.members = append(m.members,
		membership.Member{ID: 2, Name: "b", PeerURLs: []string{"http://127.0.0.1:3"}},
		membership.Member{ID: 3, Name: "c", PeerURLs: []string{"http://127.0.0.1:4"}})
	_, err := m.locator.PlanMove(m.members)
	require.NoError(t, err, "only CheckMove refuses")

	for range 2 { // the second round would store the URLs
		isComplete, err := m.advance(t.Context(), m.members)
		require.Error(t, err)
		require.False(t, isComplete)
	}
	require.Equal(t, []string{oldURL}, m.sentTo)
	require.Equal(t, []string{oldURL}, m.members[0].PeerURLs)
}
