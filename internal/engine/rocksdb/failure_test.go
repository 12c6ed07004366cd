//go:build rocksdb

package rocksdb_test

import (
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
	"go.uber.org/zap/zaptest/observer"

	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/engine/rocksdb"
	"github.com/dolmen-io/dolmen/internal/testkit/enginetest"
)

// fill commits and flushes values that make a table of several blocks.
func fill(t *testing.T, e engine.Engine) {
	t.Helper()
	for i := range 300 {
		enginetest.Put(t, e, fmt.Sprintf("%05d", i), value(i))
	}
	require.NoError(t, e.Flush())
}

// value does not compress to nothing.
func value(i int) string {
	rng := rand.New(rand.NewPCG(uint64(i), 1))
	var b strings.Builder
	for range 50 {
		fmt.Fprint(&b, rng.Uint64(), " ")
	}
	return b.String()
}

// newEngineDir is a directory with an engine that was filled and closed.
func newEngineDir(t *testing.T) string {
	t.Helper()
	dir := filepath.Join(t.TempDir(), "engine")
	e, err := rocksdb.Open(dir, rocksdb.Options{})
	require.NoError(t, err)
	fill(t, e)
	require.NoError(t, e.Close())
	return dir
}

// singleFile returns the engine's file of a kind.
func singleFile(t *testing.T, dir, pattern string) string {
	t.Helper()
	names, err := filepath.Glob(filepath.Join(dir, pattern))
	require.NoError(t, err)
	require.Len(t, names, 1)
	return names[0]
}

// TestDamagedTable flips a bit in a table's first block. Reads say so and name the file, and the
// member is told once.
func TestDamagedTable(t *testing.T) {
	dir := newEngineDir(t)
	table := singleFile(t, dir, "*.sst")
	enginetest.FlipBit(t, table, 40)

	var told []error
	e, err := rocksdb.Open(dir, rocksdb.Options{Fatal: func(err error) { told = append(told, err) }})
	require.NoError(t, err)
	s, err := e.Snapshot()
	require.NoError(t, err)
	_, err = e.Get([]byte("00000"))
	require.ErrorIs(t, err, engine.ErrCorrupt)
	require.ErrorContains(t, err, table)
	require.Len(t, told, 1)
	require.ErrorIs(t, told[0], engine.ErrCorrupt)
	require.ErrorContains(t, told[0], table)

	_, err = e.Get([]byte("00299"))
	require.ErrorIs(t, err, engine.ErrCorrupt, "from now on every call says so")
	require.ErrorIs(t, e.Commit(&engine.Batch{}), engine.ErrCorrupt)
	require.ErrorIs(t, e.Flush(), engine.ErrCorrupt)
	require.ErrorIs(t, e.Compact(), engine.ErrCorrupt)
	require.ErrorIs(t, e.Verify(), engine.ErrCorrupt)
	require.ErrorIs(t, e.Checkpoint(dir+"-copy"), engine.ErrCorrupt)
	_, err = e.GetDurable([]byte("00000"))
	require.ErrorIs(t, err, engine.ErrCorrupt)
	_, err = e.Snapshot()
	require.ErrorIs(t, err, engine.ErrCorrupt)
	require.ErrorIs(t, s.Scan(nil, nil, false, nil), engine.ErrCorrupt)
	require.NoError(t, s.Close())
	require.ErrorIs(t, e.Close(), engine.ErrCorrupt)
	require.Len(t, told, 1)
}

func TestDamagedTableInScan(t *testing.T) {
	dir := newEngineDir(t)
	enginetest.FlipBit(t, singleFile(t, dir, "*.sst"), 40)
	for _, reverse := range []bool{false, true} {
		e, err := rocksdb.Open(dir, rocksdb.Options{})
		require.NoError(t, err)
		s, err := e.Snapshot()
		require.NoError(t, err)
		err = s.Scan(nil, nil, reverse, func(_, _ []byte) bool { return true })
		require.ErrorIs(t, err, engine.ErrCorrupt)
		require.NoError(t, s.Close())
		require.ErrorIs(t, e.Close(), engine.ErrCorrupt)
	}
}

