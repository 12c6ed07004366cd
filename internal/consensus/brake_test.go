package consensus

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
)

// startBraked starts three members. The leader, or else a follower, asks to brake until release is
// called.
func startBraked(t *testing.T, leaderAsks bool, queue int) (lead, follower *runningNode, release func()) {
	_, nodes := startThreeAs(t, func(cfg *Config) { cfg.Now, cfg.QueuedProposals = time.Now, queue })
	id := leader(t, nodes, 0)
	lead, follower = nodes[id], nodes[id%3+1]
	asker := nodes[(id+1)%3+1]
	if leaderAsks {
		asker = lead
	}

	released := make(chan struct{})
	go func() {
		for {
			asker.RequestBrake()
			select {
			case <-released:
				return
			case <-t.Context().Done():
				return
			case <-time.After(time.Millisecond):
			}
		}
	}()
	synctest.Wait()
	proposeMany(t, lead, 1) // its response carries a follower's request
	return lead, follower, func() { close(released) }
}

func proposeMany(t *testing.T, n *runningNode, count int) {
	t.Helper()
	for range count {
		require.NoError(t, n.Propose(Proposal{Data: []byte("x")}))
	}
	synctest.Wait()
}

// TestBrakeSlowsAllMembersForALimitedTime: whichever member asks, the proposals of all are held,
// but only for maxBrakeDelay. Reads and the leader's own decisions do not wait.
func TestBrakeSlowsAllMembersForALimitedTime(t *testing.T) {
	for _, leaderAsks := range []bool{true, false} {
		synctest.Test(t, func(t *testing.T) {
			lead, follower, _ := startBraked(t, leaderAsks, 0)
			first := lead.Status().Applied
			proposeMany(t, lead, 3000)
			proposeMany(t, follower, 3000)

			time.Sleep(maxBrakeDelay/2 + brakeSlot/2)
			synctest.Wait()
			applied := lead.Status().Applied
			require.InDelta(t, 1600, applied-first, 600, "1,000 to 2,000 a second")

			began := time.Now()
			index, err := follower.read(t)
			require.NoError(t, err)
			require.Equal(t, follower.Status().Applied, index)
			require.NoError(t, lead.Propose(Proposal{Data: []byte("lease"), Term: lead.Status().Term}))
			synctest.Wait()
			require.Equal(t, applied+1, lead.Status().Applied)
			require.Zero(t, time.Since(began))

			time.Sleep(maxBrakeDelay / 2)
			synctest.Wait()
			require.Equal(t, first+6001, follower.Status().Applied)
		})
	}
}

// TestBrakeQuotaIsForClients: many expired leases do not use it up.
func TestBrakeQuotaIsForClients(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		lead, _, _ := startBraked(t, true, 0)
		for range 2 * brakeQuota {
			require.NoError(t, lead.Propose(Proposal{Data: []byte("lease"), Term: lead.Status().Term}))
		}
		synctest.Wait()
		proposeMany(t, lead, brakeQuota+1)
		require.Equal(t, 1, lead.ProposalsPending())
	})
}

// TestLeaderRemovalFollowsHeldProposals: a leader that was removed could no longer propose them.
func TestLeaderRemovalFollowsHeldProposals(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		lead, follower, _ := startBraked(t, true, 0)
		first := lead.Status().Applied
		proposeMany(t, follower, 400)

		removal := newConfChange(t, raftpb.ConfChangeRemoveNode, lead.Status().ID)
		require.NoError(t, lead.Propose(Proposal{Type: raftpb.EntryConfChange, Data: removal}))
		synctest.Wait()
		require.GreaterOrEqual(t, lead.Status().Applied, first+401)
	})
}

func TestBrakeEndsWithoutRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		lead, follower, release := startBraked(t, false, 0)
		want := lead.Status().Applied + 8000
		proposeMany(t, follower, 4000)
		proposeMany(t, lead, 4000)
		require.Less(t, lead.Status().Applied, want)

		release()
		time.Sleep(brakeTime + 2*brakeSlot)
		require.Equal(t, want, lead.Status().Applied)
	})
}

// TestBrakeLosesNoProposals: a small queue drops none of the proposals that the brake holds. After
// a change of the leader, each is either applied or known to be lost.
func TestBrakeLosesNoProposals(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		lead, follower, _ := startBraked(t, true, 1000)
		first := lead.Status().Applied
		for range 5 {
			proposeMany(t, lead, 400)
			proposeMany(t, follower, 900)
		}
		time.Sleep(maxBrakeDelay)
		proposeMany(t, lead, 1)
		held := make([]ProposalState, 400)
		for i := range held {
			require.NoError(t, follower.Propose(Proposal{Data: fmt.Append(nil, "held ", i), State: &held[i]}))
		}
		synctest.Wait()
		require.Positive(t, lead.ProposalsPending())

		lead.TransferLeader(follower.Status().ID)
		synctest.Wait()
		for i := range held {
			if data := fmt.Sprint("held ", i); !follower.applier.has(data) {
				require.Equal(t, Lost, follower.Outcome(&held[i]))
				require.NoError(t, follower.ProposeAgain(Proposal{Data: []byte(data), State: &held[i]}))
			}
		}
		synctest.Wait()
		const entryOfNewLeader = 1
		require.Equal(t, first+5*1300+401+entryOfNewLeader, follower.Status().Applied)
	})
}
