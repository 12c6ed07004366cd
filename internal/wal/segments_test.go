package wal

import (
	"bytes"
	"context"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/server/v3/storage/wal/walpb"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/files"
)

// TestCopyOfALogInUse opens logs of which each page was copied before something was written to it,
// and the next page afterwards. The entries in earlier pages are kept.
func TestCopyOfALogInUse(t *testing.T) {
	smallSegments(t, 128<<10)
	l, image := create(t, Options{})
	ends := []int64{}
	for i := uint64(1); i <= 400; i++ {
		require.NoError(t, l.Append(hardState(1, 7, i-1), entries(1, i, i)))
		ends = append(ends, l.appender.encoder.offset)
	}
	require.NoError(t, l.Close())
	path := lastSegment(t, image)
	whole, err := os.ReadFile(path)
	require.NoError(t, err)
	for page := int64(pageBytes); page < ends[len(ends)-1]; page += pageBytes {
		early := bytes.Clone(whole)
		clear(early[page : page+pageBytes])
		dir := copyDir(t, image)
		require.NoError(t, os.WriteFile(filepath.Join(dir, filepath.Base(path)), early, 0o600))
		synced := 0
		for synced < len(ends) && ends[synced] <= page {
			synced++
		}
		torn, err := Scan(dir, Options{Files: files.OS(), Copied: true}, func(Record) error { return nil })
		require.NoError(t, err)
		require.LessOrEqual(t, torn.Offset, page)

		l, r := open(t, dir, 0, Options{Copied: true})
		last := uint64(len(r.Entries))
		require.Equal(t, fmt.Sprintf("1-%d@1", last), indexes(r.Entries))
		require.Contains(t, []int{synced, synced + 1}, int(last),
			"page at %d: all that was synced, and perhaps an entry without its state", page)
		require.NoError(t, l.Append(hardState(2, 7, last-1), entries(2, last+1, last+1)))
		require.NoError(t, l.Close())
		l, r = open(t, dir, 0, Options{}) // it is an ordinary log from then on
		require.Equal(t, fmt.Sprintf("1-%d@1 %d-%d@2", last, last+1, last+1), indexes(r.Entries))
		require.NoError(t, l.Close())
	}
}

// TestRetainedSegments: released segments stay, for a copy that has begun, and a start does without
// them.
func TestRetainedSegments(t *testing.T) {
	smallSegments(t, 4<<10)
	l, dir := create(t, Options{Retain: true, MaxWALs: 2})
	fill := func(from, to uint64) {
		for i := from; i <= to; i += 10 {
			require.NoError(t, l.Append(hardState(1, 7, i-1), entries(1, i, i+9)))
		}
		require.NoError(t, l.Checkpoint(to-10, 1, &raftpb.ConfState{Voters: []uint64{7}}))
		require.NoError(t, l.Release(to-10))
	}
	fill(1, 1001)
	require.NoError(t, l.Close())
	before, err := findSegments(files.OS(), dir)
	require.NoError(t, err)
	require.Equal(t, uint64(0), before[0].seq)

	// An engine that was copied before the last flush finds what it needs.
	l, r := open(t, copyDir(t, dir), 100, Options{Copied: true, Retain: true, MaxWALs: 2})
	require.Equal(t, "1-1010@1", indexes(r.Entries))
	require.NoError(t, l.Close())

	require.NoError(t, os.Truncate(filepath.Join(dir, before[0].name), 0)) // so reading it would fail
	_, _, err = Open(zap.NewNop(), dir, 100, sized(Options{Retain: true, MaxWALs: 2}))
	require.ErrorIs(t, err, ErrCorrupt)
	l, r = open(t, dir, 995, Options{Retain: true, MaxWALs: 2})
	require.Equal(t, "992-1010@1", indexes(r.Entries))
	fill(1011, 2011)
	require.NoError(t, l.Close())
}

// TestStartSkipsOlderSegments: a start goes back only as far as the last checkpoint, however many
// segments the log keeps.
func TestStartSkipsOlderSegments(t *testing.T) {
	smallSegments(t, 4<<10)
	opts := Options{Retain: true, MaxWALs: 100}
	l, dir := create(t, opts)
	const checkpoint, last = 2000, 2500
	for i := uint64(1); i < last; i += 10 {
		require.NoError(t, l.Append(hardState(1, 7, i-1), entries(1, i, i+9)))
		if i == checkpoint+1 {
			require.NoError(t, l.Checkpoint(checkpoint, 1, &raftpb.ConfState{Voters: []uint64{7}}))
		}
	}
	require.NoError(t, l.Close())
	all, err := findSegments(files.OS(), dir)
	require.NoError(t, err)
	require.Greater(t, countReleasable(all, last), countReleasable(all, checkpoint)+1)
	require.NoError(t, os.WriteFile(filepath.Join(dir, all[1].name), []byte("reading this would fail"), 0o600))

	for _, applied := range []uint64{checkpoint, last - 10} {
		l, r := open(t, dir, applied, opts)
		require.Equal(t, "2001-2500@1", indexes(r.Entries))
		require.NoError(t, l.Close())
	}
	_, _, err = Open(zap.NewNop(), dir, checkpoint-1, sized(opts))
	require.ErrorIs(t, err, ErrCorrupt)
}

