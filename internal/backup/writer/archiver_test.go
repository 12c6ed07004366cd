package writer

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"math"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap/zaptest"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/config/live"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/state/site"
	"github.com/dolmen-io/dolmen/internal/testkit/commandtest"
	"github.com/dolmen-io/dolmen/internal/testkit/crashfs"
)

// memoryTarget is a target in memory whose calls can fail.
type memoryTarget struct {
	*commandtest.Memory
	mu      sync.Mutex // guards what follows, while archivers run
	fail    error      // of every call
	refuse  string     // a part of names that cannot be created
	created int
}

func newMemoryTarget() *memoryTarget { return &memoryTarget{Memory: commandtest.NewMemory()} }

func (m *memoryTarget) setFailure(err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.fail = err
}

// call makes a call for an object, unless it has to fail.
func (m *memoryTarget) call(name string, f func() error) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	switch {
	case m.fail != nil:
		return m.fail
	case m.refuse != "" && strings.Contains(name, m.refuse):
		return fmt.Errorf("%w: %s is too large", archive.ErrUnavailable, name)
	}
	return f()
}

func (m *memoryTarget) Create(ctx context.Context, name string, r io.Reader) error {
	content, err := io.ReadAll(r) // without the lock: it may come from a member that waits for another call
	if err != nil {
		return err
	}
	return m.call(name, func() error {
		err := m.Memory.Create(ctx, name, bytes.NewReader(content))
		if err == nil {
			m.created++
		}
		return err
	})
}

func (m *memoryTarget) Open(ctx context.Context, name string) (object io.ReadCloser, err error) {
	err = m.call("", func() (err error) { object, err = m.Memory.Open(ctx, name); return err })
	return object, err
}

func (m *memoryTarget) List(ctx context.Context, prefix, after string, fn func(archive.Object) error) error {
	return m.call("", func() error { return m.Memory.List(ctx, prefix, after, fn) })
}

func (m *memoryTarget) Remove(ctx context.Context, name string) error {
	return m.call("", func() error { return m.Memory.Remove(ctx, name) })
}

// cluster is the log that some members share, and a clock.
type cluster struct {
	elections uint64 // raises the term of new entries

	t       *testing.T
	target  *memoryTarget
	now     time.Time
	log     []*raftpb.Entry
	members []*member
	mu      sync.Mutex // guards the log, and what is applied, while archivers run
	padding string     // at the end of each entry
	removed uint64     // the ID of a member that was removed
	site    site.Record
}

func newCluster(t *testing.T) *cluster {
	return &cluster{t: t, target: newMemoryTarget(), now: time.Date(2026, 12, 20, 12, 0, 0, 0, time.UTC)}
}

// member is a member of which everything but its archiver is simulated. It implements Member.
type member struct {
	*cluster
	id             uint64
	leads, corrupt bool
	dataErr        error
	runsEtcd       bool // it has no archiver, and answers
	applied        int
	clock          time.Duration // how far its clock is ahead
	agreed         *archive.TrustedClock
	minTTL         int64
	loses          bool          // its spool cannot be written
	isolated       error         // of what needs a majority, nil if there is one
	panics         string        // where it panics: in "Snapshot", "Read" or "HashKV"
	unmounted      *memoryTarget // what the member has in place of the target, nil for none
	files          *crashfs.FS
	settings       live.Backup
	limit          int64
	spool          *Spool
	archiver       *Archiver // nil while the member is down
}

func (c *cluster) addMember(leads bool) *member {
	m := &member{
		cluster: c, id: uint64(len(c.members) + 1), leads: leads, files: crashfs.New(crashfs.Options{}), limit: 1 << 30,
		settings: live.Backup{To: "memory://", FullEvery: 6 * time.Hour}, agreed: archive.NewLocalClock(),
	}
	c.members = append(c.members, m)
	m.start()
	return m
}

