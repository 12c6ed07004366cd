package archive

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// TestContinuedWithoutOrigin: 14475ba began a timeline without an origin after a wrong clock. Its
// first segment has the last entry of the timeline before, and may reach into a later term.
func TestContinuedWithoutOrigin(t *testing.T) {
	end := time.Date(2026, 12, 20, 15, 0, 0, 0, time.UTC)
	for name, tc := range map[string]struct {
		raft, first, term uint64
		later             time.Duration // than the end of the timeline before
		continues         bool
	}{
		"the same term":    {raft: 7, first: 20, term: 3, continues: true},
		"a later term":     {raft: 7, first: 20, term: 4, later: -time.Hour, continues: true},
		"a forced cluster": {raft: 7, first: 20, term: 4, later: time.Minute},
		"an earlier term":  {raft: 7, first: 20, term: 2, later: -time.Hour},
		"no shared entry":  {raft: 7, first: 21, term: 3},
		"another cluster":  {raft: 8, first: 20, term: 3},
	} {
		before := &Timeline{ID: "20261220t140000z-00000001", raft: 7, Segments: []Segment{
			{First: 1, Position: Position{Index: 20, Term: 3, Time: end}},
		}}
		next := &Timeline{ID: "20261220t140001z-00000002", raft: tc.raft, Segments: []Segment{
			{First: tc.first, Position: Position{Index: 30, Term: tc.term, Time: end.Add(tc.later)}},
		}}
		(&Catalog{Timelines: []*Timeline{before, next}}).findContinued()
		require.Equal(t, tc.continues, next.continues(before), name)
	}
}
