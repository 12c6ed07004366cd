package writer

import (
	"context"
	"fmt"
	"io"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/base/when"
	"github.com/dolmen-io/dolmen/internal/config/live"
)

// restart ends a member and starts it again.
func (m *member) restart() {
	require.NoError(m.t, m.spool.Close())
	m.files.EndProcess()
	m.start()
}

// TestLostSegment: a segment is removed by hand. The member finds that while it runs and when it
// starts, reports a gap, and makes a full snapshot at once. If it was the last one, the member
// still has the changes and writes them again.
func TestLostSegment(t *testing.T) {
	for _, isLast := range []bool{false, true} {
		for _, restarts := range []bool{false, true} {
			t.Run(fmt.Sprintf("last=%v restarts=%v", isLast, restarts), func(t *testing.T) {
				c := newCluster(t)
				m := c.addMember(true)
				for range 5 {
					c.write(5)
					c.pass(endInterval + 20*time.Second)
				}
				segments := c.requireArchived(1, 1).Segments
				lost := segments[len(segments)-2]
				if isLast {
					lost = segments[len(segments)-1]
				}
				require.NoError(t, c.target.Remove(t.Context(), lost.Name()))
				_, err := c.catalog().Plan(when.When{}, archive.Choice{})
				require.ErrorAs(t, err, new(*archive.MissingError))
				if restarts {
					m.restart()
					c.pass(20 * time.Second)
				} else {
					c.pass(auditInterval + 20*time.Second)
				}
				if isLast {
					require.Empty(t, c.requireArchived(1, 1).Gaps())
					return
				}
				l := c.requireArchived(1, 2)
				require.NotEmpty(t, l.Gaps())
				require.EqualValues(t, 1, m.archiver.Status(c.now).Gaps)
				c.pass(time.Hour)
				c.requireArchived(1, 2)
				require.EqualValues(t, 1, m.archiver.Status(c.now).Gaps)
			})
		}
	}
}

// TestLostFull: the newest full snapshot of a timeline is gone while members run. They go on, and
// make another one.
func TestLostFull(t *testing.T) {
	c := newCluster(t)
	for i := range 3 {
		c.addMember(i == 0)
	}
	for range 2 {
		c.write(5)
		c.pass(7 * time.Hour)
	}
	fulls := c.catalog().Timelines[0].Fulls
	require.Greater(t, len(fulls), 1)
	require.NoError(t, c.target.Remove(t.Context(), fulls[len(fulls)-1].Name()))
	c.write(5)
	c.pass(7 * time.Hour)
	require.Len(t, c.catalog().Timelines[0].Fulls, len(fulls))
}

// TestFirstFullAhead: the first full snapshot of a timeline has an entry that a follower gets only
// a moment later.
func TestFirstFullAhead(t *testing.T) {
	c := newCluster(t)
	c.padding = " " // so that members take entries when the test says so, as they do once a second
	leader, follower := c.addMember(true), c.addMember(false)
	c.write(3)
	leader.spool.Sync()
	follower.spool.Sync()
	c.write(1)
	leader.archiver.step(t.Context(), c.now)
	leader.archiver.fulls.running.Wait()
	l := c.catalog().Timelines[0]
	require.Less(t, l.Segments[0].Index, l.Fulls[0].Index)
	require.NotPanics(t, func() { follower.archiver.step(t.Context(), c.now) })
}

// writeDays lets days pass, in which clients write a number of entries every six hours.
func (c *cluster) writeDays(days, entries int) {
	for range 4 * days {
		c.now = c.now.Add(6 * time.Hour)
		c.write(entries)
		c.pass(20 * time.Second)
	}
}

// TestCopiedFull: a person has copied a full snapshot of another cluster into the archive. The
// member still makes its own, and retains what is younger than the period.
func TestCopiedFull(t *testing.T) {
	c := newCluster(t)
	m := c.addMember(true)
	m.settings.Keep = 24 * time.Hour
	c.writeDays(1, 10)
	timeline := c.catalog().Timelines[0].ID
	other := archive.Full{
		Timeline: timeline,
		Position: archive.Position{Index: 1000, Term: 1, Revision: 900, Time: c.now.Add(-leap)},
		Member:   7,
	}
	require.NoError(t, c.target.Create(t.Context(), other.Name(), strings.NewReader("another")))
	from := c.now
	c.writeDays(1, 10)
	l := c.catalog().Timelines[0]
	require.True(t, l.Fulls[len(l.Fulls)-2].Time.After(from))
	require.False(t, l.Ranges()[0].From.Time.After(from), "states of the last day have expired")
	require.EqualValues(t, len(c.log), l.Ranges()[0].To.Index)
}

// TestFullTarget: a target without room gets some when states expire, and takes everything again.
func TestFullTarget(t *testing.T) {
	c := newCluster(t)
	m := c.addMember(true)
	m.settings.Keep = 24 * time.Hour
	small := &smallTarget{memoryTarget: c.target, room: 1 << 40}
	m.archiver.OpenTarget = func(*live.Backup) (archive.Target, error) { return small, nil }
	c.writeDays(2, 100)
	small.room = c.target.size()
	c.writeDays(1, 100)
	require.Empty(t, m.archiver.Status(c.now).Error)
	c.requireArchived(1, len(c.catalog().Timelines[0].Fulls))
}

