package writer

import (
	"bytes"
	"context"
	"fmt"
	"math"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/testkit/crashfs"
)

const dir = "member/backup"

func options(fsys *crashfs.FS) SpoolOptions {
	return SpoolOptions{
		Files:     fsys,
		Dir:       dir,
		Logger:    zap.NewNop(),
		Limit:     func() int64 { return 1 << 30 },
		fileBytes: 2 << 10,
	}
}

// makeEntries returns entries of the raft log. Their data says which they are.
func makeEntries(first uint64, count, size int) (all []*raftpb.Entry) {
	for i := range uint64(count) {
		data := fmt.Sprintf("entry %d ", first+i)
		all = append(all, &raftpb.Entry{
			Index: new(first + i),
			Term:  new(1 + (first+i)/100),
			Type:  raftpb.EntryNormal.Enum(),
			Data:  []byte(data + strings.Repeat("x", size)),
		})
	}
	return all
}

var noon = time.Date(2026, 12, 20, 12, 0, 0, 0, time.UTC)

// makeTurn returns a turn in which each entry has made one revision.
func makeTurn(first uint64, count, size int) Turn {
	t := Turn{Entries: makeEntries(first, count, size), Time: noon.Add(time.Duration(first) * time.Second)}
	for i := range t.Entries {
		t.Revisions = append(t.Revisions, int64(first)+int64(i)+1000)
	}
	return t
}

// requireHolds checks that a spool has all entries from one index to another, as they were applied.
func requireHolds(t *testing.T, s *Spool, from, to uint64) {
	t.Helper()
	extent := s.Extent()
	require.LessOrEqual(t, extent.First, from)
	require.Equal(t, to, extent.Last.Index)
	for index := from; index <= to; {
		entries, err := s.Read(index, 100)
		require.NoError(t, err)
		require.NotEmpty(t, entries, "from entry %d", index)
		for _, e := range entries {
			want := makeEntries(index, 1, 0)[0]
			require.Equal(t, index, e.Index)
			require.Equal(t, want.GetTerm(), e.Term)
			require.True(t, strings.HasPrefix(string(e.Data), string(want.GetData())), "entry %d: %q", index, e.Data)
			require.Contains(t, []int64{0, int64(index) + 1000}, e.Revision)
			index++
		}
	}
	run, err := s.ReadInto(&Buffer{}, from, 64<<10)
	require.NoError(t, err)
	require.True(t, bytes.Equal(archive.AppendRecords(nil, run.Entries), run.Records), "from entry %d", from)
}

// TestTimes: entries that the raft log had at the start are as old as the log, and a clock that is
// set back a little does not count.
func TestSpoolTimes(t *testing.T) {
	o := options(crashfs.New(crashfs.Options{}))
	o.LogTime = noon.Add(time.Second)
	s := OpenSpool(o, makeEntries(5, 4, 0), 6)
	at := func(index uint64, d time.Duration) {
		turn := makeTurn(index, 1, 0)
		turn.Time = noon.Add(d)
		s.Add(turn)
	}
	s.Add(makeTurn(7, 3, 0)) // two that the log had, and one that it had not
	at(10, 0)
	at(11, -time.Hour)
	at(12, -time.Hour-time.Second)
	at(13, 0)
	s.Sync()
	entries, err := s.Read(5, 1<<20)
	require.NoError(t, err)
	var seconds []int64
	for _, e := range entries {
		seconds = append(seconds, e.Time.Unix()-noon.Unix())
	}
	require.Equal(t, []int64{1, 1, 1, 1, 7, 7, -3600, -3600, 0}, seconds)
}

