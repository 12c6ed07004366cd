package writer

import (
	"encoding/json"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/base/when"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

func (m *member) Site() *site.Record    { return &m.site }
func (m *member) AwaitsFirstCopy() bool { return m.site.Following.IsEmpty }

// writeSite appends an entry with the site's record, and returns its index.
func (c *cluster) writeSite(kind site.Kind) uint64 {
	c.site.Version++
	c.site.Following.Mark.Time = c.now
	body, err := json.Marshal(c.site)
	require.NoError(c.t, err)
	index, e := uint64(len(c.log)+1), site.Entry{Kind: kind, Body: body}
	c.log = append(c.log, &raftpb.Entry{Index: &index, Term: new(uint64(1)), Data: e.AppendTo(nil)})
	c.write(0)
	return index
}

// newStandby returns a standby of two members that has archived its first copy.
func newStandby(t *testing.T) *cluster {
	c := newCluster(t)
	c.site = site.Record{ID: "b", Role: site.Standby, Following: site.Following{IsEmpty: true}}
	c.addMember(true)
	c.addMember(false)
	c.writeSite(site.SetRecord)
	c.pass(2 * time.Minute)
	require.Empty(t, c.target.Objects)

	c.site.Lineage, c.site.Following.IsEmpty = 1, false
	c.writeSite(site.Install)
	c.pass(20 * time.Second)
	c.requireArchived(1, 1)
	return c
}

func TestCopyBeginsTimeline(t *testing.T) {
	for name, tc := range map[string]struct {
		lineage    uint64
		losesSpool bool
		old        site.Role
	}{
		"the same history":        {lineage: 1, old: site.Standby},
		"another history":         {lineage: 2, old: archive.Replaced},
		"no member has the entry": {lineage: 2, losesSpool: true, old: archive.Replaced},
	} {
		t.Run(name, func(t *testing.T) {
			c := newStandby(t)
			c.write(3)
			chunk, err := c.members[0].spool.Read(c.writeSite(site.Chunk), 1)
			require.NoError(t, err)
			require.Empty(t, chunk[0].Data)

			c.site.Lineage = tc.lineage
			install := c.writeSite(site.Install)
			if tc.losesSpool {
				c.members[0].spool.Clear()
				c.members[1].spool.Clear()
				c.write(1)
				c.pass(yieldPeriod + surveyInterval)
			}
			c.pass(2 * segmentInterval)
			next := c.requireArchived(2, 1)
			require.Greater(t, next.Segments[0].First, install)

			old := c.catalog().Timelines[0]
			last, _ := old.Last()
			require.Equal(t, !tc.losesSpool, last.Index == install-1, "the changes before the copy are archived")
			require.Equal(t, tc.old, c.catalog().StandingOf(old.ID).Role)
			plan, err := c.catalog().Plan(when.When{}, archive.Choice{})
			require.NoError(t, err)
			require.Equal(t, next.ID, plan.Timeline)

			c.elect(1)
			c.write(1)
			c.pass(2 * segmentInterval)
			require.Len(t, c.requireArchived(2, 1).Sites, 1)
			for _, m := range c.members {
				require.Zero(t, m.archiver.Status(c.now).Failures)
			}
		})
	}
}

func TestIdleStandby(t *testing.T) {
	c := newStandby(t)
	c.members[0].settings.FullEvery = 5 * time.Minute
	idle := func() *archive.Timeline {
		for range 70 {
			c.writeSite(site.SetRecord)
			c.pass(10 * time.Second)
		}
		return c.catalog().Timelines[0]
	}

	c.write(1)
	before := idle()
	require.Len(t, before.Fulls, 2)
	require.Len(t, before.Ranges(), 1, "a test restore can replay up to the second snapshot")
	after := idle()
	require.Equal(t, before.Fulls, after.Fulls)
	require.Equal(t, before.Segments, after.Segments)

	c.write(1)
	c.pass(2 * segmentInterval)
	c.requireArchived(1, 3)
}