// TestSkippedSegmentDecides: only the first segment shows that a snapshot record in the second one
// has replaced the log, as etcd writes it. The replaced entries must not come back for an engine
// that is ahead of the log.
func TestSkippedSegmentDecides(t *testing.T) {
	l, dir := create(t, Options{})
	a := l.appender
	require.NoError(t, a.appendEntries(hardState(1, 0, 5), entries(1, 1, 9)))
	require.NoError(t, a.cut(10, nil))
	require.NoError(t, a.appendEntries(hardState(1, 0, 5), entries(1, 10, 20)))
	require.NoError(t, a.encoder.encodeMessage(snapshotType,
		&walpb.Snapshot{Index: new(uint64(9)), Term: new(uint64(2)), ConfState: &raftpb.ConfState{}}))
	require.NoError(t, a.appendEntries(hardState(2, 0, 9), nil))
	require.NoError(t, l.Close())

	l, r := open(t, dir, 15, Options{Retain: true})
	require.Empty(t, r.Entries)
	require.NoError(t, l.Close())
}

// TestSegmentPipeline begins where another process has left files.
func TestSegmentPipeline(t *testing.T) {
	dir := t.TempDir()
	require.NoError(t, os.MkdirAll(filepath.Join(dir, "0.tmp", "not a segment"), 0o700))
	require.NoError(t, os.WriteFile(filepath.Join(dir, "1.tmp"), []byte("of a cut that a crash has ended"), 0o600))
	s := newSegmentPipeline(Options{SegmentBytes: 8192}.withDefaults(), dir)
	spare := s.nextSegment()
	require.NoError(t, spare.err, "it fails once and tries again")
	require.NoError(t, spare.file.Publish(filepath.Join(dir, "segment")))
	require.NoError(t, spare.file.Close())
	content, err := os.ReadFile(filepath.Join(dir, "segment"))
	require.NoError(t, err)
	require.Equal(t, make([]byte, 8192), content)

	s.stop()
	s.stop()
	require.NoFileExists(t, filepath.Join(dir, "1.tmp"))

	s = newSegmentPipeline(Options{SegmentBytes: 8192}.withDefaults(), filepath.Join(dir, "nowhere"))
	require.ErrorIs(t, s.nextSegment().err, fs.ErrNotExist)
	s.stop()
}

// A spare segment is replaced while the log still writes the head of the segment before it. On a
// file system without unnamed files, the replacement must not take that segment's temporary name.
func TestReplacedSpareLeavesTheTakenSegment(t *testing.T) {
	dir := t.TempDir()
	onlyNamed := struct{ files.System }{files.OS()}
	s := newSegmentPipeline(Options{SegmentBytes: 8192, Files: onlyNamed, Inline: true}.withDefaults(), dir)

	taken := s.nextSegment()
	require.NoError(t, taken.err)
	defer taken.file.Close()
	_, err := taken.file.WriteAt([]byte("head"), 0)
	require.NoError(t, err)

	spare := s.replaceSegment(s.createSegment())
	require.NoError(t, spare.err)
	defer spare.file.Close()

	segment := filepath.Join(dir, "segment")
	require.NoError(t, taken.file.Publish(segment))
	content, err := os.ReadFile(segment)
	require.NoError(t, err)
	require.Equal(t, "head", string(content[:4]))
}

// zeroRecorder counts the bytes of zeros that are written to a segment, and notes where they end.
type zeroRecorder struct {
	files.File
	bytes, end int64
}

func (z *zeroRecorder) WriteAt(b []byte, at int64) (int, error) {
	if len(bytes.Trim(b, "\x00")) == 0 {
		z.bytes += int64(len(b))
		z.end = max(z.end, at+int64(len(b)))
	}
	return z.File.WriteAt(b, at)
}