// TestDataPutBack: a copied data directory can have a spool that is newer than its raft log. What
// is written then takes the place of what was undone.
func TestSpoolDataPutBack(t *testing.T) {
	for name, c := range map[string]struct {
		term  func(*raftpb.Entry) uint64
		first uint64 // of those that the spool holds in the end
	}{
		"in a new term":      {func(*raftpb.Entry) uint64 { return 3 }, 51},
		"in the same term":   {func(e *raftpb.Entry) uint64 { return e.GetTerm() }, 110},
		"without difference": {nil, 1},
	} {
		t.Run(name, func(t *testing.T) {
			fsys := crashfs.New(crashfs.Options{})
			s := OpenSpool(options(fsys), nil, 0)
			s.Add(makeTurn(1, 110, 0))
			require.NoError(t, s.Close())
			s = OpenSpool(options(fsys), makeEntries(1, 50, 0), 40)
			s.Add(makeTurn(41, 10, 0))
			turn := makeTurn(51, 70, 0)
			if c.term != nil {
				for _, e := range turn.Entries {
					e.Term, e.Data = new(c.term(e)), []byte("other")
				}
			}
			s.Add(turn)
			s.Sync()
			require.Equal(t, []uint64{c.first, 120}, []uint64{s.Extent().First, s.Extent().Last.Index})
			entries, err := s.Read(c.first, 1<<20)
			require.NoError(t, err)
			for i, e := range entries {
				require.Equal(t, c.first+uint64(i), e.Index)
				if c.term != nil {
					require.Equal(t, "other", string(e.Data))
				}
			}
		})
	}
}

// listFiles returns the sizes of the files that have a spool's entries.
func listFiles(t *testing.T, fsys files.System) map[string]int64 {
	all, err := fsys.ReadDir(dir)
	require.NoError(t, err)
	sizes := map[string]int64{}
	for _, e := range all {
		info, err := e.Info()
		require.NoError(t, err)
		if strings.HasSuffix(e.Name(), fileSuffix) {
			sizes[e.Name()] = info.Size()
		}
	}
	return sizes
}

// TestCopyDuringTrim: a program that copies the directory finds every name that it has listed.
func TestCopyDuringTrim(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fsys := crashfs.New(crashfs.Options{})
		s := OpenSpool(options(fsys), nil, 0)
		for n := range uint64(10) {
			s.Add(makeTurn(n+1, 1, 3<<10))
			s.Sync()
		}
		listed := listFiles(t, fsys)
		require.Len(t, listed, 10)
		s.Trim(8)
		left := listFiles(t, fsys)
		require.Len(t, left, 10)
		require.Zero(t, left["0000000000000007.log"])
		require.Equal(t, listed["0000000000000008.log"], left["0000000000000008.log"])
		require.Less(t, s.Extent().Bytes, int64(10<<10))

		again := OpenSpool(options(fsys.Crash(rand.New(rand.NewPCG(1, 1)), 100)), nil, 0)
		requireHolds(t, again, 8, 10)
		require.Equal(t, uint64(8), again.Extent().First)
		require.Len(t, listFiles(t, again.store.Files), 3)

		ctx, cancel := context.WithCancel(t.Context())
		ended := make(chan error, 1)
		go func() { ended <- s.Run(ctx) }()
		time.Sleep(retireInterval + time.Minute)
		require.Len(t, listFiles(t, fsys), 10)
		time.Sleep(retireInterval)
		require.Len(t, listFiles(t, fsys), 3)
		cancel()
		require.NoError(t, <-ended)
		requireHolds(t, s, 8, 10)
	})
}

// TestStartReadsNewestFile: the size of the backlog does not matter at a start.
func TestStartReadsNewestFile(t *testing.T) {
	fsys := crashfs.New(crashfs.Options{})
	s := OpenSpool(options(fsys), nil, 0)
	for n := range uint64(20) {
		s.Add(makeTurn(n+1, 1, 3<<10))
	}
	require.NoError(t, s.Close())
	read := map[string]bool{}
	fsys.InjectFaults(func(op crashfs.Op, name string) error {
		if op == crashfs.OpRead && strings.HasSuffix(name, fileSuffix) {
			read[name] = true
		}
		return nil
	})
	s = OpenSpool(options(fsys), nil, 0)
	require.Equal(t, map[string]bool{s.store.path(20): true}, read)
	requireHolds(t, s, 1, 20)
	require.Len(t, read, 20)
}

