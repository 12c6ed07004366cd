package membership

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/engine"
)

func replicaAt(url string) Member { return NewMember("", []string{url}, "", true, nil).AsReplica() }

func TestRoster(t *testing.T) {
	replica, promoted := replicaAt("http://r"), replicaAt("http://p")
	promoted.IsLearner = false
	self, near, far := Member{ID: 1}, Member{ID: 2, IsLearner: true}, Member{ID: 3, IsLearner: true}
	r := Roster{
		Self: self.ID, All: func() []Member { return []Member{self, near, far, replica, promoted} },
		IsInContact: func(id uint64) bool { return id != far.ID },
	}

	require.Equal(t, []Member{near, far, replica, promoted}, r.Others())
	require.Equal(t, []Member{near, far, promoted}, r.Partners())
	require.Equal(t, []Member{near, promoted}, r.Contacts())
	require.Equal(t, []Member{promoted}, r.OtherVoters())

	joining := replicaAt("http://j")
	for id, want := range map[uint64]bool{near.ID: false, replica.ID: true, promoted.ID: false, joining.ID: true} {
		r.Self = id
		require.Equal(t, want, r.Role() == Replica, "%x", id)
	}
}

// TestAdditionCarriesItsLimit: members with different limits apply an addition alike.
func TestAdditionCarriesItsLimit(t *testing.T) {
	for _, own := range []int{1, 9} {
		table, err := NewTable(own, []Member{{ID: 1}}, nil, "")
		require.NoError(t, err)
		add := func(m Member) error {
			context, err := Change{Kind: AddLearnerNode, ID: m.ID, Member: m, MaxLearners: 3}.EncodeContext()
			require.NoError(t, err)
			parsed, err := ParseChange(AddLearnerNode, m.ID, context)
			require.NoError(t, err)
			return table.Apply(new(engine.Batch), parsed)
		}

		require.NoError(t, add(replicaAt("http://a")))
		require.NoError(t, add(replicaAt("http://b")))
		require.ErrorIs(t, add(replicaAt("http://c")), ErrTooManyLearners, "the last place is for a replacement")
		require.NoError(t, add(Member{ID: 2, IsLearner: true}))
		require.ErrorIs(t, add(Member{ID: 3, IsLearner: true}), ErrTooManyLearners)
	}
}

// TestReplacementIgnoresReplicas: a read replica is no successor, is not displaced, and hides none.
func TestReplacementIgnoresReplicas(t *testing.T) {
	lost := Member{ID: 3, PeerURLs: []string{"http://lost"}}
	lost.PeerURLs = lost.unreachablePeerURLs()
	running, neverRun := replicaAt("http://a"), replicaAt("http://b")
	running.ClientURLs = []string{"http://a"}
	members := []Member{{ID: 1}, {ID: 2}, lost, running, neverRun}

	next, err := Replacement{Lost: lost.ID}.Next(members, func(id uint64) Health {
		if id == lost.ID || id == neverRun.ID {
			return Down
		}
		return Healthy
	})
	require.NoError(t, err)
	require.Equal(t, AddLearnerNode, next.Kind)

	require.False(t, MayLackVote([]Member{{ID: 1}, {ID: 2}, running}))
	require.True(t, MayLackVote([]Member{{ID: 1}, {ID: 2}, {ID: 4, IsLearner: true}, running}))
}