func TestDamagedOrMissingFilesAtOpen(t *testing.T) {
	for _, test := range []struct {
		name   string
		damage func(t *testing.T, dir string)
	}{
		{"manifest cut", func(t *testing.T, dir string) {
			require.NoError(t, os.Truncate(singleFile(t, dir, "MANIFEST-*"), 20))
		}},
		{"manifest flipped", func(t *testing.T, dir string) {
			enginetest.FlipBit(t, singleFile(t, dir, "MANIFEST-*"), 20)
		}},
		{"manifest missing", func(t *testing.T, dir string) {
			require.NoError(t, os.Remove(singleFile(t, dir, "MANIFEST-*")))
		}},
		{"CURRENT empty", func(t *testing.T, dir string) {
			require.NoError(t, os.Truncate(singleFile(t, dir, "CURRENT"), 0))
		}},
		{"CURRENT flipped", func(t *testing.T, dir string) {
			enginetest.FlipBit(t, singleFile(t, dir, "CURRENT"), 12)
		}},
		{"CURRENT missing", func(t *testing.T, dir string) {
			require.NoError(t, os.Remove(singleFile(t, dir, "CURRENT")))
		}},
		{"table missing", func(t *testing.T, dir string) {
			require.NoError(t, os.Remove(singleFile(t, dir, "*.sst")))
		}},
		{"table cut", func(t *testing.T, dir string) {
			require.NoError(t, os.Truncate(singleFile(t, dir, "*.sst"), 100))
		}},
	} {
		t.Run(test.name, func(t *testing.T) {
			dir := newEngineDir(t)
			test.damage(t, dir)
			for _, open := range []func(string, rocksdb.Options) (*rocksdb.Engine, error){
				rocksdb.OpenReadOnly, rocksdb.Open,
			} {
				_, err := open(dir, rocksdb.Options{Fatal: func(error) { t.Error("Open returns its errors") }})
				require.ErrorIs(t, err, engine.ErrCorrupt)
				require.ErrorContains(t, err, dir)
			}
			_, err := rocksdb.Open(dir, rocksdb.Options{})
			require.NotContains(t, err.Error(), "in use", "the lock is free again")
		})
	}
}

// TestFlippedBits flips bits in each kind of file. Only flips in the manifest's last record are not
// found, because it then reads like a record that a power cut has torn. After a flush that record
// holds nothing that the one before does not.
func TestFlippedBits(t *testing.T) {
	enginetest.RunBitFlips(t, newEngineDir(t), []enginetest.FileKind{
		// RocksDB names the manifest where it reads a table's properties; the footer has bytes that
		// mean nothing
		{Pattern: "*.sst", Step: 701, Harmless: 40, Misnamed: 20},
		{Pattern: "MANIFEST-*", Step: 1, Harmless: 20},
		{Pattern: "CURRENT", Step: 1, Misnamed: 16},      // by the manifest that it names then
		{Pattern: "IDENTITY", Step: 7, Harmless: 40},     // the engine does not read this name
		{Pattern: "OPTIONS-*", Step: 31, Harmless: 1000}, // written for people
		{Pattern: "LOG", Step: 31, Harmless: 1000},
	}, func(dir string) (*rocksdb.Engine, error) { return rocksdb.OpenReadOnly(dir, rocksdb.Options{}) })
}

func contents(t *testing.T, dir string) []string {
	t.Helper()
	e, err := rocksdb.OpenReadOnly(dir, rocksdb.Options{})
	require.NoError(t, err)
	defer func() { require.NoError(t, e.Close()) }()
	return contentsOf(t, e)
}

func contentsOf(t *testing.T, e engine.Engine) (all []string) {
	t.Helper()
	s, err := e.Snapshot()
	require.NoError(t, err)
	require.NoError(t, s.Scan(nil, nil, false, func(k, v []byte) bool {
		all = append(all, string(k)+"="+string(v))
		return true
	}))
	require.NoError(t, s.Close())
	return all
}

// failOn makes calls on files whose name contains part fail.
func failOn(part string, errno syscall.Errno, calls ...rune) func(rune, string) error {
	return func(call rune, name string) error {
		for _, c := range calls {
			if c == call && strings.Contains(name, part) {
				return errno
			}
		}
		return nil
	}
}