// smallTarget has room for some bytes.
type smallTarget struct {
	*memoryTarget
	room int
}

func (m *memoryTarget) size() (sum int) {
	for name, content := range m.Objects {
		sum += len(name) + len(content)
	}
	return sum
}

func (s *smallTarget) Create(ctx context.Context, name string, r io.Reader) error {
	if s.size() > s.room {
		return fmt.Errorf("%w: no space left on device", archive.ErrUnavailable)
	}
	return s.memoryTarget.Create(ctx, name, r)
}

// TestTimelinesOfOneSecond: the ID of a new timeline sorts last, even if another one has just
// begun.
func TestTimelinesOfOneSecond(t *testing.T) {
	first, second := newCluster(t), newCluster(t)
	first.addMember(false)
	first.addMember(true) // its IDs get higher random bits than those of the second cluster
	first.write(3)
	first.pass(time.Minute)
	older := first.catalog().Timelines[0].ID

	second.target, second.now = first.target, second.now.Add(100*time.Millisecond)
	second.addMember(true)
	second.write(3)
	second.pass(time.Minute)
	timelines := second.catalog().Timelines
	require.Len(t, timelines, 2)
	require.Equal(t, older, timelines[0].ID)
}

// TestTwoClusters: a test cluster has the same target as production, which is quiet. Neither writes
// into the history of the other or removes any of it, and a restore asks.
func TestTwoClusters(t *testing.T) {
	production := newCluster(t)
	production.addMember(true)
	production.write(20)
	production.pass(time.Minute)
	test := newCluster(t)
	test.target, test.now = production.target, production.now
	test.addMember(true).settings.Keep = time.Hour
	for range 8 {
		test.now = test.now.Add(6 * time.Hour)
		production.now = test.now
		test.write(10)
		test.pass(20 * time.Second)
		production.pass(20 * time.Second)
	}
	clusters := production.catalog().Clusters()
	require.Len(t, clusters, 2)
	require.Len(t, clusters[0].Timelines, 1)
	ranges := clusters[0].Timelines[0].Ranges()
	require.EqualValues(t, len(production.log), ranges[len(ranges)-1].To.Index)
	ranges = clusters[1].Timelines[0].Ranges()
	for _, w := range []when.When{{}, {Time: ranges[len(ranges)-1].To.Time}} {
		_, err := production.catalog().Plan(w, archive.Choice{})
		var ambiguous *archive.AmbiguousError
		require.ErrorAs(t, err, &ambiguous)
		require.Len(t, ambiguous.Candidates, 2)
		p, err := production.catalog().Plan(w, archive.Choice{Cluster: clusters[0].ID})
		require.NoError(t, err)
		require.Zero(t, p.End, "the quiet cluster is known to have had no changes")
	}
}

// TestRestoredCluster: its history branches off from the one that was restored, and has the same
// cluster.
func TestRestoredCluster(t *testing.T) {
	old := newCluster(t)
	old.addMember(true)
	old.write(20)
	old.pass(time.Minute)
	before := old.catalog().Timelines[0]
	restored := newCluster(t)
	restored.target, restored.now = old.target, old.now.Add(time.Hour)
	m := restored.addMember(true)
	point := archive.PointID{Timeline: before.ID, Index: 15, Bump: 1000}
	note := archive.RestoreNote{Cluster: before.Origin.Cluster, Point: point.String()}
	require.NoError(t, files.WriteJSON(m.files, filepath.Join("backup", archive.RestoreNoteFile), note))
	restored.write(20)
	restored.pass(time.Minute)
	l := restored.requireArchived(2, 1)
	require.Equal(t, archive.Origin{Timeline: l.ID, Cluster: before.ID, From: point, IsRestored: true}, *l.Origin)
	require.Equal(t, before.ID, m.archiver.Status(restored.now).Cluster)
	for name, content := range restored.target.Objects {
		if strings.Contains(name, "/origin/") {
			require.Contains(t, string(content), `"name": "a"`)
		}
	}
}

// TestEarlierVersion: a member of a version that knew no clusters has begun the archive, and begins
// a timeline of its own later. Both belong to the cluster.
func TestEarlierVersion(t *testing.T) {
	c := newCluster(t)
	m := c.addMember(true)
	forget := func() {
		for name := range c.target.Objects {
			if strings.Contains(name, "/origin/") || strings.Contains(name, "/end/") {
				delete(c.target.Objects, name)
			}
		}
		m.archiver.known.Cluster = ""
		require.NoError(t, m.archiver.writeProgress(c.now))
		m.restart()
	}
	c.write(20)
	c.pass(time.Minute)
	forget()
	c.write(20)
	c.pass(time.Minute)
	first := c.requireArchived(1, 1)
	require.Equal(t, first.ID, first.Origin.Cluster)
	m.clock = leap
	c.write(1)
	c.pass(20 * time.Second)
	m.clock = 0
	m.restart()
	c.write(5)
	c.pass(futurePeriod + time.Minute)
	second := c.requireArchived(2, 1)
	require.Equal(t, first.ID, second.Origin.Cluster)
	require.Equal(t, first.ID, second.Origin.From.Timeline)
	require.Len(t, c.catalog().Clusters(), 1)

	forget()
	c.write(5)
	c.pass(time.Minute)
	second = c.requireArchived(2, 1)
	require.Equal(t, first.ID, second.Origin.Cluster, "a later timeline of an earlier version is of the same cluster")
	require.Equal(t, first.ID, second.Origin.From.Timeline, "and continues the one before")
}

