package writer

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
)

// otherKeeps is ArchiverConfig.OtherKeeps.
func (m *member) otherKeeps() (keeps []time.Duration) {
	for _, other := range m.members {
		if other != m {
			keeps = append(keeps, other.settings.Keep)
		}
	}
	return keeps
}

const day = 24 * time.Hour

// live writes for some days, and returns the age of the oldest state that can then be restored.
func (c *cluster) live(days int) time.Duration {
	for range days {
		c.write(5)
		c.pass(day)
	}
	return c.now.Sub(c.catalog().Timelines[0].Ranges()[0].From.Time)
}

func TestLongestKeepCounts(t *testing.T) {
	c := newCluster(t)
	leader, other := c.addMember(true), c.addMember(false)
	leader.settings.Keep, other.settings.Keep = time.Hour, 365*day

	require.Greater(t, c.live(12), 11*day)
	require.Nil(t, leader.archiver.Status(c.now).Shortening)
}

func TestShorterKeepWaitsAWeek(t *testing.T) {
	start := func(t *testing.T) (*cluster, *member) {
		c := newCluster(t)
		m := c.addMember(true)
		m.settings.Keep = 365 * day
		c.live(5)

		// The line is lost, and the member restarts without a memory of it.
		m.settings.Keep = time.Hour
		m.start()
		changed := c.now
		require.Greater(t, c.live(2), 6*day)
		require.WithinDuration(t, changed.Add(7*day), m.archiver.Status(c.now).Shortening.At, time.Hour)
		return c, m
	}

	t.Run("it takes effect", func(t *testing.T) {
		c, m := start(t)
		require.Greater(t, c.live(5), 11*day)
		require.Less(t, c.live(3), 4*day)
		require.Nil(t, m.archiver.Status(c.now).Shortening)
	})

	t.Run("it is corrected", func(t *testing.T) {
		c, m := start(t)
		m.settings.Keep = 365 * day
		require.Greater(t, c.live(9), 15*day)
		require.Nil(t, m.archiver.Status(c.now).Shortening)
	})

	t.Run("prune ends the wait", func(t *testing.T) {
		c, m := start(t)
		notes, err := archive.ReadKeepNotes(t.Context(), c.target, m.archiver.Status(c.now).Cluster)
		require.NoError(t, err)
		for _, n := range notes.Delaying(time.Hour) {
			require.NoError(t, c.target.Remove(t.Context(), n.Name()))
		}
		require.Less(t, c.live(2), 4*day)
		require.Nil(t, m.archiver.Status(c.now).Shortening)
	})
}
