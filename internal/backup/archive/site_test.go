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
