package writer

import (
	"bytes"
	"context"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/config/live"
)

// askOthers is Config.AskMembers.
func (m *member) askOthers(context.Context) (reports []MemberReport, err error) {
	for _, o := range m.members {
		switch {
		case o == m:
		case o.runsEtcd:
			reports = append(reports, MemberReport{Member: o.id, Leads: o.leads})
		case o.archiver == nil:
			err = errors.New("connection refused")
		default:
			r := o.archiver.Report()
			r.Member, r.Leads = o.id, o.leads
			reports = append(reports, r)
		}
	}
	return reports, err
}

// TestLeaderWithoutBackup: the leader runs etcd. One other member begins the backup, and the next
// one if that fails. Both go on with it.
func TestLeaderWithoutBackup(t *testing.T) {
	for _, fails := range []bool{false, true} {
		c := newCluster(t)
		leader, first, second := c.addMember(true), c.addMember(false), c.addMember(false)
		leader.archiver, leader.runsEtcd = nil, true
		if fails {
			first.unmounted = newMemoryTarget()
			first.unmounted.fail = archive.ErrUnavailable
		} else {
			c.pass(10 * time.Second)
			require.Contains(t, first.archiver.Status(c.now).Waiting.Reason, "runs etcd")
		}
		c.pass(2 * time.Minute) // without any write
		l := c.requireArchived(1, 1)
		require.Equal(t, fails, l.Segments[0].Member == second.id)
		for range 3 {
			c.write(5)
			c.pass(takeoverAfter + 20*time.Second)
			c.requireArchived(1, 1)
		}
		require.Empty(t, second.archiver.Status(c.now).Error)
	}
}

// TestWaiting: members that lack what comes next in the archive leave it to others for a while, and
// say so.
func TestWaiting(t *testing.T) {
	c := newCluster(t)
	all := []*member{c.addMember(true), c.addMember(false)}
	c.addMember(false).archiver = nil // it is down, and may have the entries
	c.write(20)
	c.pass(20 * time.Second)
	c.target.fail = archive.ErrUnavailable
	c.write(1000)
	for _, m := range all {
		m.spool.Clear()
	}
	c.write(10)
	c.pass(time.Minute)
	c.target.fail = nil
	c.pass(maxPause + time.Second)
	for _, m := range all {
		status := m.archiver.Status(c.now)
		require.Empty(t, status.Error)
		require.NotNil(t, status.Waiting)
		require.Contains(t, status.Waiting.Reason, "lacks changes")
		require.True(t, status.Waiting.Until.After(c.now) && !status.Waiting.Until.After(c.now.Add(yieldPeriod)))
	}
	c.pass(yieldPeriod + 20*time.Second)
	c.requireArchived(1, 2)
	for _, m := range all {
		require.Nil(t, m.archiver.Status(c.now).Waiting)
	}
}

// TestUnmountedForNewMember: a new member whose disk is not mounted leads, and does not begin
// another archive below the mount point.
func TestUnmountedForNewMember(t *testing.T) {
	c := newCluster(t)
	old := c.addMember(true)
	c.write(20)
	c.pass(20 * time.Second)
	joined := c.addMember(false)
	joined.unmounted = newMemoryTarget()
	joined.apply()
	old.leads, joined.leads = false, true
	for range 10 {
		c.write(5)
		c.pass(time.Minute)
		require.Empty(t, joined.unmounted.Objects)
		require.Contains(t, joined.archiver.Status(c.now).Error, "not mounted")
	}
	c.pass(takeoverAfter + 20*time.Second)
	c.requireArchived(1, 1)
	old.archiver = nil
	joined.unmounted, joined.archiver.target = nil, nil // it is mounted
	c.write(5)
	c.pass(maxPause + 20*time.Second)
	c.requireArchived(1, 1)
}

// TestSettingsOfEntries: segments have the settings with which their entries were applied, not
// those of the upload.
func TestSettingsOfEntries(t *testing.T) {
	c := newCluster(t)
	m := c.addMember(true)
	c.write(20)
	c.pass(20 * time.Second)
	c.target.fail = archive.ErrUnavailable
	c.write(10)
	require.NoError(t, m.spool.Close())
	m.files.EndProcess()
	m.minTTL = 7
	m.start()
	c.write(10)
	c.target.fail = nil
	c.pass(20 * time.Second)
	l := c.requireArchived(1, 1)
	for _, s := range l.Segments {
		require.NoError(t, archive.ReadSegment(bytes.NewReader(c.target.Objects[s.Name()]),
			func(h *archive.SegmentHeader, e *archive.Entry) error {
				require.Equal(t, e.Index > 30, h.MinTTL == 7, "entry %d", e.Index)
				return nil
			}))
	}
}

