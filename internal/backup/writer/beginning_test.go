package writer

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/base/when"
	"github.com/dolmen-io/dolmen/internal/config/live"
	"github.com/dolmen-io/dolmen/internal/testkit/crashfs"
)

// interruptedTarget calls a function before it stores the first segment.
type interruptedTarget struct {
	*memoryTarget
	before func()
	answer error // to that upload, although it succeeds
}

func (i *interruptedTarget) Create(ctx context.Context, name string, r io.Reader) error {
	if i.before == nil || !strings.Contains(name, "/log/") {
		return i.memoryTarget.Create(ctx, name, r)
	}
	before := i.before
	i.before = nil
	before()
	return errors.Join(i.memoryTarget.Create(ctx, name, r), i.answer)
}

// writeEmpty appends the entry without content with which a leader begins its term.
func (c *cluster) writeEmpty() {
	index := uint64(len(c.log) + 1)
	c.log = append(c.log,
		&raftpb.Entry{Index: &index, Term: new(uint64(1)), Type: raftpb.EntryNormal.Enum(), Data: []byte{}})
	for _, m := range c.members {
		m.apply()
	}
}

// TestLeaderChangesAtBeginning: another member becomes the leader while the first segment of an
// archive is uploaded, and begins a timeline too. The archive still has one cluster, whichever of
// the timelines has the later name, and also if the first leader does not learn that its upload has
// succeeded.
func TestLeaderChangesAtBeginning(t *testing.T) {
	for _, behind := range []time.Duration{0, 10 * time.Second} {
		for _, answer := range []error{nil, archive.ErrUnavailable} {
			t.Run(fmt.Sprint(behind, answer), func(t *testing.T) {
				c := newCluster(t)
				old, next := c.addMember(true), c.addMember(false)
				next.clock = -behind
				slow := &interruptedTarget{memoryTarget: c.target, answer: answer, before: func() {
					c.elect(1)
					c.writeEmpty()
					c.now = c.now.Add(segmentInterval)
					next.archiver.step(t.Context(), c.now.Add(next.clock))
					next.archiver.fulls.running.Wait()
				}}
				old.archiver.OpenTarget = func(*live.Backup) (archive.Target, error) { return slow, nil }
				c.write(5)
				for range 4 {
					c.pass(20 * time.Second)
					c.write(3)
				}
				c.pass(20 * time.Second)

				catalog := c.catalog()
				require.Len(t, catalog.Timelines, 2)
				require.Len(t, catalog.Clusters(), 1)
				for _, at := range []when.When{{}, {Time: c.now.Add(-10 * time.Second)}} {
					plan, err := catalog.Plan(at, archive.Choice{})
					require.NoError(t, err)
					require.EqualValues(t, len(c.log), plan.Segments[len(plan.Segments)-1].Index)
				}
				for _, m := range c.members {
					require.Equal(t, catalog.Timelines[0].ID, m.archiver.Status(c.now).Cluster)
				}
			})
		}
	}
}

// TestJoinInFullTarget: the target has no room for the object that makes one cluster of two
// timelines. The leader removes what has expired, and joins them later.
func TestJoinInFullTarget(t *testing.T) {
	c := newCluster(t)
	m := c.addMember(true)
	c.writeDays(3, 10)
	c.write(1)
	held, err := m.spool.Read(uint64(len(c.log)), 1)
	require.NoError(t, err)
	id := archive.NewTimelineID(c.catalog().Timelines[0].Began().Add(-time.Minute), 1)
	first := archive.Segment{
		Timeline: id,
		First:    held[0].Index,
		Position: held[0].Position(),
		Checksum: archive.EntryChecksum(&held[0]),
	}
	origin := archive.Origin{Timeline: id, Cluster: id}
	c.target.Objects[first.Name()], c.target.Objects[origin.Name()] = nil, nil
	m.archiver.known.Cluster = "" // so it looks at the whole archive
	require.NoError(t, m.archiver.writeProgress(c.now))
	m.settings.Keep = 24 * time.Hour
	maps.DeleteFunc(c.target.Objects, func(name string, _ []byte) bool { // so that the period counts at once
		return strings.Contains(name, "/keep/")
	})

	c.target.refuse = "lines/"
	stored := len(c.target.Objects)
	c.pass(time.Minute)
	require.Less(t, len(c.target.Objects), stored)
	require.Len(t, c.catalog().Clusters(), 2)
	c.target.refuse = ""
	c.pass(time.Minute)
	require.Len(t, c.catalog().Clusters(), 1)
	require.Empty(t, m.archiver.Status(c.now).Error)
}