// TestZerosAhead appends small entries. Nearly all of them must go where zeros were written before,
// and no zeros may go over records or behind the end of the segment.
func TestZerosAhead(t *testing.T) {
	const segment = 3<<20 + 12345
	smallSegments(t, segment)
	l, dir := create(t, Options{})
	l.appender.pace = zeroPace{portion: maxZeroBytes}
	recorder := &zeroRecorder{File: l.appender.encoder.file}
	l.appender.encoder.file = recorder
	last, over := uint64(0), 0
	for len(l.appender.segments) == 1 {
		last++
		prepared := recorder.end
		require.NoError(t, l.Append(hardState(1, 1, last-1),
			[]*raftpb.Entry{{Index: &last, Term: new(uint64(1)), Data: make([]byte, 8000)}}))
		if l.appender.encoder.offset > prepared {
			over++
		}
	}
	require.LessOrEqual(t, over, 15, "of %d appends; the zeros double until they are a MiB", last)
	require.Equal(t, int64(segment), recorder.end)
	require.Less(t, recorder.bytes, int64(segment))
	require.NoError(t, l.Close())
	l, r := open(t, dir, 0, Options{})
	require.Len(t, r.Entries, int(last))
	require.NoError(t, l.Close())

	next := &spareSegment{file: newSpare(t, segment)}
	for range 5 {
		require.NoError(t, next.writeZeros(segment, maxZeroBytes))
	}
	require.Equal(t, int64(segment), next.zeroed)
	info, err := next.file.Stat()
	require.NoError(t, err)
	require.Equal(t, int64(segment), info.Size())
}

func newSpare(t *testing.T, size int64) *files.PendingFile {
	file, err := files.NewPendingFile(files.OS(), filepath.Join(t.TempDir(), "0.tmp"))
	require.NoError(t, err)
	require.NoError(t, file.Preallocate(size))
	t.Cleanup(func() { require.NoError(t, file.Discard()) })
	return file
}

// TestCreateWhileChildrenStart: a child holds the locks of this process until it runs its own
// program.
func TestCreateWhileChildrenStart(t *testing.T) {
	smallSegments(t, 4<<10)
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	running.Go(func() {
		for ctx.Err() == nil {
			_ = exec.CommandContext(ctx, "true").Run() // ctx may end it
		}
	})
	for range 50 {
		l, _ := create(t, Options{UnsafeNoFsync: true})
		require.NoError(t, l.Close())
	}
	cancel()
	running.Wait()
}

// TestCopyWithEmptiedSegments: a copy can have whole and emptied segments in any order. It opens if
// they are all released, and otherwise names the empty one.
func TestCopyWithEmptiedSegments(t *testing.T) {
	smallSegments(t, 4<<10)
	l, dir := create(t, Options{})
	for i := uint64(1); i < 1000; i += 10 {
		require.NoError(t, l.Append(hardState(1, 7, i-1), entries(1, i, i+9)))
	}
	const applied = 600
	require.NoError(t, l.Checkpoint(applied, 1, &raftpb.ConfState{Voters: []uint64{7}}))
	require.NoError(t, l.Close())
	all, err := findSegments(files.OS(), dir)
	require.NoError(t, err)

	for i, s := range all[:len(all)-1] {
		copied := copyDir(t, dir)
		require.NoError(t, os.Truncate(filepath.Join(copied, s.name), 0))
		l, r, err := Open(zap.NewNop(), copied, applied, sized(Options{Copied: true}))
		if i >= countReleasable(all, applied) {
			require.ErrorIs(t, err, ErrCorrupt)
			require.ErrorContains(t, err, s.name)
			continue
		}
		require.NoError(t, err)
		require.Equal(t, "601-1000@1", indexes(r.Entries))
		require.NoError(t, l.Close())

		// etcd reads all segments, and refuses a log with a gap.
		left, err := findSegments(files.OS(), copied)
		require.NoError(t, err)
		require.Equal(t, all[i+1:], left)
	}
}

// dirSyncCounter counts the syncs of directories.
type dirSyncCounter struct {
	files.System
	syncs int
}

func (c *dirSyncCounter) SyncDir(dir string) error {
	c.syncs++
	return c.System.SyncDir(dir)
}

// TestEmptiedSegmentsNeedNoSync: a stop may have to remove thousands of them.
func TestEmptiedSegmentsNeedNoSync(t *testing.T) {
	for content, syncs := range map[string]int{"": 0, "records": 1} {
		dir, fsys := t.TempDir(), &dirSyncCounter{System: files.OS()}
		path := filepath.Join(dir, segmentName(0, 0))
		require.NoError(t, os.WriteFile(path, []byte(content), files.FileMode))

		p := newPurger(zap.NewNop(), dir, nil, Options{Files: fsys, Inline: true})
		require.NoError(t, p.removeSegment(path))
		require.NoFileExists(t, path)
		require.Equal(t, syncs, fsys.syncs)
	}
}