func (m *member) start() {
	lg := zaptest.NewLogger(m.t)
	m.spool = OpenSpool(SpoolOptions{Files: m.files, Dir: "backup", Logger: lg, Limit: func() int64 { return m.limit },
		Settings: SpoolSettings{MinTTL: m.minTTL}, Clock: m.agreed}, nil, uint64(m.applied))
	m.archiver = NewArchiver(ArchiverConfig{
		Logger: lg,
		Member: m,
		Spool:  m.spool,
		Files:  m.files,
		Dir:    "backup",
		Random: func() uint32 { return uint32(m.id) },
		OpenTarget: func(*live.Backup) (archive.Target, error) {
			if m.unmounted != nil {
				return m.unmounted, nil
			}
			return m.target, nil
		},
		AskMembers: m.askOthers, OtherRecipients: m.otherRecipients, OtherKeeps: m.otherKeeps,
		WasRemoved:   func(id uint64) bool { return id == m.removed },
		Members:      func() []membership.Member { return []membership.Member{{ID: m.id, Name: "a"}} },
		Clock:        m.agreed,
		CreateTarget: func(*live.Backup) error { return nil },
		Settings:     func() *live.Backup { return &m.settings }, Header: archive.SegmentHeader{Member: m.id},
	})
}

// write appends entries to the log, which all running members apply.
func (c *cluster) write(count int) {
	c.writeData(count, raftpb.EntryNormal, func(index uint64) []byte {
		return fmt.Appendf(nil, "%d at %p%s", index, c, c.padding)
	})
}

// writeData is write with the data that a function returns for each index.
func (c *cluster) writeData(count int, kind raftpb.EntryType, data func(index uint64) []byte) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for range count {
		index := uint64(len(c.log) + 1)
		c.log = append(c.log, &raftpb.Entry{
			Index: &index,
			Term:  new(1 + c.elections),
			Type:  kind.Enum(),
			Data:  data(index),
		})
	}
	for _, m := range c.members {
		if m.archiver != nil {
			m.apply()
		}
	}
}

func (m *member) apply() {
	entries := m.log[m.applied:]
	t := Turn{Entries: entries, Time: m.now.Add(m.clock)}
	for _, e := range entries {
		t.Revisions = append(t.Revisions, int64(e.GetIndex())+1)
	}
	m.spool.Add(t)
	if m.padding == "" && m.agreed.IsKnown() {
		m.spool.Sync()
	}
	if m.loses {
		m.spool.Clear()
	}
	m.applied = len(m.log)
}

// elect makes a member the leader.
func (c *cluster) elect(leader int) {
	for i, m := range c.members {
		m.leads = i == leader
	}
}

// pass lets time pass in steps of a second, or in larger ones if there would be many.
func (c *cluster) pass(d time.Duration) {
	for end := c.now.Add(d); c.now.Before(end); {
		c.now = c.now.Add(max(time.Second, d/600))
		for _, m := range c.members {
			if m.archiver != nil {
				m.archiver.step(c.t.Context(), c.now.Add(m.clock))
				m.archiver.fulls.running.Wait()
			}
		}
	}
}

// run runs the spools and archivers of all members until stop is called.
func (c *cluster) run() (stop func()) {
	ctx, cancel := context.WithCancel(c.t.Context())
	var running sync.WaitGroup
	for _, m := range c.members {
		running.Go(func() { assert.NoError(c.t, m.spool.Run(ctx)) })
		running.Go(func() { assert.NoError(c.t, m.archiver.Run(ctx)) })
	}
	return func() {
		cancel()
		running.Wait()
	}
}

func (m *member) IsLeader() bool                       { return m.leads }
func (m *member) IsAlone() bool                        { return len(m.members) == 1 }
func (m *member) IsCorrupt() bool                      { return m.corrupt }
func (m *member) AwaitCommitted(context.Context) error { return m.isolated }

func (m *member) CheckData(context.Context) error { return m.dataErr }

func (m *member) AppendEntry(context.Context) error {
	if m.isolated == nil {
		m.write(1)
	}
	return m.isolated
}