// requestFull asks for a full snapshot, as an administrator does.
func (m *member) requestFull() <-chan fullResult {
	answer := make(chan fullResult, 1)
	m.archiver.fulls.waiting = append(m.archiver.fulls.waiting, answer)
	return answer
}

// TestNoGapBeforeFull: when a requested snapshot is reported, the segments have reached it.
func TestNoGapBeforeFull(t *testing.T) {
	for name, write := range map[string]func(*cluster){
		"a login": (*cluster).writeEmpty,
		"a write in the spool's queue": func(c *cluster) {
			c.padding = "x"
			c.write(1)
		},
	} {
		t.Run(name, func(t *testing.T) {
			c := newCluster(t)
			leader, follower := c.addMember(true), c.addMember(false)
			c.write(5)
			for i, m := range []*member{leader, follower} {
				c.pass(time.Minute)
				write(c)
				answer := m.requestFull()
				c.pass(2 * time.Second)
				require.Len(t, answer, 1)
				require.NoError(t, (<-answer).err)
				require.Empty(t, c.requireArchived(1, 2+i).Gaps())
			}
		})
	}
}

// TestFullWithoutLeader: the last member of a cluster gets a request for the first full snapshot.
// It begins the archive, and cannot append an entry for that.
func TestFullWithoutLeader(t *testing.T) {
	c := newCluster(t)
	m := c.addMember(false)
	for range 2 {
		c.addMember(false).archiver = nil
	}
	m.isolated = errors.New("no leader")
	c.write(5)
	c.writeEmpty()
	answer := m.requestFull()
	c.pass(takeoverAfter + 10*time.Second)
	require.Len(t, answer, 1)
	require.NoError(t, (<-answer).err)
	c.requireArchived(1, 1)
}

// TestFullWithoutBeginning: the leader cannot use its target, and there are no changes. A request
// to another member fails, and does not wait forever.
func TestFullWithoutBeginning(t *testing.T) {
	c := newCluster(t)
	leader, m := c.addMember(true), c.addMember(false)
	leader.unmounted = newMemoryTarget()
	leader.unmounted.fail = archive.ErrForbidden
	answer := m.requestFull()
	c.pass(takeoverAfter + 10*time.Second)
	require.Len(t, answer, 1)
	require.ErrorIs(t, (<-answer).err, errNotShared)
	require.Empty(t, c.target.Objects)
}

// TestOnlyWriterIsRemoved: a member joins by a snapshot, and the only member that knows the archive
// is removed at once. The archive still has one cluster. Without the removal, the new member could
// belong to another cluster with the same flags.
func TestOnlyWriterIsRemoved(t *testing.T) {
	for removed, clusters := range map[uint64]int{1: 1, 0: 2} {
		c := newCluster(t)
		first := c.addMember(true)
		c.write(5)
		c.pass(20 * time.Second)
		first.archiver, first.leads, c.removed = nil, false, removed
		c.write(5)

		joined := c.addMember(true)
		joined.applied, joined.files = len(c.log), crashfs.New(crashfs.Options{})
		joined.start()
		c.write(3)
		c.pass(5 * time.Minute)

		require.Len(t, c.catalog().Timelines, 2)
		require.Len(t, c.catalog().Clusters(), clusters)
	}
}

// TestLeaderReturnsBySnapshot: the archive goes on although the leader lacks its next entries, and
// members restart more often than any of their timers expires.
func TestLeaderReturnsBySnapshot(t *testing.T) {
	for name, tc := range map[string]struct{ lacking, gaps int }{
		"another member has the entries": {lacking: 1},
		"no member has the entries":      {lacking: 3, gaps: 1},
	} {
		t.Run(name, func(t *testing.T) {
			c := newCluster(t)
			for i := range 3 {
				c.addMember(i == 2)
			}
			c.write(3)
			c.pass(20 * time.Second)

			c.write(3)
			for _, m := range c.members[:tc.lacking] {
				m.spool.Clear()
			}
			c.elections++
			c.elect(0)
			for range 2 {
				c.write(1)
				for _, m := range c.members {
					m.start()
				}
				c.pass(7 * time.Second)
			}

			l := c.catalog().Timelines[len(c.catalog().Timelines)-1]
			last, _ := l.Last()
			require.EqualValues(t, len(c.log), last.Index)
			require.LessOrEqual(t, len(l.Gaps()), tc.gaps)
		})
	}
}