// TestExtentDuringSync: metrics are read while the disk does not answer.
func TestExtentDuringSync(t *testing.T) {
	fsys := crashfs.New(crashfs.Options{})
	s := OpenSpool(options(fsys), nil, 0)
	s.Add(makeTurn(1, 3, 0))
	s.Sync()
	var seen []uint64
	fsys.InjectFaults(func(op crashfs.Op, _ string) error {
		if op == crashfs.OpSync {
			seen = append(seen, s.Extent().Last.Index)
		}
		return nil
	})
	s.Add(makeTurn(4, 1, 0))
	s.Sync()
	require.Equal(t, []uint64{3}, seen)
	require.Equal(t, uint64(4), s.Extent().Last.Index)
}

// TestSecrets: logins do not get into the spool.
func TestSecrets(t *testing.T) {
	s := OpenSpool(options(crashfs.New(crashfs.Options{})), nil, 0)
	// InternalRaftRequest.authenticate
	login := []byte{0xa2, 0x3f, 0x0a, 0x0a, 4, 'r', 'o', 'o', 't', 0x12, 2, 'p', 'w'}
	turn := makeTurn(1, 2, 0)
	turn.Entries[0].Data = login
	turn.Entries[1].Data, turn.Entries[1].Type = login, raftpb.EntryConfChange.Enum()
	s.Add(turn)
	s.Sync()
	entries, err := s.Read(1, 1<<20)
	require.NoError(t, err)
	require.Empty(t, entries[0].Data)
	require.Equal(t, login, entries[1].Data, "a change of the members is none")
	entries, err = s.Read(1, archive.RecordBytes)
	require.NoError(t, err)
	require.Len(t, entries, 1, "a login without its secrets counts, too")
}

func TestLimit(t *testing.T) {
	core, timelines := observer.New(zap.WarnLevel)
	o := options(crashfs.New(crashfs.Options{}))
	o.Logger, o.Limit = zap.New(core), func() int64 { return 6 << 10 }
	s := OpenSpool(o, nil, 0)
	for n := range uint64(40) {
		s.Add(makeTurn(n+1, 1, 500))
		s.Sync()
	}
	extent := s.Extent()
	require.LessOrEqual(t, extent.Bytes, int64(6<<10))
	require.Greater(t, extent.First, uint64(20))
	requireHolds(t, s, extent.First, 40)
	entries, err := s.Read(1, 1)
	require.NoError(t, err)
	require.Empty(t, entries)
	require.Len(t, timelines.FilterMessageSnippet("has reached its limit").All(), 1)

	s.Trim(40)
	requireHolds(t, s, 40, 40)
	require.Less(t, s.Extent().Bytes, int64(4<<10))
}

// TestRun: what is queued is on the disk after a second, much of it at once.
func TestSpoolRun(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := OpenSpool(options(crashfs.New(crashfs.Options{})), nil, 0)
		ctx, cancel := context.WithCancel(t.Context())
		ended := make(chan error, 1)
		go func() { ended <- s.Run(ctx) }()
		s.Add(Turn{})
		s.Add(makeTurn(1, 1, 0))
		synctest.Wait()
		require.True(t, s.Extent().IsEmpty())
		time.Sleep(syncInterval)
		synctest.Wait()
		require.Equal(t, archive.Position{Index: 1, Term: 1, Revision: 1001, Time: noon.Add(time.Second)},
			s.Extent().Last)
		s.Add(makeTurn(2, 1, wakeBytes))
		synctest.Wait()
		require.Equal(t, uint64(2), s.Extent().Last.Index)
		cancel()
		require.NoError(t, <-ended)
	})
}