// TestLaterTimelineOfEarlierVersion: a member of a version without origins has extended a timeline
// since this one has looked, and then begun another.
func TestLaterTimelineOfEarlierVersion(t *testing.T) {
	segment := func(timeline string, first, last uint64) archive.Segment {
		return archive.Segment{Timeline: timeline, First: first, Position: archive.Position{Index: last}}
	}
	first, second := archive.NewTimelineID(time.Unix(1000, 0), 1), archive.NewTimelineID(time.Unix(2000, 0), 1)
	timelines := []*archive.Timeline{
		{ID: first, Segments: []archive.Segment{segment(first, 1, 100), segment(first, 101, 110)}},
		{ID: second, Segments: []archive.Segment{segment(second, 110, 112)}},
	}
	a := &Archiver{
		known: knownArchive{progress: progress{Cluster: first, Timeline: first, Last: timelines[0].Segments[0].Name()}},
	}
	origin := a.inferOrigin(&archive.Catalog{Timelines: timelines}, timelines[1])
	require.Equal(t, archive.Origin{Timeline: second, Cluster: first,
		From: archive.PointID{Timeline: first, Index: 110}},
		origin)
}

// TestDataPutBack: the raft log of a member is put back to an earlier state, but not its spool and
// what it knows of the archive. Its next segment then begins a new timeline.
func TestDataPutBack(t *testing.T) {
	c := newCluster(t)
	m := c.addMember(true)
	c.write(20)
	c.pass(10 * time.Second)
	c.requireArchived(1, 1)
	require.NoError(t, m.spool.Close())
	m.files.EndProcess()
	c.log, m.applied = c.log[:10], 10
	m.start()
	for range 3 {
		for range 5 {
			index := uint64(len(c.log) + 1)
			c.log = append(c.log, &raftpb.Entry{
				Index: &index,
				Term:  new(uint64(2)),
				Type:  raftpb.EntryNormal.Enum(),
				Data:  fmt.Appendf(nil, "other %d", index),
			})
		}
		m.apply()
		c.pass(yieldPeriod + 20*time.Second)
		c.requireArchived(2, 1)
	}
}

// archiveWrites writes some entries, and lets time pass until they are archived.
func (c *cluster) archiveWrites() {
	for range 3 {
		c.write(5)
		c.pass(10 * time.Second)
	}
}

// TestGapAfterRestart: a member that has lost the entry at which its archive ends, and was started
// again since, still knows that archive. It goes on there and reports the gap.
func TestGapAfterRestart(t *testing.T) {
	c := newCluster(t)
	m := c.addMember(true)
	c.archiveWrites()
	c.target.fail = archive.ErrUnavailable
	c.write(5)
	c.pass(2 * time.Minute)
	m.spool.Clear() // as when the backlog has reached its limit
	m.files.EndProcess()
	m.start()
	c.write(5)
	c.target.fail = nil
	c.pass(20 * time.Second)
	require.Len(t, c.requireArchived(1, 2).Ranges(), 2)
	require.EqualValues(t, 1, m.archiver.Status(c.now).Gaps)
}

// TestGapAfterPause: so does a member whose backup was switched off for a while.
func TestGapAfterPause(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.now = time.Now()
		m := c.addMember(true)
		archiveWrites := func() {
			defer c.run()()
			for range 3 {
				c.write(5)
				time.Sleep(2*segmentInterval + time.Millisecond)
				synctest.Wait()
			}
		}
		archiveWrites()
		c.write(5)
		m.spool.Clear()
		m.start()
		archiveWrites()
		require.Len(t, c.requireArchived(1, 2).Ranges(), 2)
		require.EqualValues(t, 1, m.archiver.Status(c.now).Gaps)
	})
}

// TestGapBeforeNewTimeline: a member that is killed before it has remembered the end of its
// archive, and loses its spool, begins a new timeline. The missing entries between the two
// timelines are a gap.
func TestGapBeforeNewTimeline(t *testing.T) {
	c := newCluster(t)
	m := c.addMember(true)
	c.archiveWrites()
	c.write(5)
	m.spool.Clear()
	m.files.EndProcess()
	m.start()
	c.write(1)
	c.pass(20 * time.Second)
	c.requireArchived(2, 1)
	require.EqualValues(t, 1, m.archiver.Status(c.now).Gaps)
}