// TestBusyMember: it stores segments without compressing them, until it has less to do.
func TestBusyMember(t *testing.T) {
	c := newCluster(t)
	m := c.addMember(true)
	m.archiver.load.limit = 10
	for _, isBusy := range []bool{false, true, false} {
		count := 10
		if isBusy {
			count = 200 // a member looks at its target every 15 seconds
		}
		c.write(count)
		c.pass(segmentInterval + time.Second)
		segments := c.catalog().Timelines[0].Segments
		last := segments[len(segments)-1]
		require.EqualValues(t, len(c.log), last.Index)
		const checksum = 4 // is in the header of a frame that zstd has made
		require.Equal(t, isBusy, c.target.Objects[last.Name()][4]&checksum == 0)
	}
}

// TestFullBySize: a full snapshot comes early if much was written since the last one, also over a
// restart.
func TestFullBySize(t *testing.T) {
	c := newCluster(t)
	m := c.addMember(true)
	c.write(20)
	c.pass(20 * time.Second)
	for range 2 {
		before := m.archiver.known.Size
		c.write(10)
		c.pass(2 * time.Minute)
		require.Greater(t, m.archiver.known.Size, before+10*archive.RecordBytes)
		require.NoError(t, m.spool.Close())
		m.files.EndProcess()
		m.start()
		c.pass(time.Second)
		require.Greater(t, m.archiver.known.Size, before+10*archive.RecordBytes)
	}
	c.requireArchived(1, 1)
	_, point := m.archiver.Replayable()
	require.Empty(t, point)
	m.archiver.known.Size += maxReplay << 10
	c.write(1)
	c.pass(20 * time.Second)
	l := c.requireArchived(1, 2)
	require.Less(t, m.archiver.known.Size, int64(1<<20))
	target, point := m.archiver.Replayable()
	require.Equal(t, c.target.String(), target)
	require.Equal(t, archive.PointID{Timeline: l.ID, Index: uint64(len(c.log))}.String(), point)
}

// TestReceivedSnapshot: a member that got the data of another one lacks entries, of which none is
// missing in the archive.
func TestReceivedSnapshot(t *testing.T) {
	c := newCluster(t)
	c.addMember(true)
	late := c.addMember(false)
	c.write(20)
	c.pass(20 * time.Second)
	running := late.archiver
	late.archiver = nil
	c.write(20)
	c.pass(20 * time.Second)
	late.archiver, late.applied = running, len(c.log)
	late.spool.Skip(uint64(len(c.log)))
	late.spool.Sync()
	for range 5 {
		c.pass(time.Minute)
		require.Empty(t, late.archiver.Status(c.now).Error)
		require.Zero(t, late.archiver.Status(c.now).LagSeconds)
	}
	c.write(20)
	c.pass(20 * time.Second)
	c.requireArchived(1, 1)
	require.Zero(t, late.archiver.Status(c.now).LagSeconds)
}

// TestUnwritableSpool: a member that cannot hold entries archives nothing, and says so.
func TestUnwritableSpool(t *testing.T) {
	c := newCluster(t)
	m := c.addMember(true)
	m.loses = true
	c.pass(time.Minute)
	require.Equal(t, errNoSpool.Error(), m.archiver.Status(c.now).Error)
	m.loses = false
	c.pass(time.Minute)
	require.Empty(t, m.archiver.Status(c.now).Error)
	c.requireArchived(1, 1)
}

type readerFunc func([]byte) (int, error)

func (f readerFunc) Read(b []byte) (int, error) { return f(b) }

func (m *member) panicIn(place string) {
	if m.panics == place {
		panic("in " + place)
	}
}

// TestPanics: a full snapshot that panics has failed, and the next one succeeds.
func TestPanics(t *testing.T) {
	for _, place := range []string{"Snapshot", "Read", "HashKV"} {
		c := newCluster(t)
		m := c.addMember(true)
		m.panics = place
		c.write(5)
		c.pass(20 * time.Second)
		status := m.archiver.Status(c.now)
		require.Positive(t, status.Failures, place)
		require.Equal(t, place != "HashKV", status.FullError != "", place)
		m.panics = ""
		c.pass(fullPause + 20*time.Second)
		require.Empty(t, m.archiver.Status(c.now).FullError)
		c.requireArchived(1, 1)
	}
}