// TestUnknownTime: turns wait for the time at which they were applied, unless there is no room.
func TestUnknownTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := options(crashfs.New(crashfs.Options{}))
		o.Clock = &archive.TrustedClock{}
		s := OpenSpool(o, nil, 0)
		ctx, cancel := context.WithCancel(t.Context())
		ended := make(chan error, 1)
		go func() { ended <- s.Run(ctx) }()
		turn := makeTurn(1, 1, 0)
		turn.Time = time.Now()
		s.Add(turn)
		time.Sleep(3 * syncInterval)
		require.True(t, s.Extent().IsEmpty())
		// The clocks of two other members are an hour ahead.
		o.Clock.Update(time.Now(), []archive.ClockReading{{}, {Ahead: time.Hour}, {Ahead: time.Hour}}, 3, nil)
		time.Sleep(2 * syncInterval)
		require.WithinDuration(t, turn.Time.Add(time.Hour), s.Extent().Last.Time, time.Millisecond)
		cancel()
		require.NoError(t, <-ended)

		o.Clock = &archive.TrustedClock{}
		s = OpenSpool(o, nil, 0)
		ctx, cancel = context.WithCancel(t.Context())
		go func() { ended <- s.Run(ctx) }()
		s.Add(makeTurn(2, 1, wakeBytes))
		synctest.Wait()
		require.Equal(t, uint64(2), s.Extent().Last.Index)
		cancel()
		require.NoError(t, <-ended)
	})
}

// TestCallWhenDurable: the raft log is cut behind what the spool has on the disk. That is not
// synced for each cut while Run syncs, and no cut is forgotten.
func TestCallWhenDurable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fsys := crashfs.New(crashfs.Options{})
		syncs := 0
		fsys.InjectFaults(func(op crashfs.Op, name string) error {
			if op == crashfs.OpSync && strings.HasSuffix(name, fileSuffix) {
				syncs++
			}
			return nil
		})
		s := OpenSpool(options(fsys), nil, 0)
		var cuts []uint64
		cutAt := func(index uint64) { s.CallWhenDurable(index, func() { cuts = append(cuts, index) }) }
		cutAt(7)
		require.Equal(t, []uint64{7}, cuts, "it has nothing")
		s.Add(makeTurn(1, 3, 0))
		cutAt(3)
		require.Equal(t, []uint64{7, 3}, cuts, "nobody syncs but the call")
		require.Equal(t, 1, syncs)

		ctx, stop := context.WithCancel(t.Context())
		ended := make(chan error, 1)
		go func() { ended <- s.Run(ctx) }()
		synctest.Wait()
		requireCuts := func(want ...uint64) {
			s.mu.Lock()
			defer s.mu.Unlock()
			require.Equal(t, want, cuts)
		}
		for range 5 {
			s.Add(makeTurn(s.Extent().Last.Index+1, 1, 0))
			s.write(noEntries)
			cutAt(s.Extent().Last.Index)
			requireCuts(7, 3)
		}
		time.Sleep(2*syncInterval + time.Millisecond)
		synctest.Wait()
		requireCuts(7, 3, 8) // only the last one is of use
		require.Equal(t, 2, syncs)
		requireHolds(t, OpenSpool(options(fsys.Crash(rand.New(rand.NewPCG(1, 1)), 0)), nil, 0), 1, 8)

		s.Add(makeTurn(9, 1, 0))
		cutAt(9)
		requireCuts(7, 3, 8)
		stop()
		require.NoError(t, <-ended)
		require.Equal(t, []uint64{7, 3, 8, 9}, cuts, "the end of Run syncs")
		s.Clear()
		cutAt(12)
		require.Equal(t, uint64(12), cuts[len(cuts)-1], "it has nothing")
	})
}

