package writer

import (
	"bytes"
	"context"
	"io/fs"
	"math/rand/v2"
	"os"
	"strings"
	"syscall"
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
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// TestCrashes cuts the power at random moments. The raft log is cut only behind what is in files or
// archived, so the next start finds the entry at which the archive ends, and all that follow, in
// the spool or in the log.
func TestCrashes(t *testing.T) {
	slowtest.Skip(t)
	for seed := range uint64(300) {
		rng := rand.New(rand.NewPCG(seed, 7))
		size := rng.IntN(700)
		fsys := crashfs.New(crashfs.Options{})
		core, timelines := observer.New(zap.WarnLevel)
		open := func(logged []*raftpb.Entry, applied uint64) *Spool {
			o := options(fsys)
			o.Logger = zap.New(core)
			s := OpenSpool(o, logged, applied)
			s.setRunning(true)
			return s
		}
		s := open(nil, 0)
		var applied, flushed, released, archived, logged uint64
		for step := range 150 {
			switch rng.IntN(12) {
			case 0, 1:
				s.write([]selection{noEntries, agedEntries, agedEntries, allEntries}[rng.IntN(4)])
			case 2:
				flushed = applied - min(applied-flushed, rng.Uint64N(3))
				index := flushed
				s.CallWhenDurable(index, func() { released = index })
			case 3, 4:
				if last := s.Extent().Last.Index; last > archived {
					archived = last - rng.Uint64N(min(last-archived, 10))
					s.Trim(archived)
				}
			case 5:
				if rng.IntN(3) == 0 {
					s.removeRetired()
				}
			case 6:
				if rng.IntN(2) == 0 {
					fsys.WriteBack(rng, rng.IntN(101))
				}
			case 7:
				if rng.IntN(2) == 0 {
					break
				}
				logged = max(logged, applied+rng.Uint64N(3))
				before := released
				cut := fsys.CrashAt(rng.IntN(8), rng, func() { before = released })
				s.write([]selection{noEntries, agedEntries, allEntries}[rng.IntN(3)])
				s.Trim(archived)
				if after := cut(); after != nil {
					fsys, released = after, before
				} else {
					fsys = fsys.Crash(rng, rng.IntN(101))
				}
				// the newest checkpoint may not be durable
				from := released - min(released, rng.Uint64N(2)*rng.Uint64N(5))
				s = open(makeEntries(from+1, int(logged-from), size), flushed)
				applied = flushed
				again := logged - applied
				if again > 0 {
					s.Add(makeTurn(applied+1, int(again), size))
					s.write(noEntries)
					applied = logged
				}
				if archived > 0 {
					require.LessOrEqual(t, s.Extent().First, archived, "seed %d step %d", seed, step)
					requireHolds(t, s, archived, applied)
				}
			default:
				count := 1 + rng.IntN(6)
				s.Add(makeTurn(applied+1, count, size))
				applied += uint64(count)
				logged = max(logged, applied)
			}
		}
		require.Empty(t, timelines.All(), "seed %d", seed)
		require.NoError(t, s.Close())
	}
}

// TestBusy: under a load that does not end, entries that are archived soon are never written to
// files, and the raft log is cut all the time. Without an archive they go to files, and the log is
// cut a little later.
func TestBusy(t *testing.T) {
	for name, isArchived := range map[string]bool{"archived": true, "not archived": false} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				written := 0
				o := options(crashfs.New(crashfs.Options{}))
				o.fileBytes = 64 << 10
				o.Files.(*crashfs.FS).InjectFaults(func(op crashfs.Op, name string) error {
					if op == crashfs.OpWrite && strings.HasSuffix(name, fileSuffix) {
						written++
					}
					return nil
				})
				s := OpenSpool(o, nil, 0)
				ctx, cancel := context.WithCancel(t.Context())
				ended := make(chan error, 1)
				go func() { ended <- s.Run(ctx) }()
				synctest.Wait()
				applied, released := uint64(0), uint64(0)
				observe := func() (recent, writes int, cut uint64) {
					s.mu.Lock()
					defer s.mu.Unlock()
					return s.store.recent.bytes, written, released
				}
				for range 100 {
					s.Add(makeTurn(applied+1, 10, 1<<10))
					applied += 10
					s.write(noEntries)
					flushed := applied
					s.CallWhenDurable(flushed, func() { released = flushed })
					select {
					case <-s.Ready():
						// Run may have reported what is archived since.
						if recent, _, _ := observe(); isArchived && recent >= 64<<10 {
							s.Trim(applied - 5)
							requireHolds(t, s, applied-5, applied)
						}
					default:
					}
					time.Sleep(100 * time.Millisecond)
					if _, _, cut := observe(); applied > 200 {
						require.Greater(t, cut+220, applied)
					}
				}
				_, writes, _ := observe()
				require.Equal(t, isArchived, writes == 0)
				require.Equal(t, !isArchived, s.Extent().Bytes > 0)
				cancel()
				require.NoError(t, <-ended)
				requireHolds(t, OpenSpool(o, nil, applied), applied-5, applied)
			})
		})
	}
}

