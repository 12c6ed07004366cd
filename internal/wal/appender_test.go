package wal

import (
	"bytes"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/server/v3/storage/wal"
	"go.etcd.io/etcd/server/v3/storage/wal/walpb"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// theirs is a log that etcd's package writes, with the same calls as a Log.
type theirs struct {
	t   *testing.T
	dir string
	wal *wal.WAL
	hs  *raftpb.HardState
}

func (o *theirs) append(hs *raftpb.HardState, ents []*raftpb.Entry) {
	if hs == nil {
		hs = o.hs
	}
	require.NoError(o.t, o.wal.Save(hs, ents))
	o.hs = hs
}

func (o *theirs) mark(index, term uint64, cs *raftpb.ConfState) {
	if o.hs.GetCommit() < index {
		o.append(hardState(o.hs.GetTerm(), o.hs.GetVote(), index), nil)
	}
	require.NoError(o.t, o.wal.SaveSnapshot(&walpb.Snapshot{Index: &index, Term: &term, ConfState: cs}))
}

func (o *theirs) reopen(mark Checkpoint) {
	require.NoError(o.t, o.wal.Close())
	w, err := wal.Open(zap.NewNop(), o.dir, &walpb.Snapshot{Index: &mark.Index, Term: &mark.Term})
	require.NoError(o.t, err)
	_, hs, _, err := w.ReadAll()
	require.NoError(o.t, err)
	o.wal, o.hs = w, hs
}

// pair is a log of ours and one of etcd's that get the same calls.
type pair struct {
	t      *testing.T
	rnd    *rand.Rand
	ours   *Log
	theirs *theirs

	last, commit uint64
	cs           *raftpb.ConfState
}

func newPair(t *testing.T, seed uint64) *pair {
	l, dir := create(t, Options{UnsafeNoFsync: true})
	other, err := wal.Create(zap.NewNop(), dir+".theirs", l.appender.metadata)
	require.NoError(t, err)
	return &pair{
		t:      t,
		rnd:    rand.New(rand.NewPCG(seed, 0)),
		ours:   l,
		theirs: &theirs{t: t, dir: dir + ".theirs", wal: other},
		cs:     &raftpb.ConfState{Voters: []uint64{1, 1 << 60}, AutoLeave: new(false)},
	}
}

func (p *pair) append(hs *raftpb.HardState, ents []*raftpb.Entry) {
	require.NoError(p.t, p.ours.Append(hs, ents))
	p.theirs.append(hs, ents)
}

// entries are new ones, of which the first may overwrite some that are not committed.
func (p *pair) entries(size int) []*raftpb.Entry {
	if p.last > p.commit && p.rnd.IntN(5) == 0 {
		p.last = p.commit + p.rnd.Uint64N(p.last-p.commit)
	}
	ents := entries(1, p.last+1, p.last+1+p.rnd.Uint64N(4))
	for _, e := range ents {
		e.Type = raftpb.EntryType(p.rnd.IntN(3)).Enum()
		e.Data = append(e.Data, make([]byte, p.rnd.IntN(size))...)
	}
	p.last += uint64(len(ents))
	return ents
}

// step makes one call, or a few that belong together.
func (p *pair) step(size int) {
	switch p.rnd.IntN(12) {
	default:
		p.append(hardState(1+p.commit/50, 1, p.commit), p.entries(size))
	case 0, 1:
		p.append(nil, p.entries(size))
	case 2, 3:
		p.commit += p.rnd.Uint64N(p.last - p.commit + 1)
		p.append(hardState(1, 1, p.commit), nil)
	case 4:
		if p.ours.appender.replacedAbove(p.commit) {
			return // etcd's would bring back what was replaced
		}
		term := min(1, p.commit)
		require.NoError(p.t, p.ours.Checkpoint(p.commit, term, p.cs))
		p.theirs.mark(p.commit, term, p.cs)
	case 5:
		require.NoError(p.t, p.ours.Release(p.commit))
		require.NoError(p.t, p.theirs.wal.ReleaseLockTo(p.commit))
	case 6:
		require.NoError(p.t, p.ours.Close())
		var r *Restored
		p.ours, r = open(p.t, p.ours.dir, p.last, Options{UnsafeNoFsync: true})
		require.Equal(p.t, p.last, r.Checkpoint.Index+uint64(len(r.Entries)))
		p.theirs.reopen(r.Checkpoint)
	}
}

// close closes both and compares them.
func (p *pair) close() (segments int) {
	require.NoError(p.t, p.ours.Close())
	require.NoError(p.t, p.theirs.wal.Close())
	want, err := os.ReadDir(p.theirs.dir)
	require.NoError(p.t, err)
	got, err := os.ReadDir(p.ours.dir)
	require.NoError(p.t, err)
	require.Len(p.t, got, len(want))
	for i, file := range want {
		require.Equal(p.t, file.Name(), got[i].Name())
		a, err := os.ReadFile(filepath.Join(p.theirs.dir, file.Name()))
		require.NoError(p.t, err)
		b, err := os.ReadFile(filepath.Join(p.ours.dir, file.Name()))
		require.NoError(p.t, err)
		require.True(p.t, bytes.Equal(a, b), file.Name())
	}
	return len(want)
}

// TestFilesAreEtcds makes the same random calls on a log of ours and on one of etcd's: every byte
// of every file is equal.
func TestFilesAreEtcds(t *testing.T) {
	slowtest.Skip(t)
	smallSegments(t, 4<<10)
	written := 0
	for seed := range uint64(8) {
		p := newPair(t, seed)
		for range 150 {
			p.step(1 << p.rnd.IntN(12))
		}
		written += p.close()
		hs, err := wal.Verify(zap.NewNop(), p.ours.dir, &walpb.Snapshot{})
		require.NoError(t, err)
		require.Equal(t, p.ours.hs.GetCommit(), hs.GetCommit())
	}
	require.Greater(t, written, 50, "segments")
}

// TestLargeAppendsAreEtcds is about what is written in pieces.
func TestLargeAppendsAreEtcds(t *testing.T) {
	smallSegments(t, 16<<20)
	p := newPair(t, 1)
	for _, size := range []int{bufferBytes / 2, bufferBytes, 5 * bufferBytes, 10} {
		ents := p.entries(1)
		ents[0].Data = bytes.Repeat([]byte("large"), size)
		p.append(hardState(1, 1, 0), ents)
	}
	p.close()
}

// TestPiecesEndWithPages: a crash between two pieces leaves whole sectors of zeros, by which a
// reader knows a tear.
func TestPiecesEndWithPages(t *testing.T) {
	file, err := files.OS().Lock(filepath.Join(t.TempDir(), "file"), os.O_RDWR|os.O_CREATE, 0o600)
	require.NoError(t, err)
	defer file.Close()
	p := newPageWriter(newMetrics())
	p.file, p.offset = file, 72
	for range 3000 {
		require.NoError(t, p.put(make([]byte, 333), make([]byte, 3)))
		require.True(t, p.offset == 72 || p.offset%pageBytes == 0)
	}
	require.Equal(t, bufferBytes, cap(p.buf))
	require.NoError(t, p.flush())
	require.Equal(t, int64(72+3000*336), p.offset)
}

// TestAnySectorsOfAnAppendMayBeLost cuts the last append short at every byte, and takes sectors
// away from it: a disk writes them in any order. Earlier appends must survive.
func TestAnySectorsOfAnAppendMayBeLost(t *testing.T) {
	smallSegments(t, 16<<10)
	l, dir := create(t, Options{UnsafeNoFsync: true})
	require.NoError(t, l.Append(hardState(1, 1, 0), entries(1, 1, 9)))
	path, begin := l.appender.encoder.path, l.appender.encoder.offset
	last := entries(1, 10, 19)
	for i, e := range last {
		e.Data = append(e.Data, strings.Repeat("x", 50*i)...)
	}
	require.NoError(t, l.Append(hardState(1, 1, 9), last))
	finish := l.appender.encoder.offset
	require.NoError(t, l.Close())
	whole, err := os.ReadFile(path)
	require.NoError(t, err)

	rnd := rand.New(rand.NewPCG(1, 1))
	kept := func() []uint64 {
		var read []uint64
		_, err := Scan(dir, Options{}, func(r Record) error {
			if r.Entry != nil {
				read = append(read, r.Entry.GetIndex())
			}
			return nil
		})
		require.NoError(t, err)
		return read
	}
	for cut := finish; cut >= begin; cut-- {
		require.NoError(t, os.Truncate(path, cut))
		require.GreaterOrEqual(t, len(kept()), 9, "cut at %d", cut)
	}
	for range 200 {
		torn := bytes.Clone(whole)
		for at := begin; at < finish; at += sectorSize - at%sectorSize {
			if rnd.IntN(3) == 0 {
				clear(torn[at : at+sectorSize-at%sectorSize])
			}
		}
		require.NoError(t, os.WriteFile(path, torn, 0o600))
		require.GreaterOrEqual(t, len(kept()), 9)
	}
	l, r := open(t, dir, 0, Options{})
	require.GreaterOrEqual(t, len(r.Entries), 9)
	require.NoError(t, l.Close())
}

// TestCrashInCut is stopped before the newest segment has its name, with its head in it and
// without.
func TestCrashInCut(t *testing.T) {
	smallSegments(t, 4<<10)
	l, dir := create(t, Options{})
	last := uint64(0)
	for len(l.appender.segments) < 4 {
		last++
		require.NoError(t, l.Append(hardState(1, 1, last-1), entries(1, last, last)))
	}
	newest := filepath.Base(lastSegment(t, dir))
	for _, size := range []int64{0, 100, 4 << 10} {
		crashed := copyDir(t, dir)
		unnamed := filepath.Join(crashed, "0.tmp")
		require.NoError(t, os.Rename(filepath.Join(crashed, newest), unnamed))
		require.NoError(t, os.Truncate(unnamed, size))
		again, r := open(t, crashed, 0, Options{})
		require.Len(t, r.Entries, int(last))
		for i := last + 1; i < last+200; i++ { // over several segments
			require.NoError(t, again.Append(nil, entries(2, i, i)))
		}
		require.NoError(t, again.Close())
		again, r = open(t, crashed, 0, Options{})
		require.Len(t, r.Entries, int(last)+199)
		require.NoError(t, again.Close())
	}
	require.NoError(t, l.Close())
}

func TestAppendAllocatesNothing(t *testing.T) {
	l, _ := create(t, Options{UnsafeNoFsync: true})
	// Each append is short, so that what the log does at intervals adds less than one on a busy machine.
	ents, hs := entries(1, 1, 10), hardState(1, 1, 1)
	require.Zero(t, testing.AllocsPerRun(500, func() {
		if err := l.Append(hs, ents); err != nil {
			t.Error(err)
		}
	}))
	require.NoError(t, l.Close())
}

// TestDiskFailures writes to devices that refuse it.
func TestDiskFailures(t *testing.T) {
	smallSegments(t, 16<<10)
	for device, test := range map[string]struct {
		operation string
		err       error
	}{"/dev/full": {"write", syscall.ENOSPC}, "/dev/null": {"fdatasync", syscall.EINVAL}} {
		l, dir := create(t, Options{})
		require.NoError(t, l.Append(hardState(1, 1, 0), entries(1, 1, 1)))
		file, err := files.OS().OpenFile(device, os.O_RDWR, 0)
		require.NoError(t, err)
		sound := l.appender.encoder.file
		l.appender.encoder.file = file
		err = l.Append(nil, entries(1, 2, 2))
		require.ErrorIs(t, err, test.err)
		require.ErrorContains(t, err, test.operation+" "+lastSegment(t, dir)+": ")

		l.appender.encoder.file = sound
		require.ErrorContains(t, l.Append(nil, entries(1, 2, 2)), "after a failed write")
		require.ErrorIs(t, l.Install(5, 1, &raftpb.ConfState{}), test.err)
		require.NoError(t, l.Close())
		require.NoError(t, file.Close())
		l, r := open(t, dir, 0, Options{})
		require.Equal(t, "1-1@1", indexes(r.Entries))
		require.NoError(t, l.Close())
	}
}

// TestMetrics: what etcd's package has registered counts what this one does.
func TestMetrics(t *testing.T) {
	gathered := func() map[string]*dto.Metric {
		families, err := prometheus.DefaultGatherer.Gather()
		require.NoError(t, err)
		found := map[string]*dto.Metric{}
		for _, f := range families {
			found[strings.TrimPrefix(f.GetName(), "etcd_disk_wal_")] = f.GetMetric()[0]
		}
		return found
	}
	l, _ := create(t, Options{})
	before := gathered()
	require.NoError(t, l.Append(nil, entries(1, 1, 2)))
	after := gathered()
	require.NoError(t, l.Close())
	for _, name := range []string{"fsync_duration_seconds", "write_duration_seconds"} {
		require.Equal(t, before[name].GetHistogram().GetSampleCount()+1,
			after[name].GetHistogram().GetSampleCount(), name)
	}
	require.Greater(t, after["write_bytes_total"].GetGauge().GetValue(),
		before["write_bytes_total"].GetGauge().GetValue()+50)
}