func (m *member) Snapshot(context.Context) (*Snapshot, error) {
	m.panicIn("Snapshot")
	applied := m.lastApplied()
	text := strings.NewReader(fmt.Sprintf("everything up to %d", applied))
	return &Snapshot{
		ReadCloser: io.NopCloser(readerFunc(func(b []byte) (int, error) { m.panicIn("Read"); return text.Read(b) })),
		Index:      uint64(applied),
		Term:       1,
		Revision:   int64(applied) + 1,
		Compacted:  -1,
	}, nil
}

func (m *member) HashKV(context.Context) (archive.Check, error) {
	m.panicIn("HashKV")
	applied := m.lastApplied()
	return archive.Check{Index: uint64(applied), Revision: int64(applied) + 1}, nil
}

func (m *member) lastApplied() int {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.applied
}

func (c *cluster) catalog() *archive.Catalog {
	catalog, err := archive.ReadCatalog(c.t.Context(), c.target)
	require.NoError(c.t, err)
	return catalog
}

// requireArchived checks that the newest timeline goes up to the end of the log without a gap since
// a full snapshot, and that its segments hold what is in the log.
func (c *cluster) requireArchived(timelines, fulls int) *archive.Timeline {
	c.t.Helper()
	catalog := c.catalog()
	require.Len(c.t, catalog.Timelines, timelines)
	l := catalog.Timelines[timelines-1]
	require.Len(c.t, l.Fulls, fulls)
	ranges := l.Ranges()
	require.NotEmpty(c.t, ranges)
	require.EqualValues(c.t, len(c.log), ranges[len(ranges)-1].To.Index)
	var last time.Time
	for _, s := range l.Segments {
		require.NoError(c.t, archive.ReadSegment(bytes.NewReader(c.target.Objects[s.Name()]),
			func(_ *archive.SegmentHeader, e *archive.Entry) error {
				require.Equal(c.t, c.log[e.Index-1].GetData(), e.Data)
				require.Equal(c.t, int64(e.Index)+1, e.Revision)
				require.False(c.t, e.Time.Before(last), "entry %d", e.Index)
				last = e.Time
				return nil
			}))
	}
	return l
}

// TestOneMember archives, does nothing without changes, and goes on after a restart.
func TestOneMember(t *testing.T) {
	c := newCluster(t)
	m := c.addMember(true)
	c.pass(10 * time.Second) // it asks for an entry
	c.requireArchived(1, 1)
	for range 4 {
		c.write(10)
		c.pass(10 * time.Second)
		require.Zero(t, m.archiver.Status(c.now).LagSeconds)
		c.requireArchived(1, 1)
	}
	c.pass(7 * time.Hour)
	c.requireArchived(1, 2)
	created, noted := c.target.created, len(c.catalog().Timelines[0].Ends)
	c.pass(20 * time.Hour)
	noted = len(c.catalog().Timelines[0].Ends) - noted
	require.Equal(t, created+noted, c.target.created, "nothing has changed")
	require.InDelta(t, 20*time.Hour/quietInterval, noted, 1)

	c.write(1)
	c.pass(7 * time.Second)
	l := c.requireArchived(1, 3)
	require.Len(t, l.Checks, 3)
	require.Equal(t, int64(len(c.log)+1), m.archiver.Status(c.now).LastFull.Revision)

	for range 3 {
		require.NoError(t, m.spool.Close())
		m.files.EndProcess()
		m.start()
		m.archiver.step(t.Context(), c.now)
		require.Equal(t, l.ID, m.archiver.Status(c.now).Cluster, "it remembers the cluster")
		c.write(5)
		c.pass(20 * time.Second)
		c.requireArchived(1, 3)
	}
}

