package diskspace

import (
	"context"
	"errors"
	"io"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
	"go.uber.org/zap/zaptest/observer"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// fullDisks is what a Monitor of member 1 sees: its disk, and members 2 and 3. The mutex guards
// all fields while the monitor runs.
type fullDisks struct {
	sync.Mutex
	space    files.Space
	err      error
	status   consensus.Status
	flushes  int
	halted   bool
	handedTo [][]uint64
	sent     []Report
	answer   Level // of all others
	room     int64 // of all others
	lines    *observer.ObservedLogs
}

func (d *fullDisks) Status() consensus.Status {
	d.Lock()
	defer d.Unlock()
	return d.status
}

func (d *fullDisks) SetDiskFull(full, _ bool) {
	d.Lock()
	defer d.Unlock()
	d.halted = full
}

func (*fullDisks) SetFullMembers([]uint64) {}

func (d *fullDisks) HandOver(to []uint64) {
	d.Lock()
	defer d.Unlock()
	d.handedTo = append(d.handedTo, to)
}

func (d *fullDisks) readSpace() (files.Space, error) {
	d.Lock()
	defer d.Unlock()
	return d.space, d.err
}

func (d *fullDisks) requestFlush() {
	d.Lock()
	defer d.Unlock()
	d.flushes++
}

func newFakeCluster() (*fullDisks, *Monitor) {
	core, lines := observer.New(zapcore.InfoLevel)
	c := &fullDisks{
		space:  free(reserve),
		status: consensus.Status{ID: 1, Lead: 1, Voters: []uint64{1, 2, 3}},
		lines:  lines,
	}
	return c, NewMonitor(Config{
		Logger: zap.New(core), MemberID: 1, Consensus: c, ElectionTimeout: time.Second,
		ReadSpace: c.readSpace, RequestFlush: c.requestFlush,
		Members: func() []membership.Member {
			return []membership.Member{{ID: 1, Name: "a"}, {ID: 2, Name: "b"}, {ID: 3}}
		},
		IsConnected: func(uint64) bool { return true },
		SendReport: func(_ context.Context, m membership.Member, r Report) (Report, error) {
			if m.ID == 3 { // it is of etcd
				return Report{}, nil
			}
			c.Lock()
			defer c.Unlock()
			c.sent = append(c.sent, r)
			return Report{Member: m.ID, Level: c.answer, Room: c.room}, nil
		},
	})
}

func (d *fullDisks) said(text string) int { return d.lines.FilterMessageSnippet(text).Len() }

func TestMonitor(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, m := newFakeCluster()
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		go func() { _ = m.Run(ctx) }()
		go func() { _ = m.RunReports(ctx) }()
		c.Lock() // the test releases it only in wait
		defer c.Unlock()
		wait := func(d time.Duration) {
			c.Unlock()
			defer c.Lock()
			time.Sleep(d)
			synctest.Wait()
		}
		wait(10 * time.Second)
		require.Empty(t, c.sent, "with room there is nothing to say")

		c.space = free(reserve - 1)
		wait(5 * time.Second)
		require.Equal(t, 1, c.flushes)
		require.Equal(t, [][]uint64{{2, 3}}, c.handedTo, "it does not insist")
		requireReport(t, DiskLow, c.sent[0])
		require.GreaterOrEqual(t, len(c.sent), 5)
		require.False(t, m.RefusesData())
		require.NoError(t, m.Check())
		require.EqualError(t, m.CheckAll(), "the disk of member a is nearly full")
		wait(10 * time.Second)
		require.Len(t, c.handedTo, 2)

		c.answer = DiskLow
		wait(2 * time.Second)
		require.True(t, m.RefusesData())
		require.ErrorContains(t, m.Check(), "writes are refused")
		require.Equal(t, []string{"the disk of member a is nearly full", "the disk of member b is nearly full"},
			m.Problems())
		require.Equal(t, 1, c.said("the disk of another member is filling up"))

		c.answer, c.status.Lead = DiskAmple, 2
		c.space = free(0)
		wait(2 * time.Second)
		require.False(t, m.RefusesData())
		require.True(t, c.halted)
		require.True(t, m.IsHalted())
		require.True(t, m.IsFull(1))
		require.True(t, m.IsLeftBehind())
		require.ErrorContains(t, m.Check(), "so it takes no writes")
		require.Equal(t, Usage{Reserve: reserve, Low: true}, m.Usage())

		c.space = free(reserve)
		wait(2 * time.Second)
		require.False(t, c.halted)
		require.False(t, m.IsHalted())
		require.False(t, m.IsLeftBehind())
		requireReport(t, DiskAmple, c.sent[len(c.sent)-1])
		n := len(c.sent)
		wait(10 * time.Second)
		require.Len(t, c.sent, n)
		for _, line := range []string{
			"the disk is nearly full; free some space on it", "a majority of the members has room on their disks",
			"sends clients to other members", "takes writes again",
			"the disk has enough free space again",
		} {
			require.Equal(t, 1, c.said(line), line)
		}
	})
}

