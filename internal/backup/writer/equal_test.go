package writer

import (
	"bytes"
	"fmt"
	"maps"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
)

// archiveAll archives all entries as early versions did, which ended segments with any entry.
func (m *member) archiveAll() {
	timeline := m.archiver.timeline
	run, err := m.spool.ReadInto(&Buffer{}, timeline.end.Index+1, segmentBytes)
	require.NoError(m.t, err)
	last := &run.Entries[len(run.Entries)-1]
	s := archive.Segment{
		Timeline: timeline.end.Timeline,
		First:    timeline.end.Index + 1,
		Position: last.Position(),
		Checksum: archive.EntryChecksum(last),
		Member:   m.id,
	}
	var content bytes.Buffer
	h := archive.SegmentHeader{Timeline: s.Timeline, First: s.First, Last: s.Index, Previous: timeline.last(),
		Member: m.id}
	require.NoError(m.t, new(archive.SegmentWriter).Write(&content, h, run.Records))
	m.target.Objects[s.Name()] = content.Bytes()
}

// TestEqualEnds: the archive of a cluster ends after a change of the leader. Another cluster in the
// same target has changed its leader at the same entry, and begins a timeline of its own.
func TestEqualEnds(t *testing.T) {
	for _, c := range []struct {
		isEarly   bool // an early version has archived the first cluster
		isExpired bool // its archive has only the last segment
	}{{}, {isEarly: true}, {isEarly: true, isExpired: true}} {
		t.Run(fmt.Sprintf("%+v", c), func(t *testing.T) {
			first := newCluster(t)
			m := first.addMember(true)
			first.write(5)
			first.pass(10 * time.Second)
			first.write(3)
			first.writeEmpty()
			if c.isEarly {
				m.archiveAll()
			}
			first.pass(10 * time.Second)
			catalog := first.catalog()
			require.Len(t, catalog.Timelines, 1)
			segments := catalog.Timelines[0].Segments
			end := segments[len(segments)-1]
			if c.isExpired {
				for _, s := range segments[:len(segments)-1] {
					delete(first.target.Objects, s.Name())
				}
			}

			second := newCluster(t)
			second.target, second.now = first.target, first.now.Add(time.Minute)
			other := second.addMember(true)
			second.write(8)
			second.writeEmpty()
			held, err := other.spool.Read(end.Index, 1)
			require.NoError(t, err)
			isEqual := compareHistory(end, &held[0], false, end.Index) == matchYes
			require.Equal(t, c.isEarly, isEqual,
				"only early versions end a segment with an entry that other clusters have")
			second.pass(segmentInterval + 2*time.Second)
			second.requireArchived(2, 1)
			require.Len(t, second.catalog().Clusters(), 2)
		})
	}
}

// TestEmptyBeginning: the first entry of a term is the last one when an archive begins. Another
// cluster with the same entry begins its own.
func TestEmptyBeginning(t *testing.T) {
	target := newMemoryTarget()
	for i := range 2 {
		c := newCluster(t)
		c.target, c.now = target, c.now.Add(time.Duration(i)*time.Minute)
		c.addMember(true)
		c.write(4)
		c.writeEmpty()
		c.pass(segmentInterval + 2*time.Second)
		c.requireArchived(i+1, 1)
	}
}

// TestContinueEarlyEnd: members continue their own timeline although an early version has ended it
// with an entry that other clusters have.
func TestContinueEarlyEnd(t *testing.T) {
	for name, replace := range map[string]func(*cluster){
		"restart": func(c *cluster) {
			m := c.members[0]
			require.NoError(c.t, m.spool.Close())
			m.files.EndProcess()
			m.start()
		},
		"other member": func(c *cluster) {
			c.members[0].archiver, c.members[0].leads = nil, false
			c.addMember(true) // it has seen nothing of the archive
		},
	} {
		t.Run(strings.ReplaceAll(name, " ", "-"), func(t *testing.T) {
			c := newCluster(t)
			m := c.addMember(true)
			c.write(5)
			c.pass(10 * time.Second)
			c.write(3)
			c.writeEmpty()
			m.archiveAll()
			replace(c)
			if len(c.members) > 1 {
				c.members[1].apply()
			}
			c.pass(10 * time.Second)
			c.write(3)
			c.pass(10 * time.Second)
			c.requireArchived(1, 1)
		})
	}
}

// TestJoinBehindEarlyEnd: a member has joined by a snapshot, and all segments since then end with
// an entry that other clusters have. It still continues the timeline. A member of another cluster,
// which lacks the same entries, begins one of its own.
func TestJoinBehindEarlyEnd(t *testing.T) {
	c := newCluster(t)
	early := c.addMember(true)
	c.write(5)
	c.pass(10 * time.Second)
	joined := c.addMember(false)
	joined.applied = len(c.log)
	joined.spool.Skip(uint64(len(c.log)))
	joined.spool.Sync()
	c.write(3)
	c.writeEmpty()
	early.archiveAll()

	t.Run("other-cluster", func(t *testing.T) {
		other := newCluster(t)
		other.now = c.now.Add(time.Minute)
		maps.Copy(other.target.Objects, c.target.Objects)
		all := []*member{other.addMember(true), other.addMember(false)}
		other.write(5)
		for _, m := range all {
			m.spool.Clear()
		}
		other.write(3)
		other.writeEmpty()
		other.pass(segmentInterval + 2*time.Second)
		other.requireArchived(2, 1)
		require.Len(t, other.catalog().Clusters(), 2)
	})
	t.Run("same-cluster", func(t *testing.T) {
		early.archiver, early.leads, joined.leads = nil, false, true
		c.write(3)
		c.pass(10 * time.Second)
		l := c.requireArchived(1, 1)
		require.Equal(t, joined.id, l.Segments[len(l.Segments)-1].Member)
	})
}