// TestUncreatableTarget: where the directory above the target is missing, the lag grows, and the
// status names the target.
func TestUncreatableTarget(t *testing.T) {
	c := newCluster(t)
	m := c.addMember(true)
	m.archiver.CreateTarget = func(*live.Backup) error { return archive.ErrUnavailable }
	c.write(5)
	c.pass(3 * time.Minute)
	status := m.archiver.Status(c.now)
	require.NotEmpty(t, status.Error)
	require.Equal(t, c.target.String(), status.Target)
	require.Greater(t, status.LagSeconds, 120.0)
}

// TestRefusedFulls: segments alone cannot be restored, which the status says until there is a full
// snapshot.
func TestRefusedFulls(t *testing.T) {
	c := newCluster(t)
	m := c.addMember(true)
	c.target.refuse = "/full/"
	for range 5 {
		c.write(5)
		c.pass(time.Minute)
		require.Contains(t, m.archiver.Status(c.now).FullError, "too large")
		require.Empty(t, m.archiver.Status(c.now).Error, "changes are archived")
	}
	require.Greater(t, m.archiver.Status(c.now).LagSeconds, 290.0)
	require.Greater(t, m.archiver.Status(c.now).Failures, int64(3))
	c.target.refuse = ""
	c.pass(2 * time.Minute)
	require.Empty(t, m.archiver.Status(c.now).FullError)
	require.Zero(t, m.archiver.Status(c.now).LagSeconds)
	c.requireArchived(1, 1)
}

// TestOldestState: all members report the oldest full snapshot of the timeline, also after older
// ones have expired.
func TestOldestState(t *testing.T) {
	c := newCluster(t)
	all := []*member{c.addMember(true), c.addMember(false)}
	for _, m := range all {
		m.settings.FullEvery, m.settings.Keep = time.Minute, 2*time.Minute
		require.Nil(t, m.archiver.Status(c.now).Oldest)
	}
	check := func() (oldest uint64) {
		t.Helper()
		want := newPoint(c.catalog().Timelines[0].Ranges()[0].From)
		for _, m := range all {
			require.Equal(t, want, m.archiver.Status(c.now).Oldest)
		}
		return want.Index
	}
	var indexes []uint64
	for range 6 { // ends before the second audit
		c.write(5)
		c.pass(90 * time.Second)
		indexes = append(indexes, check())
	}
	require.Equal(t, indexes[0], indexes[1], "a newer full snapshot is not the oldest")
	require.Greater(t, indexes[5], indexes[0], "the first one has expired")

	delete(c.target.Objects, c.catalog().Timelines[0].Fulls[0].Name()) // as "backup prune" does
	c.pass(auditInterval + time.Minute)
	require.Greater(t, check(), indexes[5])
}

// TestOldestStateAfterLateRemoval: objects can expire after members have seen the newest full
// snapshot, as after "backup now" or "backup prune".
func TestOldestStateAfterLateRemoval(t *testing.T) {
	c := newCluster(t)
	all := []*member{c.addMember(true), c.addMember(false)}
	for _, m := range all {
		m.settings.FullEvery = time.Minute
	}
	for range 2 {
		c.write(5)
		c.pass(90 * time.Second)
	}

	delete(c.target.Objects, c.catalog().Timelines[0].Fulls[0].Name())
	c.pass(surveyInterval + time.Second)
	for _, m := range all {
		require.Equal(t, newPoint(c.catalog().Timelines[0].Fulls[0].Position), m.archiver.Status(c.now).Oldest)
	}
}

// TestOldestStateAfterOwnRemoval: a member that removes objects does not wait for its next survey.
func TestOldestStateAfterOwnRemoval(t *testing.T) {
	c := newCluster(t)
	m := c.addMember(true)
	m.settings.FullEvery, m.settings.Keep = time.Minute, time.Hour
	for range 4 {
		c.write(5)
		c.pass(90 * time.Second)
	}
	before := m.archiver.Status(c.now).Oldest

	u := m.archiver.newUploader(m.archiver.target, m.archiver.timeline, c.now)
	u.keep, u.cluster = time.Second, "without-notes"
	m.archiver.survey.at = c.now
	require.NoError(t, u.removeExpired(t.Context()))
	c.pass(time.Second)
	oldest := m.archiver.Status(c.now).Oldest
	require.NotEqual(t, before, oldest)
	require.Equal(t, newPoint(c.catalog().Timelines[0].Fulls[0].Position), oldest)
}
