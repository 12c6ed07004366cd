package member

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
)

// TestIsOutvoted: each case must take exactly its answers, so that no member scans needlessly.
func TestIsOutvoted(t *testing.T) {
	own := answer(7, 3, 10)
	own.Applied = 20
	const committed = 11
	sameAt := func(current int64) PeerHash { return peer(0, DataHash{Hash: own.Hash, CurrentRevision: current}) }
	var (
		same, other, third = peer(0, own), peer(0, answer(8, 3, 10)), peer(0, answer(9, 3, 10))
		faster, further    = sameAt(committed), sameAt(committed + 1)
		lower              = PeerHash{Err: mvcc.ErrFuture, DataHash: DataHash{Applied: own.Applied}}
		compacted, copied  = peer(0, answer(8, 4, 10)), peer(0, DataHash{Hash: other.Hash, Lineage: 1})
		down, lags         = PeerHash{Err: errors.New("refused")}, PeerHash{Err: mvcc.ErrFuture}
	)
	for name, test := range map[string]struct {
		voters, learners uint64
		answers          []PeerHash
		compactions      int64
		was, want        bool
	}{
		"alone":                {voters: 1, learners: 2},
		"two voters":           {voters: 2},
		"equal":                {voters: 3, answers: []PeerHash{same}},
		"another is wrong":     {voters: 3, answers: []PeerHash{other, same}},
		"all differ":           {voters: 3, answers: []PeerHash{other, third}},
		"one is down":          {voters: 3, answers: []PeerHash{other, down}},
		"compacted meanwhile":  {voters: 3, answers: []PeerHash{compacted}},
		"another copy":         {voters: 3, answers: []PeerHash{copied}},
		"written meanwhile":    {voters: 3, answers: []PeerHash{faster}},
		"wrong":                {voters: 3, learners: 1, answers: []PeerHash{other, other}, want: true},
		"wrong, and one lags":  {voters: 3, answers: []PeerHash{lags, lags, other, other}, want: true},
		"lacks the last write": {voters: 3, answers: []PeerHash{further, further}, want: true},
		"equal among five":     {voters: 5, answers: []PeerHash{same, same}},
		"wrong among five":     {voters: 5, answers: []PeerHash{other, down, other, other}, want: true},
		"has an extra write":   {voters: 3, answers: []PeerHash{lower, lower}, want: true},
		"stored checksum":      {voters: 3, answers: []PeerHash{other}, compactions: 1},
		"not cleared":          {voters: 3, answers: []PeerHash{down, other}, was: true, want: true},
		"cleared":              {voters: 3, answers: []PeerHash{down, faster}, was: true},
		"cleared alone":        {voters: 1, was: true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				left := test.answers
				check := MajorityCheck{
					LocalHash: func(context.Context) (DataHash, error) { return own, nil },
					ReadRevisions: func(context.Context) (int64, int64, error) {
						return committed, own.Compacted + test.compactions, nil
					},
					FetchHash: func(_ context.Context, m membership.Member, at int64, _ time.Duration) (p PeerHash) {
						require.NotZero(t, m.ID)
						require.Equal(t, own.Revision, at)
						require.NotEmpty(t, left)
						p, left = left[0], left[1:]
						return p
					},
				}
				for id := range test.voters + test.learners {
					check.Members = append(check.Members, membership.Member{ID: id, IsLearner: id >= test.voters})
				}

				got, err := check.IsOutvoted(t.Context(), test.was)
				require.NoError(t, err)
				require.Equal(t, test.want, got)
				require.Empty(t, left)
			})
		})
	}
}
