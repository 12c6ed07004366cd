package operations

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/member"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/testkit/statetest"
)

// TestReplacerFindsBegun: a member knows which learner takes the place of a lost voter, also after
// the removal of that one, and when there are others.
func TestReplacerFindsBegun(t *testing.T) {
	var members []membership.Member
	for id, url := range []string{"http://a:1", "http://b:1", "http://c:1"} {
		members = append(members, membership.Member{ID: uint64(id + 1), PeerURLs: []string{url}})
	}
	table, err := membership.NewTable(2, members, nil, "")
	require.NoError(t, err)
	r := &Replacer{}
	apply := func(c membership.Change) membership.Replacement {
		t.Helper()
		require.NoError(t, table.Apply(&engine.Batch{}, c))
		return r.findBegun(table.CurrentView())
	}
	add := func(id uint64, url string) membership.Change {
		return membership.Change{
			Kind:   membership.AddLearnerNode,
			ID:     id,
			Member: membership.Member{ID: id, PeerURLs: []string{url}, IsLearner: true},
		}
	}
	next, err := membership.Replacement{Lost: 1}.Next(members, func(id uint64) membership.Health {
		if id == 1 {
			return membership.Down
		}
		return membership.Healthy
	})
	require.NoError(t, err)
	require.Equal(t, membership.Replacement{Lost: 1}, apply(next))
	require.Equal(t, membership.Replacement{Lost: 1}, apply(add(4, "http://a:1")))
	require.Equal(t, membership.Replacement{Lost: 1}, apply(add(5, "http://other:1")))
	begun := apply(membership.Change{Kind: membership.RemoveNode, ID: 1})
	require.Equal(t, membership.Replacement{Lost: 1, PeerURLs: []string{"http://a:1"}}, begun)
	successor, err := begun.FindSuccessor(table.CurrentView().Members())
	require.NoError(t, err)
	require.Equal(t, uint64(4), successor.ID)
	promotion := membership.Change{Kind: membership.AddNode, ID: 4, Member: membership.Member{ID: 4}, Promote: true}
	require.Zero(t, apply(promotion))

	// There are two voters and a learner now, as in the middle of a replacement. But the operator
	// has made them.
	require.Zero(t, apply(membership.Change{Kind: membership.RemoveNode, ID: 2}))
}

// TestReplacerForgetsError: an error of one replacement is logged again in a later one.
func TestReplacerForgetsError(t *testing.T) {
	t.Parallel()
	cfg := member.Config{Logger: zap.NewNop(), State: statetest.New(t).State, Consensus: newNode(t)}
	r := &Replacer{Operator: &Operator{Config: cfg}, logged: "no quorum"}
	require.NoError(t, r.check(t.Context(), time.Now(), membership.Replacement{}))
	require.Empty(t, r.logged)
}