// TestSlowDisk: the applier does not wait. Entries that do not fit in memory are lost, and a new
// run begins.
func TestSlowDisk(t *testing.T) {
	s := OpenSpool(options(crashfs.New(crashfs.Options{})), nil, 0)
	s.Add(makeTurn(1, 1, 0))
	s.Sync()
	const size = 1 << 20
	for n := range uint64(maxQueuedBytes/size + 1) {
		s.Add(makeTurn(2+n, 1, size))
	}
	require.Less(t, s.queue.bytes, maxQueuedBytes)
	s.Sync()
	require.Greater(t, s.Extent().First, uint64(10))
	requireHolds(t, s, s.Extent().First, maxQueuedBytes/size+2)
}

// TestFullDisk: a spool that cannot be written is empty, gives back its room, and begins anew.
func TestFullDisk(t *testing.T) {
	core, timelines := observer.New(zap.WarnLevel)
	fsys := crashfs.New(crashfs.Options{})
	o := options(fsys)
	o.Logger = zap.New(core)
	s := OpenSpool(o, nil, 0)
	s.Add(makeTurn(1, 3, 0))
	s.Sync()
	fsys.InjectFaults(func(op crashfs.Op, _ string) error {
		if op == crashfs.OpWrite {
			return syscall.ENOSPC
		}
		return nil
	})
	for n := range uint64(5) {
		s.Add(makeTurn(4+n, 1, 0))
		s.Sync()
		require.True(t, s.Extent().IsEmpty())
	}
	require.Len(t, timelines.All(), 1, "once for all")
	fsys.InjectFaults(nil)
	s.Add(makeTurn(9, 2, 0))
	s.Sync()
	requireHolds(t, s, 9, 10)
	require.NoError(t, s.Close())
	requireHolds(t, OpenSpool(o, nil, 0), 9, 10)
}

// TestFailingDisk: while the spool cannot be written it holds nothing. The last second's entries
// would be archived behind a gap, each time anew.
func TestFailingDisk(t *testing.T) {
	o := options(crashfs.New(crashfs.Options{}))
	s := OpenSpool(o, nil, 0)
	o.Files.(*crashfs.FS).InjectFaults(func(op crashfs.Op, _ string) error {
		if op == crashfs.OpCreate {
			return syscall.EIO
		}
		return nil
	})
	for i := range uint64(10) {
		s.Add(makeTurn(i+1, 1, 0))
		s.write(agedEntries)
		require.True(t, i < 1 || s.Extent().IsEmpty(), "after %d turns", i+1)
	}
}

func TestDamagedFile(t *testing.T) {
	fsys := crashfs.New(crashfs.Options{})
	s := OpenSpool(options(fsys), nil, 0)
	s.Add(makeTurn(1, 3, 0))
	s.Sync()
	f, err := fsys.OpenFile(s.store.path(1), 2, 0)
	require.NoError(t, err)
	_, err = f.WriteAt([]byte{0xff}, archive.RecordBytes+30)
	require.NoError(t, err)
	require.NoError(t, f.Close())
	_, err = s.Read(3, 1)
	require.ErrorIs(t, err, errDamaged)
	require.True(t, s.Extent().IsEmpty())
	s.Add(makeTurn(4, 1, 0))
	s.Sync()
	requireHolds(t, s, 4, 4)
}