// TestStopOfAll: when the members stop, the archive has everything, whichever of them stops first.
// A target that fails is left alone.
func TestStopOfAll(t *testing.T) {
	for _, failing := range []bool{false, true} {
		c := newCluster(t)
		leader, follower := c.addMember(true), c.addMember(false)
		c.write(3)
		c.pass(20 * time.Second)
		c.requireArchived(1, 1)
		c.write(3)
		require.NoError(t, follower.archiver.ArchiveRest(t.Context()))
		archived := len(c.log) - 3
		require.EqualValues(t, archived, c.catalog().Timelines[0].Ranges()[0].To.Index, "it is not the follower's task")
		if failing {
			c.target.fail = archive.ErrUnavailable
			c.pass(20 * time.Second)
			c.target.fail = nil
			require.NoError(t, leader.archiver.ArchiveRest(t.Context()))
			require.EqualValues(t, archived, c.catalog().Timelines[0].Ranges()[0].To.Index)
			continue
		}
		require.NoError(t, leader.archiver.ArchiveRest(t.Context()))
		c.requireArchived(1, 1)
	}
}

// TestTakeover: another member goes on when the one that archives has stopped, although its clock
// is behind.
func TestTakeover(t *testing.T) {
	c := newCluster(t)
	first, second, third := c.addMember(true), c.addMember(false), c.addMember(false)
	second.clock, third.clock = -3*time.Minute, 2*time.Minute
	for range 5 {
		c.write(3)
		c.pass(10 * time.Second)
	}
	c.requireArchived(1, 1)
	require.True(t, first.archiver.Status(c.now).Writer)
	first.archiver = nil // and no other member leads
	for range 7 {
		c.write(3)
		c.pass(15 * time.Second)
	}
	l := c.requireArchived(1, 1)
	require.NotEqual(t, first.id, l.Segments[len(l.Segments)-1].Member)

	third.leads = true
	c.write(3)
	c.pass(20 * time.Second)
	c.write(3)
	c.pass(20 * time.Second)
	l = c.requireArchived(1, 1)
	require.Equal(t, third.id, l.Segments[len(l.Segments)-1].Member)
	require.False(t, second.archiver.Status(c.now).Writer)
}

// TestOtherHistory: a restored cluster has entries with the same indexes and terms, and begins a
// timeline of its own at once.
func TestOtherHistory(t *testing.T) {
	for _, written := range []int{3, 20, 100} {
		old := newCluster(t)
		old.addMember(true)
		old.write(20)
		old.pass(10 * time.Second)
		restored := newCluster(t)
		restored.target, restored.now = old.target, old.now.Add(time.Minute)
		restored.addMember(true)
		restored.addMember(false)
		restored.write(written)
		restored.pass(segmentInterval + 2*time.Second)
		restored.requireArchived(2, 1)
		restored.write(100)
		restored.pass(10 * time.Second)
		restored.requireArchived(2, 1)
	}
}

// TestMissingTarget: a directory that is not mounted looks empty.
func TestMissingTarget(t *testing.T) {
	c := newCluster(t)
	m := c.addMember(true)
	c.write(20)
	c.pass(10 * time.Second)
	objects := c.target.Objects
	c.target.Objects = map[string][]byte{}
	for range 2 {
		c.write(20)
		c.pass(time.Minute)
		require.Empty(t, c.target.Objects)
		status := m.archiver.Status(c.now)
		require.Contains(t, status.Error, "not mounted")
		require.Greater(t, status.LagSeconds, 20.0)
		require.NoError(t, m.spool.Close())
		m.start()
	}
	c.target.Objects = objects
	c.pass(time.Minute)
	c.requireArchived(1, 1)
	require.Empty(t, m.archiver.Status(c.now).Error)
}

// TestEndWithoutRevision: the last change before an idle time was applied late.
func TestEndWithoutRevision(t *testing.T) {
	c := newCluster(t)
	m := c.addMember(true)
	c.write(20)
	c.pass(10 * time.Second)
	late := makeEntries(21, 1, 10)
	late[0].Term = c.log[0].Term
	c.log = append(c.log, late...)
	m.spool.Add(Turn{Entries: late, Revisions: []int64{22}, Late: 1, Time: c.now})
	m.apply()

	c.pass(time.Minute)
	require.EqualValues(t, 22, m.archiver.Status(c.now).Archived.Revision)
	require.Len(t, c.log, 21, "a further entry would need a quorum")
	require.Zero(t, m.spool.Extent().Last.Revision, "the time is an estimate")
}