// TestUnknownSpace: a member whose file system does not answer goes on.
func TestUnknownSpace(t *testing.T) {
	c, m := newFakeCluster()
	c.space, c.err = files.Space{}, errors.New("the file system does not answer")
	m.update(time.Now())
	require.NoError(t, m.CheckAll())
	require.NoError(t, m.AdmitSnapshot(1<<40, 1))
	require.Equal(t, Usage{Free: reserve, Reserve: reserve}, m.Usage(), "from the last check")
}

func TestReceive(t *testing.T) {
	_, m := newFakeCluster()
	requireReport(t, DiskAmple, m.Receive(Report{Member: 2, Level: DiskFull}))
	require.True(t, m.IsFull(2))
	m.Receive(Report{Member: 7, Level: DiskFull}) // there is no such member
	m.Receive(Report{Member: 1, Level: DiskFull})
	require.False(t, m.IsFull(7))
	require.False(t, m.IsFull(1))
	require.EqualError(t, m.CheckAll(), "the disk of member b is full")
}

// TestSnapshotWithoutRoom: a member that lacks the room for a snapshot counts as full until there
// is enough, or for some minutes.
func TestSnapshotWithoutRoom(t *testing.T) {
	c, m := newFakeCluster()
	now := time.Now()
	body := m.LimitSnapshot(io.NopCloser(strings.NewReader(strings.Repeat("x", 20<<20))))
	buffer := make([]byte, snapshotStep)
	_, err := io.ReadFull(body, buffer)
	require.NoError(t, err)
	c.space = free(reserve/2 - 1)
	_, err = io.ReadFull(body, buffer)
	require.ErrorIs(t, err, files.ErrNoRoom)

	c.space = free(reserve + snapshotStep) // the file is gone
	m.update(now)
	require.True(t, m.IsHalted(), "it needs the size twice")
	c.space = free(reserve + 2*snapshotStep)
	m.update(now)
	require.False(t, m.IsHalted())

	c.space = free(reserve - 1)
	require.NoError(t, m.AdmitSnapshot(reserve/3, reserve/3), "a small one fits a disk that is nearly full")
	require.ErrorIs(t, m.AdmitSnapshot(reserve, 2*reserve), files.ErrNoRoom)
	m.update(now)
	require.True(t, m.IsHalted())
	m.update(now.Add(snapshotPatience + time.Minute))
	require.False(t, m.IsHalted(), "the leader may try again")
}

// TestSnapshotBesideASmallLogVolume: a snapshot needs room only in the data directory.
func TestSnapshotBesideASmallLogVolume(t *testing.T) {
	c, m := newFakeCluster()
	c.space.DataFree, c.space.DataReserve = 100*reserve, reserve
	require.NoError(t, m.AdmitSnapshot(10*reserve, 20*reserve))

	require.ErrorContains(t, m.AdmitSnapshot(100*reserve, 200*reserve), "98 KiB are free")
	m.update(time.Now())
	require.True(t, m.IsHalted())
	c.space.DataFree = 201 * reserve
	m.update(time.Now())
	require.False(t, m.IsHalted())
}

const reserve = 1000

func free(bytes int64) files.Space { return files.Space{Free: bytes, Reserve: reserve} }

// TestMeasure: a disk that was full counts as full until the whole reserve is free.
func TestMeasure(t *testing.T) {
	l := NewLevels(1)
	for _, step := range []struct {
		free int64
		want Level
	}{
		{reserve, DiskAmple}, {reserve - 1, DiskLow}, {reserve / 2, DiskLow}, {reserve/2 - 1, DiskFull},
		{reserve - 1, DiskFull}, {reserve, DiskAmple}, {reserve - 1, DiskLow},
		{0, DiskFull}, {reserve - 1, DiskFull}, {reserve, DiskAmple},
	} {
		l.Measure(free(step.free))
		require.Equal(t, step.want, l.Own(), "%+v", step)
	}
	l.Measure(free(0))
	l.Measure(files.Space{})
	require.Equal(t, DiskAmple, l.Own(), "an unknown space is no reason to stop")
}

func TestReportsExpire(t *testing.T) {
	l, now := NewLevels(1), time.Unix(0, 0)
	l.Record(Report{Member: 2, Level: DiskFull}, now)
	l.Record(Report{Member: 1, Level: DiskFull}, now) // of this member, which knows better
	require.Equal(t, DiskFull, l.Of(2, now.Add(reportLifetime-1)))
	require.Equal(t, DiskAmple, l.Of(2, now.Add(reportLifetime)))
	require.Equal(t, DiskAmple, l.Of(1, now))
	l.Record(Report{Member: 2, Level: DiskFull}, now)
	l.Record(Report{Member: 2, Level: DiskAmple}, now)
	require.Equal(t, DiskAmple, l.Of(2, now))
}