// BenchmarkSpool measures an entry of a small put, from the applier to the disk.
func BenchmarkSpool(b *testing.B) {
	s := OpenSpool(SpoolOptions{
		Files:  files.OS(),
		Dir:    b.TempDir(),
		Logger: zap.NewNop(),
		Limit:  func() int64 { return 64 << 20 },
	}, nil, 0)
	turn := makeTurn(1, 100, 300)
	b.ReportAllocs()
	index := uint64(0)
	for b.Loop() {
		for range 100 { // as in a second
			for i := range turn.Entries {
				index++
				turn.Entries[i] = &raftpb.Entry{
					Index: new(index),
					Term:  new(uint64(1)),
					Type:  raftpb.EntryNormal.Enum(),
					Data:  turn.Entries[i].Data,
				}
			}
			next := turn
			next.Entries = slices.Clone(turn.Entries)
			s.Add(next)
		}
		s.Sync()
	}
	b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(index), "ns/entry")
	require.NoError(b, s.Close())
}

// TestSkip: entries that end before the data of a snapshot are dropped, while the member runs and
// when it starts.
func TestSkip(t *testing.T) {
	fsys := crashfs.New(crashfs.Options{})
	s := OpenSpool(options(fsys), nil, 0)
	s.Add(makeTurn(1, 10, 0))
	s.Skip(10)
	s.Sync()
	requireHolds(t, s, 1, 10)
	s.Skip(20)
	s.Sync()
	require.True(t, s.Extent().IsEmpty())
	s.Add(makeTurn(21, 5, 0))
	require.NoError(t, s.Close())
	requireHolds(t, OpenSpool(options(fsys), nil, 25), 21, 25)
	require.True(t, OpenSpool(options(fsys), nil, 30).Extent().IsEmpty())
}

// TestSettings: an entry keeps the settings with which the member has applied it, also after
// restarts with others.
func TestSettings(t *testing.T) {
	fsys := crashfs.New(crashfs.Options{})
	open := func(minTTL int64, applied uint64) *Spool {
		o := options(fsys)
		o.Settings = SpoolSettings{MinTTL: minTTL, MaxLearners: 1}
		return OpenSpool(o, nil, applied)
	}
	requireSettings := func(s *Spool, index uint64, minTTL int64, next uint64) {
		t.Helper()
		settings, following := s.SettingsOf(index)
		require.Equal(t, SpoolSettings{MinTTL: minTTL, MaxLearners: 1}, settings)
		require.Equal(t, next, following)
	}
	s := open(2, 0)
	s.Add(makeTurn(1, 20, 0))
	requireSettings(s, 20, 2, math.MaxUint64)
	require.NoError(t, s.Close())
	for range 2 {
		s = open(5, 15) // the last five are applied again
		requireHolds(t, s, 1, 20)
		requireSettings(s, 1, 2, 16)
		requireSettings(s, 15, 2, 16)
		requireSettings(s, 16, 5, math.MaxUint64)
		require.NoError(t, s.Close())
	}
	s = open(7, 30)
	requireSettings(s, 15, 2, 16)
	requireSettings(s, 30, 5, 31)
	requireSettings(s, 31, 7, math.MaxUint64)
	require.NoError(t, s.Close())

	s = open(9, 10) // the data was put back to an earlier state
	requireSettings(s, 10, 2, 11)
	requireSettings(s, 40, 9, math.MaxUint64)
	require.NoError(t, s.Close())

	for applied := range uint64(100) {
		s = open(int64(applied), 100+applied)
		require.LessOrEqual(t, len(s.store.periods), maxPeriods)
		require.NoError(t, s.Close())
	}
}

// TestDamagedSettings: entries whose settings are unknown are not archived.
func TestDamagedSettings(t *testing.T) {
	fsys := crashfs.New(crashfs.Options{})
	s := OpenSpool(options(fsys), nil, 0)
	s.Add(makeTurn(1, 20, 0))
	require.NoError(t, s.Close())
	require.NoError(t, files.WriteWithModTime(fsys, filepath.Join(dir, settingsFile), []byte("{"), noon))
	s = OpenSpool(options(fsys), nil, 20)
	require.True(t, s.Extent().IsEmpty())
	s.Add(makeTurn(21, 5, 0))
	require.NoError(t, s.Close())
	s = OpenSpool(options(fsys), nil, 25)
	requireHolds(t, s, 21, 25)
	require.NoError(t, s.Close())
}