// TestOutage: what fits into the backlog is archived later, and a full snapshot follows a gap.
func TestOutage(t *testing.T) {
	c := newCluster(t)
	m := c.addMember(true)
	c.write(20)
	c.pass(10 * time.Second)
	c.target.fail = archive.ErrUnavailable
	c.write(1000)
	c.pass(2 * time.Hour)
	require.Positive(t, m.archiver.Status(c.now).Failures)
	c.target.fail = nil
	c.pass(maxPause)
	c.requireArchived(1, 1)
	require.Zero(t, m.archiver.Status(c.now).Gaps)

	c.target.fail = archive.ErrUnavailable
	c.write(1000)
	m.spool.Clear()
	c.write(10)
	c.pass(time.Minute)
	c.target.fail = nil
	c.pass(maxPause + yieldPeriod + 20*time.Second)
	l := c.requireArchived(1, 2)
	require.Len(t, l.Ranges(), 2)
	require.EqualValues(t, 1, m.archiver.Status(c.now).Gaps)
}

// TestAllMembersKnowOfGap: the operator may ask any member, and not only the one that writes.
func TestAllMembersKnowOfGap(t *testing.T) {
	c := newCluster(t)
	leader, follower := c.addMember(true), c.addMember(false)
	c.write(20)
	c.pass(20 * time.Second)
	began := c.now
	c.target.fail = archive.ErrUnavailable
	c.write(70)
	leader.spool.Clear()
	follower.spool.Clear()
	c.write(10)
	c.pass(time.Minute)
	c.target.fail = nil
	c.pass(maxPause + yieldPeriod + 2*auditInterval)

	for _, a := range []*Archiver{leader.archiver, follower.archiver} {
		require.EqualValues(t, 1, a.Status(c.now).Gaps)
		require.WithinRange(t, a.Status(c.now).LastGap, began, c.now)
	}
}

// TestLeaderWithoutEntries: after an outage another member archives what a leader lacks that has
// caught up by a snapshot.
func TestLeaderWithoutEntries(t *testing.T) {
	for _, forgetful := range []bool{false, true} {
		c := newCluster(t)
		leader, old := c.addMember(false), c.addMember(true)
		c.write(20)
		c.pass(20 * time.Second)
		c.target.fail = archive.ErrUnavailable
		c.write(100)
		leader.spool.Clear()
		c.write(10)
		old.leads, leader.leads = false, true
		if forgetful {
			leader.archiver.known.progress = progress{Target: c.target.String()}
		}
		c.pass(10 * time.Minute)
		c.target.fail = nil
		for range 4 {
			c.pass(time.Minute)
			c.write(5)
		}
		c.pass(20 * time.Second)
		l := c.requireArchived(1, 1)
		require.Len(t, l.Ranges(), 1)
		require.Equal(t, leader.id, l.Segments[len(l.Segments)-1].Member)
	}
}

// TestNotShared: a member that sees nothing of what the leader archives does not begin another
// archive.
func TestNotShared(t *testing.T) {
	c := newCluster(t)
	m := c.addMember(false)
	c.write(20)
	c.pass(2 * time.Minute)
	require.Empty(t, c.target.Objects)
	require.Contains(t, m.archiver.Status(c.now).Error, "not shared")
}

