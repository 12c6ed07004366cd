package repair

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// TestTrackSuccessor: others change the members while the replacement of c waits.
func TestTrackSuccessor(t *testing.T) {
	t.Parallel()
	view := func(names string) *clusterView { // a capital is a learner
		v := &clusterView{Cluster: &diagnosis.Cluster{}}
		for _, letter := range names {
			id := letter | ' '
			v.members = append(v.members, membership.Member{
				ID: uint64(id), Name: string(id), PeerURLs: []string{"http://" + string(id)}, IsLearner: id != letter,
			})
		}
		return v
	}
	for _, tc := range []struct {
		before, after, failure string
		dispensable            uint64
	}{
		{before: "abcD", after: "abD"},
		{before: "abcD", after: "abd"},
		{before: "abcD", after: "abcd"},
		{before: "abcD", after: "abdE"},
		{before: "abcD", after: "abcED"},
		{before: "abcD", after: "abc", dispensable: 'd'},
		{before: "abcD", after: "ab", dispensable: 'd', failure: "the voters are now a, b;"},
		{before: "abcD", after: "abc", failure: "the new member d"},
		{before: "abcD", after: "abcE", failure: "the new member d"},
		{before: "abcD", after: "abe", failure: "the new member d"},
		{before: "abcD", after: "abDe", failure: "another member was promoted"},
		{before: "abc", after: "ab", failure: "the lost member was removed"},
		{before: "abc", after: "abcDE", failure: "--address"},
	} {
		c := &replacer{dispensable: tc.dispensable}
		c.Client = &remote.Client{Access: &remote.Access{}}
		require.NoError(t, c.choose(view(tc.before), "c"))
		require.NoError(t, c.trackSuccessor(view(tc.before)))

		err := c.trackSuccessor(view(tc.after))
		if tc.failure != "" {
			require.ErrorContains(t, err, tc.failure, tc)
			continue
		}
		require.NoError(t, err, tc)
		next, err := c.target.FindSuccessor(view(tc.after).members)
		require.NoError(t, err, tc)
		require.NotEqual(t, "e", next.Name, tc)
	}
}
