package archive

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/base/when"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

// TestTwoSites has two sites with the same ID in raft, of which b has taken over after a disaster.
func TestTwoSites(t *testing.T) {
	const raft = 7
	now := time.Date(2026, 12, 20, 14, 0, 0, 0, time.UTC)
	a, b := NewTimelineID(now, 1), NewTimelineID(now, 2)
	promoted := NewSiteNote(b, &site.Record{
		ID: "b", Role: site.Primary, Version: 9, Epoch: 1, Lineage: 1, Fork: 5, Since: now.Add(time.Minute),
		Other: site.Address{Cluster: raft},
	})
	list := func(lastOfA time.Time) *Catalog {
		names := []string{
			Origin{Timeline: a, Cluster: a, Raft: raft}.Name(), Origin{Timeline: b, Cluster: b, Raft: raft}.Name(),
			Full{Timeline: a, Position: Position{10, 2, 8, lastOfA}}.Name(),
			Full{Timeline: b, Position: Position{20, 2, 1000, now}}.Name(),
			promoted.Name(), promoted.Name() + ".tmp",
		}
		c := &Catalog{}
		for _, name := range slices.Sorted(slices.Values(names)) {
			c.add(Object{Name: name})
		}
		return c
	}

	c := list(now)
	require.Equal(t, []SiteNote{promoted}, c.Timelines[1].Sites)
	require.Equal(t, Standing{Replaced, 5}, c.StandingOf(a))
	require.Equal(t, "a primary site", c.StandingOf(b).String())
	require.Contains(t, c.Timelines[1].appendAllNames(nil), promoted.Name())
	for timeline, own := range map[string]SiteNote{a: {}, b: promoted} {
		lead, err := c.Compare(MemberLog{Raft: raft, Site: own})
		require.NoError(t, err)
		require.Equal(t, timeline, lead.Timeline, "a forced member is compared with its own site")
	}
	_, err := c.Plan(when.When{}, Choice{})
	require.ErrorContains(t, err, "several clusters")

	// Only the old site has gone on archiving here.
	c = list(now.Add(2 * abandonedAfter))
	_, err = c.Plan(when.When{}, Choice{})
	require.ErrorContains(t, err, "a replaced site, abandoned after revision 5")
	_, err = c.Plan(when.When{}, Choice{Timeline: a})
	require.NoError(t, err)
}

// TestRevisionInAJump: a standby has revisions up to 12, jumps to 5000 in a drill, and then follows
// its source again from revision 20 on.
func TestRevisionInAJump(t *testing.T) {
	now := time.Date(2026, 12, 20, 14, 0, 0, 0, time.UTC)
	later := now.Add(time.Minute)
	drill, after := NewTimelineID(now, 1), NewTimelineID(later, 2)
	names := []string{
		Origin{Timeline: drill, Cluster: drill}.Name(), Origin{Timeline: after, Cluster: drill}.Name(),
		Full{Timeline: drill, Position: Position{4, 2, 2, now}}.Name(),
		Segment{Timeline: drill, First: 5, Position: Position{10, 2, 0, now}}.Name(), // its revision is unknown
		Segment{Timeline: drill, First: 11, Position: Position{12, 2, 10, now}}.Name(),
		Segment{Timeline: drill, First: 13, Position: Position{18, 2, 5003, now}}.Name(),
		NewSiteNote(drill, &site.Record{ID: "b", Role: site.Drill, Version: 3, Fork: 12, Since: now}).Name(),
		Full{Timeline: after, Position: Position{30, 2, 20, later}}.Name(),
	}
	c := &Catalog{}
	for _, name := range slices.Sorted(slices.Values(names)) {
		c.add(Object{Name: name})
	}

	timelines := map[int64]string{5: drill, 9: drill, 12: drill, 5000: drill, 5003: drill, 20: after}
	for revision, timeline := range timelines {
		p, err := c.Plan(when.When{Revision: revision}, Choice{})
		require.NoError(t, err, revision)
		require.Equal(t, timeline, p.Timeline, revision)
	}

	for revision, test := range map[int64]struct {
		problem string
		nearest int64
	}{
		13: {`around it are --at="revision 12" and --at="revision 20"`, 12},
		21: {`that state is --at="revision 20"`, 20},
	} {
		_, err := c.Plan(when.When{Revision: revision}, Choice{})
		require.ErrorContains(t, err, test.problem)

		p, err := c.Plan(when.When{Revision: revision}, Choice{AllowMissing: true})
		require.NoError(t, err)
		require.Equal(t, test.nearest, p.End.Revision)
	}
}