// TestRun takes a full snapshot on request, and ends.
func TestRun(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.now = time.Now()
		m := c.addMember(true)
		c.write(5)
		stop := c.run()
		full, err := m.archiver.TakeFull(t.Context())
		require.NoError(t, err)
		require.EqualValues(t, 5, full.Index)
		synctest.Wait()
		c.requireArchived(1, 1)
		c.target.setFailure(archive.ErrForbidden)
		_, err = m.archiver.TakeFull(t.Context())
		require.ErrorIs(t, err, archive.ErrForbidden)
		stop()
		_, err = m.archiver.TakeFull(t.Context())
		require.ErrorIs(t, err, errEnded)

		r := prometheus.NewRegistry()
		for _, metric := range NewMetrics(func() protocol.BackupStatus { return m.archiver.Status(time.Now()) }) {
			require.NoError(t, r.Register(metric))
		}
		families, err := r.Gather()
		require.NoError(t, err)
		gauges := map[string]float64{}
		for _, f := range families {
			gauges[f.GetName()] = f.GetMetric()[0].GetGauge().GetValue()
		}
		require.InDelta(t, c.now.Unix(), gauges["dolmen_backup_last_full_timestamp_seconds"], 1)
	})
}

func TestDecideFull(t *testing.T) {
	noon := time.Date(2026, 12, 20, 12, 0, 0, 0, time.UTC)
	full := func(index uint64) *archive.Full {
		return &archive.Full{Position: archive.Position{Index: index, Time: noon}}
	}
	for _, c := range []struct {
		name       string
		first, end uint64
		newest     *archive.Full
		size       int64
		after      time.Duration
		want       fullReason
	}{
		{"a new timeline", 10, 10, nil, 0, 0, dueAsBase},
		{"a gap behind the last one", 12, 20, full(10), 0, 0, dueAsBase},
		{"entries follow on it", 11, 20, full(10), 1 << 30, time.Hour, notDue},
		{"it is as new as the last entry", 1, 20, full(20), 0, 100 * time.Hour, notDue},
		{"time for the next one", 1, 21, full(20), 0, 6 * time.Hour, dueByTime},
		{"many entries", 1, 20 + maxReplay, full(20), 0, time.Minute, dueByReplay},
		{"large entries", 1, 20 + maxReplay/2, full(20), maxReplay / 2 << 10, time.Minute, dueByReplay},
		{"fewer large entries", 1, 20 + maxReplay/2, full(20), maxReplay / 3 << 10, time.Minute, notDue},
	} {
		require.Equal(t, c.want, decideFull(c.first, archive.Position{Index: c.end}, c.newest, c.size, 6*time.Hour,
			noon.Add(c.after)), c.name)
	}
}

func TestFindRun(t *testing.T) {
	segment := func(first, last uint64) archive.Segment {
		return archive.Segment{First: first, Position: archive.Position{Index: last}}
	}
	for _, c := range []struct {
		known    uint64
		segments []archive.Segment
		want     uint64
	}{
		{0, []archive.Segment{segment(5, 9), segment(10, 12)}, 5},
		{2, []archive.Segment{segment(5, 9), segment(10, 12)}, 2},
		{2, []archive.Segment{segment(5, 9), segment(11, 12), segment(13, 13)}, 11},
		{0, []archive.Segment{segment(5, 9), segment(7, 12), segment(13, 14)}, 5},
	} {
		require.Equal(t, c.want, findRun(c.known, c.segments), "%v", c.segments)
	}
}

func TestCompareHistory(t *testing.T) {
	entry := archive.Entry{Index: 7, Term: 2, Data: []byte("data")}
	end := archive.Segment{Position: archive.Position{Index: 7, Term: 2}, Checksum: archive.EntryChecksum(&entry)}
	other := entry
	other.Data = []byte("other")
	require.Equal(t, matchYes, compareHistory(end, &entry, false, 9))
	require.Equal(t, matchNo, compareHistory(end, &other, false, 9))
	require.Equal(t, matchLost, compareHistory(end, nil, false, 9))
	require.Equal(t, matchYes, compareHistory(end, nil, true, 9))
	require.Equal(t, matchNo, compareHistory(end, &other, true, 9), "the data was put back to an earlier state")
	require.Equal(t, matchAhead, compareHistory(end, nil, true, 6))
	require.Equal(t, matchAhead, compareHistory(end, nil, false, 6))
	require.Equal(t, matchYes, compareHistory(end, nil, true, math.MaxUint64))
}
