package wal

import (
	"cmp"
	"errors"
	"io"
	"io/fs"
	"path/filepath"
	"slices"
	"sync/atomic"

	"github.com/dolmen-io/dolmen/internal/base/files"
)

// neededPart describes the segments that a restart may need to other goroutines than the log's
// writer. The writer publishes a new one whenever the segments change.
type neededPart struct {
	segments []segment // oldest first; never changed

	// synced is the offset up to which the last of the segments is durable.
	synced atomic.Int64
}

// publishNeeded must be called after a change of the segments. synced is neededPart.synced.
func (a *appender) publishNeeded(synced int64) {
	p := &neededPart{segments: slices.Clone(a.segments)}
	p.synced.Store(synced)
	a.needed.Store(p)
}

// noteSynced records that all records are durable. It ignores a segment that has no name yet.
func (a *appender) noteSynced() {
	if p := a.needed.Load(); p != nil && p.lastSeq() == a.segments[len(a.segments)-1].seq {
		p.synced.Store(a.encoder.end())
	}
}

func (p *neededPart) lastSeq() uint64 { return p.segments[len(p.segments)-1].seq }

// Scrub reads the synced records that a restart may need from the disk, and copies the bytes to
// pace. The error wraps ErrCorrupt if they are damaged. It can be wrong if the log has released a
// segment meanwhile, so only an error that lasts counts. Any goroutine may call Scrub.
func (l *Log) Scrub(pace io.Writer) error {
	p := l.appender.needed.Load()
	disk := scrubbedDisk{
		System: l.appender.fsys, pace: pace,
		last: filepath.Join(l.dir, p.segments[len(p.segments)-1].name), synced: p.synced.Load(),
	}

	const applied = 0 // it only decides which positions of entries are kept
	c, err := readSegments(l.dir, slices.Clone(p.segments), applied, Options{Files: disk})
	if err == nil && c.end.offset < disk.synced {
		return &CorruptionError{Path: disk.last, Offset: c.end.offset, Err: errors.New("a synced record is lost")}
	}
	return err
}

// scrubbedDisk reads segments past the page cache, and ends the last one at the synced offset.
type scrubbedDisk struct {
	files.System
	pace   io.Writer
	last   string
	synced int64
}

// OpenFile implements files.System.
func (d scrubbedDisk) OpenFile(name string, flag int, perm fs.FileMode) (files.File, error) {
	f, err := d.System.OpenFile(name, flag, perm)
	if err != nil {
		return nil, err
	}
	uncached, err := files.OpenUncached(name)
	if err != nil {
		return nil, errors.Join(err, f.Close())
	}

	scrubbed := &scrubbedFile{File: f, uncached: uncached, content: uncached, pace: d.pace}
	if name == d.last {
		scrubbed.content = io.NewSectionReader(uncached, 0, d.synced)
	}
	return scrubbed, nil
}

type scrubbedFile struct {
	files.File
	uncached *files.Uncached
	content  io.ReaderAt
	pace     io.Writer
}

// ReadAt implements io.ReaderAt.
func (f *scrubbedFile) ReadAt(b []byte, offset int64) (int, error) {
	n, err := f.content.ReadAt(b, offset)
	_, paceErr := f.pace.Write(b[:n])
	return n, cmp.Or(paceErr, err)
}

// Close implements io.Closer.
func (f *scrubbedFile) Close() error { return errors.Join(f.uncached.Close(), f.File.Close()) }

// EndSegment makes the next append begin a new segment after its records, and returns the number of
// that segment for DeleteBefore. Any goroutine may call it.
func (l *Log) EndSegment() (next uint64) {
	next = l.appender.needed.Load().lastSeq() + 1
	l.appender.wantedSeq.Store(next)
	return next
}

// DeleteBefore deletes all segments before the one with a number, whatever Options.MaxWALs and
// Options.Retain say. It does nothing and returns false while a restart may need one of them. That
// ends with a checkpoint above the first entry of the numbered segment. Any goroutine may call it.
func (l *Log) DeleteBefore(seq uint64) (isDone bool, err error) {
	if l.appender.needed.Load().segments[0].seq < seq {
		return false, nil
	}
	all, err := findSegments(l.appender.fsys, l.dir)
	if err != nil {
		return false, err
	}

	// The oldest goes first, so that a crash leaves no gap. The purger may delete some of them too.
	for _, s := range all {
		if s.seq >= seq {
			break
		}
		if err := l.purger.removeSegment(filepath.Join(l.dir, s.name)); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return false, err
		}
	}
	return true, l.appender.fsys.SyncDir(l.dir)
}