// TestDamagedOldFile: what follows a damaged file is still there.
func TestDamagedOldFile(t *testing.T) {
	fsys := crashfs.New(crashfs.Options{})
	s := OpenSpool(options(fsys), nil, 0)
	for n := range uint64(5) {
		s.Add(makeTurn(n+1, 1, 3<<10))
	}
	require.NoError(t, s.Close())
	require.NoError(t, fsys.Remove(s.store.path(2)))
	s = OpenSpool(options(fsys), nil, 0)
	_, err := s.Read(1, 1)
	require.ErrorIs(t, err, errDamaged)
	requireHolds(t, s, 3, 5)
	require.NoError(t, fsys.Remove(s.store.path(4)))
	_, err = s.Read(3, 1<<20)
	require.ErrorIs(t, err, errDamaged)
	requireHolds(t, s, 5, 5)
}

// countingFiles counts the bytes that are read at an offset.
type countingFiles struct {
	files.System
	read *int
}

func (c countingFiles) OpenFile(name string, flag int, perm fs.FileMode) (files.File, error) {
	f, err := c.System.OpenFile(name, flag, perm)
	return countingFile{f, c.read}, err
}

type countingFile struct {
	files.File
	read *int
}

func (c countingFile) ReadAt(p []byte, at int64) (int, error) {
	n, err := c.File.ReadAt(p, at)
	*c.read += n
	return n, err
}

// TestReadPart: a few entries are read without the rest of their file, whichever they are.
func TestReadPart(t *testing.T) {
	const count, size = 3000, 500
	read := 0
	o := options(crashfs.New(crashfs.Options{}))
	o.Files, o.fileBytes = countingFiles{o.Files, &read}, 1<<20
	s := OpenSpool(o, nil, 0)
	for first := uint64(1); first <= count; first += 100 {
		s.Add(makeTurn(first, 100, size))
		s.Sync()
	}
	require.Len(t, s.store.segments, 2)
	var b Buffer
	for from := uint64(1); from <= count; from += 411 {
		for _, maxBytes := range []int{1, 10 * size, 200 << 10, 2 << 20} {
			read = 0
			run, err := s.ReadInto(&b, from, maxBytes)
			require.NoError(t, err)
			entries := run.Entries
			require.True(t, bytes.Equal(archive.AppendRecords(nil, entries), run.Records))
			if maxBytes == 1 {
				require.LessOrEqual(t, read, 3*markBytes)
			}
			require.LessOrEqual(t, read, maxBytes+7*markBytes, "in two files")
			require.Equal(t, from, entries[0].Index)
			for i, e := range entries {
				if e.Index != from+uint64(i) || !bytes.Equal(e.Data, makeEntries(e.Index, 1, size)[0].GetData()) {
					t.Fatalf("entry %d from %d on has index %d and data %q", i, from, e.Index, e.Data)
				}
			}
			last := entries[len(entries)-1].Index
			require.True(t, last == count || len(entries) >= maxBytes/(2*size), "%d entries from %d on, of %d bytes",
				len(entries), from, maxBytes)
		}
	}
	again := OpenSpool(o, nil, count)
	entries, err := again.Read(1, 4<<20)
	require.NoError(t, err)
	require.Len(t, entries, count)
}

// TestReadBehindTornFile: what a crash has left at the end of a file does not get between the
// records of a run.
func TestReadBehindTornFile(t *testing.T) {
	o := options(crashfs.New(crashfs.Options{}))
	s := OpenSpool(o, nil, 0)
	s.Add(makeTurn(1, 3, 0))
	require.NoError(t, s.Close())
	f, err := o.Files.OpenFile(s.store.path(1), os.O_RDWR, 0)
	require.NoError(t, err)
	require.NoError(t, f.Truncate(s.Extent().Bytes-5))
	require.NoError(t, f.Close())

	s = OpenSpool(o, makeEntries(1, 5, 0), 4)
	s.Add(makeTurn(5, 1, 0))
	s.write(noEntries)
	for from := uint64(1); from <= 5; from++ {
		run, err := s.ReadInto(&Buffer{}, from, 1<<20)
		require.NoError(t, err)
		require.Len(t, run.Entries, int(6-from))
		require.Equal(t, archive.AppendRecords(nil, run.Entries), run.Records)
	}
}