// TestFlushFails checks that the engine stops when a flush cannot write its table or record it in
// the manifest: waiting callers get the error, Fatal is called once, and Close does not hang.
func TestFlushFails(t *testing.T) {
	for _, test := range []struct {
		name, file string
		call       rune
		errno      syscall.Errno
	}{
		{"create the table", ".sst", callCreate, syscall.EIO},
		{"write the table", ".sst", callWrite, syscall.EIO},
		{"sync the table", ".sst", callSync, syscall.EIO},
		{"no room for the table", ".sst", callWrite, syscall.ENOSPC},
		{"no quota for the table", ".sst", callWrite, syscall.EDQUOT},
		{"write the manifest", "MANIFEST-", callWrite, syscall.EIO},
		{"sync the manifest", "MANIFEST-", callSync, syscall.EIO},
		{"no room for the manifest", "MANIFEST-", callWrite, syscall.ENOSPC},
	} {
		t.Run(test.name, func(t *testing.T) {
			told := make(chan error, 10)
			d := newDisk()
			e, err := d.open(rocksdb.Options{Fatal: func(err error) { told <- err }})
			require.NoError(t, err)
			enginetest.Put(t, e, "a", "1")
			require.NoError(t, e.Flush())
			enginetest.Put(t, e, "a", "2")
			e.place.inject(failOn(test.file, test.errno, test.call))
			require.ErrorIs(t, e.Flush(), test.errno)
			require.ErrorIs(t, <-told, test.errno)
			var b engine.Batch
			b.Put([]byte("b"), []byte("3"))
			require.ErrorContains(t, e.Commit(&b), "the engine has stopped")
			_, err = e.GetDurable([]byte("a"))
			require.ErrorContains(t, err, "the engine has stopped")
			require.ErrorIs(t, e.Close(), test.errno)
			require.Empty(t, told)

			e, err = d.open(rocksdb.Options{})
			require.NoError(t, err)
			v, err := e.GetDurable([]byte("a"))
			require.NoError(t, err)
			require.Contains(t, []string{"1", "2"}, string(v))
			require.NoError(t, e.Close())
		})
	}
}

// TestBackgroundFailure checks that a failure in the background is found without a call that meets
// it.
func TestBackgroundFailure(t *testing.T) {
	told := make(chan error, 10)
	e, err := newDisk().open(rocksdb.Options{Fatal: func(err error) { told <- err }})
	require.NoError(t, err)
	e.place.inject(failOn(".sst", syscall.EIO, callWrite))
	var b engine.Batch
	b.Put([]byte("a"), make([]byte, 2*memTableBytes))
	require.NoError(t, e.Commit(&b))
	b.Reset()
	b.Put([]byte("b"), []byte("the memtable before is full"))
	if err := e.Commit(&b); err != nil {
		require.ErrorIs(t, err, syscall.EIO, "the flush may have failed before the commit")
	}
	require.ErrorIs(t, <-told, syscall.EIO)
	require.ErrorIs(t, e.Close(), syscall.EIO)
}

// TestCompactionWithoutRoom checks that a compaction without enough disk space is retried, and that
// the engine goes on.
func TestCompactionWithoutRoom(t *testing.T) {
	t.Run("disk", func(t *testing.T) { compactWithoutRoom(t, syscall.ENOSPC) })
	t.Run("quota", func(t *testing.T) { compactWithoutRoom(t, syscall.EDQUOT) })
}

func compactWithoutRoom(t *testing.T, errno syscall.Errno) {
	core, logged := observer.New(zap.ErrorLevel)
	arrived := make(chan struct{}, 1)
	log := zap.New(core, zap.Hooks(func(zapcore.Entry) error {
		select {
		case arrived <- struct{}{}:
		default:
		}
		return nil
	}))
	e, err := newDisk().open(rocksdb.Options{Retain: true, Logger: log, Fatal: func(err error) { t.Error(err) }})
	require.NoError(t, err)
	for i := range 3 {
		enginetest.Put(t, e, "a", fmt.Sprint(i))
		enginetest.Put(t, e, "z", fmt.Sprint(i))
		require.NoError(t, e.Flush())
	}
	e.place.inject(failOn(".sst", errno, callWrite))
	require.NoError(t, e.Compact())
	<-arrived
	require.Contains(t, logged.All()[0].Message, "retried")
	e.place.inject(nil)
	enginetest.Put(t, e, "b", "there is room again")
	require.NoError(t, e.Flush())
	require.NoError(t, e.Compact())
	require.Equal(t, []string{"a=2", "b=there is room again", "z=2"}, contentsOf(t, e))
	require.NoError(t, e.Close())
}

// TestReadFails checks that a failed read returns an error, and that the data can be read when the
// disk works again.
func TestReadFails(t *testing.T) {
	d := newDisk()
	// One table, so that no compaction meets the error.
	e, err := d.open(rocksdb.Options{MemTables: 3 << 20})
	require.NoError(t, err)
	fill(t, e)
	require.NoError(t, e.Close())
	e, err = d.open(rocksdb.Options{Fatal: func(err error) { t.Error(err) }})
	require.NoError(t, err)
	s, err := e.Snapshot()
	require.NoError(t, err)
	e.place.inject(failOn(".sst", syscall.EIO, callRead))
	_, err = e.Get([]byte("00150"))
	require.ErrorIs(t, err, syscall.EIO)
	require.NotErrorIs(t, err, engine.ErrCorrupt)
	_, err = e.GetDurable([]byte("00150"))
	require.ErrorIs(t, err, syscall.EIO)
	require.ErrorIs(t, s.Scan(nil, nil, false, func(_, _ []byte) bool { return true }), syscall.EIO)
	e.place.inject(nil)
	v, err := e.Get([]byte("00150"))
	require.NoError(t, err)
	require.Equal(t, value(150), string(v))
	require.NoError(t, s.Close())
	require.NoError(t, e.Close())
}

