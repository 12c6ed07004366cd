package server

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/member"
	"github.com/dolmen-io/dolmen/internal/member/operations"
	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// TestChangesWaitForTheirTurn: no change of the voters goes round the leader's turn, and each is
// checked again if another one comes first.
func TestChangesWaitForTheirTurn(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	f := newFleet(t, config.EngineMemory, 3)
	leader := f.members[f.leader()]
	at := (f.leader() + 1) % 3
	follower, third := f.members[at], f.members[(at+1)%3]
	learner := addition(membership.AddLearnerNode, 7, "http://127.0.0.7:0")
	_, err := follower.serving.operator.Reconfigure(t.Context(), learner)
	require.NoError(t, err)

	t.Run("an outdated check", func(t *testing.T) {
		promotion := membership.Change{ID: 7, Member: membership.Member{ID: 7}, Promote: true}
		removal := membership.Change{Kind: membership.RemoveNode, ID: third.id.Member}
		voter := addition(membership.AddNode, 8, "http://127.0.0.8:0")
		for _, c := range []membership.Change{promotion, removal, voter} {
			c.CheckedVoters = membership.VoterIDs(leader.appliedMembers())[1:]
			_, err := leader.serving.operator.Reconfigure(t.Context(), c)
			require.ErrorIs(t, err, membership.ErrOvertaken)
		}
		_, err := follower.serving.operator.Reconfigure(t.Context(), promotion)
		require.ErrorIs(t, err, consensus.ErrLeaderChanged)
	})

	t.Run("a join", func(t *testing.T) {
		removal := membership.Change{Kind: membership.RemoveNode, ID: learner.ID}
		_, err := follower.serving.operator.Reconfigure(t.Context(), removal)
		require.NoError(t, err)
		f.awaitSteady()

		turn := leader.serving.operator.Turn
		defer func(held bool) { turn <- held }(<-turn)
		ctx, cancel := context.WithTimeout(t.Context(), 500*time.Millisecond)
		defer cancel()
		require.ErrorIs(t, follower.frontend.services.Join(ctx, peers.JoinRequest{PeerURL: "http://127.0.0.9:0"}),
			request.ErrTimeout)
		require.Len(t, leader.appliedMembers(), 3)
	})

	t.Run("a scale-down", func(t *testing.T) {
		o := *follower.serving.operator
		o.Peers = &changingLeader{Peers: o.Peers, before: func() {
			voter := addition(membership.AddNode, 9, "http://127.0.0.9:0")
			_, err := leader.serving.operator.Reconfigure(t.Context(), voter)
			require.NoError(t, err)
		}}
		leaves := func(m membership.Member) bool { return m.ID == third.id.Member }
		f.eventually(func() bool {
			err = (&operations.Shrinker{Operator: &o}).RemoveNext(t.Context(), leaves)
			return len(leader.appliedMembers()) != 3
		}, "the shrinker asks the leader")
		require.Error(t, err)
		require.Len(t, leader.appliedMembers(), 4)
	})
}

// changingLeader interferes with the requests that a follower sends to the leader for changes.
type changingLeader struct {
	member.Peers
	before   func() // is called before each request; may be nil
	declines bool
	loses    int // the number of answers that are lost
}

func (p *changingLeader) ChangeMembers(
	ctx context.Context, leader membership.Member, c membership.Change, by auth.ForwardedCaller,
) ([]membership.Member, error) {
	if p.declines {
		return nil, operations.ErrDeclined
	}
	if p.before != nil {
		p.before()
	}
	members, err := p.Peers.ChangeMembers(ctx, leader, c, by)
	if p.loses--; p.loses >= 0 {
		return nil, operations.ErrUnanswered
	}
	return members, err
}

func TestChangeThroughAFollower(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	f := newFleet(t, config.EngineMemory, 3)
	leader := f.leader()
	follower := f.members[(leader+1)%3]
	removal := func(id uint64) membership.Change { return membership.Change{Kind: membership.RemoveNode, ID: id} }

	id := uint64(7)
	for name, p := range map[string]changingLeader{
		"answered": {}, "the leader declines": {declines: true}, "an answer is lost": {loses: 1},
	} {
		t.Run(name, func(t *testing.T) {
			id++
			change := func(c membership.Change) ([]membership.Member, error) {
				o, interfering := *follower.serving.operator, p
				interfering.Peers, o.Peers = o.Peers, &interfering
				return o.Reconfigure(t.Context(), c)
			}
			members, err := change(addition(membership.AddLearnerNode, id, "http://127.0.0.7:0"))
			require.NoError(t, err)
			require.Len(t, members, 4)
			require.Equal(t, members, follower.appliedMembers())

			_, err = change(addition(membership.AddNode, 99, "http://127.0.0.7:0"))
			require.ErrorIs(t, err, membership.ErrPeerURLExists)
			_, err = change(removal(99))
			require.ErrorIs(t, err, membership.ErrNotFound)
			members, err = change(removal(id))
			require.NoError(t, err)
			require.Len(t, members, 3)
		})
	}

	t.Run("the leader has just died", func(t *testing.T) {
		dead := f.members[leader].id.Member
		f.crash(leader)
		members, err := follower.serving.operator.Reconfigure(t.Context(), removal(dead))
		require.NoError(t, err)
		require.Len(t, members, 2)
	})
}

// TestChangeAfterATimeout: a change that has timed out may still take effect, so the next one waits
// for its outcome.
func TestChangeAfterATimeout(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	f, gates := newHangingFleet(t, 3)
	at := f.leader()
	f.put(at, "k", "v")
	f.require("k", "v")
	o := f.members[at].serving.operator
	first := addition(membership.AddNode, 7, "http://127.0.0.7:0")
	second := addition(membership.AddNode, 8, "http://127.0.0.8:0")
	second.CheckedVoters = membership.VoterIDs(f.members[at].appliedMembers())

	gates[(at+1)%3].hang()
	gates[(at+2)%3].hang()
	ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
	defer cancel()
	_, err := o.Reconfigure(ctx, first)
	require.ErrorIs(t, err, request.ErrTimeout)

	// The disks return when the second change has made its first proposal.
	ended := make(chan error, 1)
	go func() {
		_, err := o.Reconfigure(t.Context(), second)
		ended <- err
	}()
	f.eventually(func() bool { return len(ended) > 0 || metric(t, f.members[at], "etcd_server_proposals_pending") > 0 },
		"the second change proposes")
	gates[(at+1)%3].release()
	gates[(at+2)%3].release()
	err = <-ended
	if f.members[at].appliedMembers()[0].ID == first.ID { // a new leader may have dropped it
		require.ErrorIs(t, err, membership.ErrOvertaken)
	}
}
