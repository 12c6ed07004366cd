package archive

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/base/when"
)

func TestCompareWithMember(t *testing.T) {
	begin := time.Date(2026, 12, 20, 14, 0, 0, 0, time.UTC)
	own := &Timeline{ID: "20261220t140000z-00000001", raft: 7, Segments: []Segment{
		{Position: Position{Index: 10, Term: 2, Revision: 5, Time: begin}},
		{Position: Position{Index: 20, Term: 3, Revision: 15, Time: begin}},
		{Position: Position{Index: 22, Term: 3, Revision: 15, Time: begin.Add(time.Hour)}},
	}}
	restoredAt := func(id string, at time.Time) *Timeline {
		return &Timeline{
			ID: id, raft: 8, Origin: &Origin{From: PointID{Timeline: own.ID, Index: 10, Bump: 1000}, IsRestored: true},
			Segments: []Segment{{Position: Position{Index: 4, Term: 2, Revision: 1006, Time: at}}},
		}
	}
	restored := restoredAt("20261220t160000z-00000002", begin.Add(2*time.Hour))
	copied := restoredAt("20261220t141000z-00000002", begin.Add(10*time.Minute))

	complete := MemberLog{Raft: 7, Index: 22, Term: 3, Committed: 10, Revision: 5}
	for name, tc := range map[string]struct {
		log         MemberLog
		later       []*Timeline
		lacks, keys bool
	}{
		"the log has all, the engine has not": {log: complete},
		"the log has a later term":            {log: MemberLog{Raft: 7, Index: 23, Term: 4}},
		"the member was stopped": {
			log:   MemberLog{Raft: 7, Index: 12, Term: 3, Revision: 7},
			lacks: true,
			keys:  true,
		},
		"only entries without keys": {log: MemberLog{Raft: 7, Index: 20, Term: 3, Revision: 5}, lacks: true},
		"a deposed leader with a longer log": {
			log:   MemberLog{Raft: 7, Index: 30, Term: 2, Committed: 10},
			lacks: true,
			keys:  true,
		},
		"the cluster was restored since":      {log: complete, later: []*Timeline{restored}, lacks: true, keys: true},
		"a copy of the cluster ran beside it": {log: complete, later: []*Timeline{copied}},
	} {
		lead, err := (&Catalog{Timelines: append([]*Timeline{own}, tc.later...)}).Compare(tc.log)
		require.NoError(t, err, name)
		require.Equal(t, tc.lacks, lead.Timeline != "", name)
		require.Equal(t, tc.keys, lead.ChangesKeys(), name)
	}

	_, err := (&Catalog{Timelines: []*Timeline{own}}).Compare(MemberLog{Raft: 9})
	require.ErrorContains(t, err, "no backup of this cluster")

	cluster := &Cluster{Timelines: []*Timeline{own, restored}}
	require.Equal(t, own, cluster.FindAbandoned(restored.ID))
	restored.Origin.From.Index = 12
	require.Equal(t, own, cluster.FindAbandoned(restored.ID), "the changes are in the segment of the branch")
	restored.Origin.From.Index = 20
	require.Nil(t, cluster.FindAbandoned(restored.ID), "no change of a key was left behind")
}

// TestTestClusterBesideProduction: a test cluster was restored from production's archive, and has
// written to it for two minutes. Production has gone on with other changes.
func TestTestClusterBesideProduction(t *testing.T) {
	begin := time.Date(2026, 12, 20, 14, 0, 0, 0, time.UTC)
	add := func(l *Timeline, index uint64, revision int64, minutes time.Duration) {
		p := Position{Index: index, Term: 2, Revision: revision, Time: begin.Add(minutes * time.Minute)}
		l.Fulls = append(l.Fulls, Full{Timeline: l.ID, Position: p})
		l.Segments = append(l.Segments, Segment{Timeline: l.ID, First: index, Position: p})
	}
	production, test := &Timeline{ID: "20261220t140000z-00000001"}, &Timeline{ID: "20261220t140100z-00000002"}
	production.Origin = &Origin{Timeline: production.ID, Cluster: production.ID}
	test.Origin = &Origin{
		Timeline: test.ID, Cluster: production.ID, From: PointID{Timeline: production.ID, Index: 10}, IsRestored: true,
	}
	add(production, 10, 5, 0)
	add(test, 4, 1005, 1)
	add(test, 5, 1006, 3)
	c := &Catalog{Timelines: []*Timeline{production, test}, listedAt: begin.Add(4 * time.Minute)}
	_, err := c.Plan(when.When{}, Choice{})
	require.ErrorContains(t, err, "may be that of a test cluster", "production may only be idle")
	c.listedAt = begin.Add(signOfLifeTime)
	_, err = c.Plan(when.When{}, Choice{})
	require.NoError(t, err, "an idle production would have written a sign of life")

	add(production, 11, 6, 2)

	for _, at := range []when.When{{}, {Time: begin.Add(3 * time.Minute)}} {
		_, err := c.Plan(at, Choice{})
		require.ErrorContains(t, err, "may be that of a test cluster", "at %v", at)
	}
	require.NotContains(t, c.Clusters()[0].Expired(time.Second, begin.Add(time.Hour), ""), production.Fulls[0].Name())

	add(production, 12, 7, 50)
	for _, current := range []string{production.ID, ""} {
		require.Contains(t, c.Clusters()[0].Expired(time.Minute, begin.Add(time.Hour), current),
			production.Fulls[0].Name(), "production's retention goes on")
	}
}