// TestOpenCannotRead lets every read during Open fail in turn. Open must return the error, lose no
// data and release the lock.
func TestOpenCannotRead(t *testing.T) {
	d := newDisk()
	// One table, so that no compaction begins during Open and meets the error.
	e, err := d.open(rocksdb.Options{MemTables: 3 << 20})
	require.NoError(t, err)
	fill(t, e)
	require.NoError(t, e.Close())
	path, err := d.copyOut()
	require.NoError(t, err)
	p := files.watch(path, d.dir)
	defer func() { require.NoError(t, files.unwatch(path)) }()
	failed := 0
	for n := range 100 {
		left := n
		hit := false
		p.inject(func(call rune, name string) error {
			if call != callRead && call != callOpen || !modelled(name) {
				return nil
			}
			if left--; left >= 0 {
				return nil
			}
			hit = true
			return syscall.EIO
		})
		e, err := rocksdb.Open(path, rocksdb.Options{Fatal: func(err error) { t.Error("Open returns its errors") }})
		p.inject(nil)
		if err == nil {
			require.NoError(t, e.Close())
		} else {
			failed++
			require.NotContains(t, err.Error(), "in use")
		}
		if !hit {
			require.Greater(t, failed, 3, "an open reads some files")
			return
		}
	}
	t.Fatal("an open read more than 100 times")
}

func TestLeakedSnapshot(t *testing.T) {
	e, err := newDisk().open(rocksdb.Options{})
	require.NoError(t, err)
	s, err := e.Snapshot()
	require.NoError(t, err)
	require.ErrorContains(t, e.Close(), "leaked snapshots: 1")
	require.ErrorIs(t, s.Close(), engine.ErrClosed)
	require.ErrorIs(t, s.Scan(nil, nil, false, nil), engine.ErrClosed)
}

// TestCloseSnapshotInItsScan closes a snapshot in the function that its Scan calls. The scan must
// go on.
func TestCloseSnapshotInItsScan(t *testing.T) {
	e, err := newDisk().open(rocksdb.Options{})
	require.NoError(t, err)
	enginetest.Put(t, e, "a", "1")
	enginetest.Put(t, e, "b", "2")
	s, err := e.Snapshot()
	require.NoError(t, err)
	var seen []string
	require.NoError(t, s.Scan(nil, nil, false, func(key, _ []byte) bool {
		if seen = append(seen, string(key)); len(seen) == 1 {
			require.NoError(t, s.Close())
			_, err := s.Get([]byte("a"))
			require.ErrorIs(t, err, engine.ErrClosed)
			require.NoError(t, e.Flush())
			require.NoError(t, e.Compact())
		}
		return true
	}))
	require.Equal(t, []string{"a", "b"}, seen)
	require.NoError(t, e.Close())
}

// TestCloseDuringCompact checks that Close interrupts a compaction instead of waiting for it.
func TestCloseDuringCompact(t *testing.T) {
	// One table a fill, and fewer than RocksDB compacts by itself: it would leave nothing to do.
	e, err := newDisk().open(rocksdb.Options{MemTables: 3 * rocksdb.DefaultMemTableBytes})
	require.NoError(t, err)
	for range 3 {
		fill(t, e)
	}
	compacting, goOn := make(chan struct{}), make(chan struct{})
	var once bool
	e.place.inject(func(call rune, name string) error {
		if call == callCreate && strings.HasSuffix(name, ".sst") && !once {
			once = true
			close(compacting)
			<-goOn
		}
		return nil
	})
	result := make(chan error, 1)
	go func() { result <- e.Compact() }()
	select {
	case <-compacting:
	case err := <-result:
		t.Fatalf("the compaction wrote no table: %v", err)
	}
	closed := make(chan error, 1)
	go func() { closed <- e.Close() }()
	for {
		if _, err := e.Snapshot(); err != nil {
			require.ErrorIs(t, err, engine.ErrClosed)
			break
		}
	}
	close(goOn)
	require.ErrorIs(t, <-result, engine.ErrClosed)
	if err := <-closed; err != nil {
		require.ErrorContains(t, err, "leaked snapshots")
	}
}