// TestDecide: this member is number 1.
func TestDecide(t *testing.T) {
	const away = -1 // a member that is not connected
	for name, tc := range map[string]struct {
		disks []Level // of the voters, this member first
		want  Decision
	}{
		"there is room": {[]Level{DiskAmple, DiskAmple, DiskAmple}, Decision{MayLead: true}},
		"this disk fills up": {
			[]Level{DiskLow, DiskAmple, DiskAmple},
			Decision{MayLead: true, Successors: []uint64{2, 3}},
		},
		"another one does too": {
			[]Level{DiskLow, DiskLow, DiskAmple},
			Decision{RefuseData: true, MayLead: true, Successors: []uint64{3}},
		},
		"two others do": {
			[]Level{DiskAmple, DiskLow, DiskLow},
			Decision{RefuseData: true, MayLead: true},
		},
		"two of five": {
			[]Level{DiskLow, DiskLow, DiskAmple, DiskAmple, DiskAmple},
			Decision{MayLead: true, Successors: []uint64{3, 4, 5}},
		},
		"one is away": {
			[]Level{DiskLow, away, DiskAmple},
			Decision{MayLead: true, Successors: []uint64{3}},
		},
		"this disk is full": {
			[]Level{DiskFull, DiskAmple, DiskAmple},
			Decision{Halt: true, Successors: []uint64{2, 3}},
		},
		"others fill up": {
			[]Level{DiskFull, DiskLow, DiskLow},
			Decision{RefuseData: true, Halt: true, Successors: []uint64{2, 3}},
		},
		"another one is full, too": {
			[]Level{DiskFull, DiskFull, DiskAmple},
			Decision{RefuseData: true, RefuseAll: true, Halt: true, MayLead: true, FullMembers: []uint64{2}},
		},
		"and one is away": {
			[]Level{DiskFull, away, DiskAmple},
			Decision{RefuseData: true, RefuseAll: true, AwaitMembers: true, Halt: true, MayLead: true},
		},
		"another one is full": {
			[]Level{DiskAmple, DiskFull, DiskAmple},
			Decision{MayLead: true, FullMembers: []uint64{2}},
		},
		"one is full, one away": {
			[]Level{DiskAmple, DiskFull, away},
			Decision{
				RefuseData: true, RefuseAll: true, AwaitMembers: true, MayLead: true, FullMembers: []uint64{2},
			},
		},
		"two are full, one away": {
			[]Level{DiskFull, DiskFull, away},
			Decision{RefuseData: true, RefuseAll: true, Halt: true, MayLead: true, FullMembers: []uint64{2}},
		},
		"two members": {
			[]Level{DiskLow, DiskAmple},
			Decision{RefuseData: true, MayLead: true, Successors: []uint64{2}},
		},
		"two members, one full": {
			[]Level{DiskFull, DiskAmple},
			Decision{RefuseData: true, RefuseAll: true, Halt: true, MayLead: true},
		},
		"the only member":            {[]Level{DiskLow}, Decision{RefuseData: true, MayLead: true}},
		"the only member, full":      {[]Level{DiskFull}, Decision{RefuseData: true, MayLead: true}},
		"the only member, with room": {[]Level{DiskAmple}, Decision{MayLead: true}},
	} {
		t.Run(name, func(t *testing.T) {
			l, now := NewLevels(1), time.Unix(0, 0)
			l.measured = tc.disks[0]
			var voters []uint64
			for i, level := range tc.disks {
				voters = append(voters, uint64(i+1))
				if i > 0 && level > DiskAmple {
					l.Record(Report{Member: uint64(i + 1), Level: level}, now)
				}
			}
			if len(voters) == 1 {
				require.Equal(t, tc.want, l.Decide(nil, nil, now), "it does not know the voters yet")
			}
			require.Equal(t, tc.want, l.Decide(voters, func(id uint64) bool { return tc.disks[id-1] != away }, now))
		})
	}
}

// TestDecideOfALearner: there is one voter, and it is another member.
func TestDecideOfALearner(t *testing.T) {
	l := NewLevels(9)
	l.measured = DiskFull
	connected := func(uint64) bool { return true }
	require.Equal(t, Decision{Halt: true, Successors: []uint64{1}},
		l.Decide([]uint64{1}, connected, time.Unix(0, 0)))
}

func requireReport(t *testing.T, level Level, r Report) {
	t.Helper()
	require.Equal(t, uint64(1), r.Member)
	require.Equal(t, level, r.Level)
}

func TestCheckRoomOfOthers(t *testing.T) {
	c, m := newFakeCluster()
	require.NoError(t, m.CheckRoomOfOthers(t.Context(), 101), "older versions tell no room")
	require.Equal(t, int64(reserve/2), c.sent[0].Room)

	c.room = 100
	require.NoError(t, m.CheckRoomOfOthers(t.Context(), 100))
	err := m.CheckRoomOfOthers(t.Context(), 101)
	require.ErrorIs(t, err, files.ErrNoRoom)
	require.ErrorContains(t, err, "member b needs 1 B more")

	c.answer = DiskFull
	require.NoError(t, m.CheckRoomOfOthers(t.Context(), 101), "it takes no entries")
}