func TestStats(t *testing.T) {
	e, err := newDisk().open(rocksdb.Options{})
	require.NoError(t, err)
	fill(t, e)
	s := e.Stats()
	require.Greater(t, s.DiskBytes, int64(100_000))
	require.Greater(t, s.LiveBytes, int64(100_000))
	require.Greater(t, s.MemoryBytes, int64(1000))
	require.NoError(t, e.Close())
	require.Equal(t, s, e.Stats(), "the last stats after Close")
}

// TestCompactReclaims checks that Compact frees the space of deleted keys.
func TestCompactReclaims(t *testing.T) {
	dir := newEngineDir(t)
	e, err := rocksdb.Open(dir, rocksdb.Options{})
	require.NoError(t, err)
	before, err := os.Stat(singleFile(t, dir, "*.sst"))
	require.NoError(t, err)
	var b engine.Batch
	for i := range 290 {
		b.Delete(fmt.Appendf(nil, "%05d", i))
	}
	require.NoError(t, e.Commit(&b))
	require.NoError(t, e.Compact())
	require.NoError(t, e.Close())
	after, err := os.Stat(singleFile(t, dir, "*.sst"))
	require.NoError(t, err)
	require.Less(t, after.Size(), before.Size()/5)
}

func TestCheckpoint(t *testing.T) {
	dir := newEngineDir(t)
	e, err := rocksdb.Open(dir, rocksdb.Options{})
	require.NoError(t, err)
	enginetest.Put(t, e, "not flushed", "1")
	want := contentsOf(t, e)
	copied := dir + "-copy"
	require.NoError(t, e.Checkpoint(copied))
	require.ErrorContains(t, e.Checkpoint(copied), copied, "it is there already")
	enginetest.Put(t, e, "later", "1")
	require.NoError(t, e.Close())
	require.Equal(t, want, contents(t, copied))
	c, err := rocksdb.Open(copied, rocksdb.Options{})
	require.NoError(t, err)
	enginetest.Put(t, c, "its own", "1")
	require.NoError(t, c.Close())
	require.ErrorIs(t, e.Checkpoint(copied), engine.ErrClosed)
}

func TestRefusedBatches(t *testing.T) {
	e, err := newDisk().open(rocksdb.Options{})
	require.NoError(t, err)
	// 2 GiB and one, as often the same memory.
	part := make([]byte, 1<<20)
	var b engine.Batch
	for i := range 2049 {
		b.Put(fmt.Append(nil, i), part)
	}
	require.ErrorContains(t, e.Commit(&b), "the limit is 2147483648")
	require.Empty(t, contentsOf(t, e))
	require.NoError(t, e.Close())
}

// TestErrorsOfTheSystem checks that errors.Is recognises the error for a directory without write
// permission.
func TestErrorsOfTheSystem(t *testing.T) {
	d := newDisk()
	path, err := d.copyOut()
	require.NoError(t, err)
	p := files.watch(path, d.dir)
	p.inject(func(call rune, name string) error {
		if call == callCreate && name != "LOCK" && modelled(name) {
			return syscall.EACCES
		}
		return nil
	})
	_, err = rocksdb.Open(path, rocksdb.Options{})
	require.True(t, errors.Is(err, fs.ErrPermission), "%v", err)
	require.NoError(t, files.unwatch(path))
}

// TestNoRoomForItsOwnLog checks that RocksDB's own log does not stop a member whose disk is full.
func TestNoRoomForItsOwnLog(t *testing.T) {
	full := failOn("LOG", syscall.ENOSPC, callWrite, callAllocate)
	d := newDisk()
	e, err := d.open(rocksdb.Options{Fatal: func(err error) { t.Error(err) }})
	require.NoError(t, err)
	e.place.inject(full)
	fill(t, e)
	require.NoError(t, e.Compact())
	require.NoError(t, e.Close())

	path, err := d.copyOut()
	require.NoError(t, err)
	files.watch(path, d.dir).inject(full)
	again, err := rocksdb.Open(path, rocksdb.Options{})
	require.NoError(t, err)
	require.Len(t, contentsOf(t, again), 300)
	require.NoError(t, again.Close())
	require.NoError(t, files.unwatch(path))
}

func TestCloseDuringScan(t *testing.T) {
	e, err := newDisk().open(rocksdb.Options{})
	require.NoError(t, err)
	enginetest.CloseDuringScan(t, e)
}
