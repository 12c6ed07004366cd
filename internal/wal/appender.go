package wal

import (
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"syscall"
	"time"

	"go.etcd.io/etcd/server/v3/storage/wal/walpb"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/files"
)

// slowSync is the duration of a sync above which the disk is reported as slow, as in etcd.
const slowSync = time.Second

// appender appends records to the newest segment of a log, and begins another segment when that one
// is full. After an error its state is unknown, and only close may be called. It belongs to a Log,
// and has no lock.
type appender struct {
	lg           *zap.Logger
	fsys         files.System
	dir          string
	noSync       bool   // Options.UnsafeNoFsync
	segmentBytes int64  // a segment ends with the append that reaches this size
	metadata     []byte // the encoded Metadata, which each segment repeats at its beginning

	encoder *encoder
	state   *raftpb.HardState // the newest hard state in the log, which each segment repeats too
	last    uint64            // the index of the newest entry

	// segments are the segments that a restart may need, oldest first. The appender writes to the
	// last one. files[i] is the open file of segments[i], and keeps it locked.
	segments []segment
	files    []files.File

	pipeline *segmentPipeline
	previous string // the path of the segment that this process wrote before the last one, empty if there is none
}

// newAppender returns an appender that has no segment yet. last is the index of the newest entry in
// the log. The caller then calls beginSegment for a new log, or resume for an existing one.
func newAppender(lg *zap.Logger, dir string, metadata []byte, last uint64, opts Options) *appender {
	return &appender{
		lg:           lg,
		fsys:         opts.Files,
		dir:          dir,
		noSync:       opts.UnsafeNoFsync,
		segmentBytes: opts.SegmentBytes,
		metadata:     metadata,
		last:         last,
		encoder:      newEncoder(newPageWriter(newMetrics()), 0),
		pipeline:     newSegmentPipeline(opts, dir),
	}
}

// resume continues an existing log with the contents c. newest is its newest segment, which is
// already locked. checkpoint is the index from which a restart reads the log. resume also locks all
// other segments that a restart needs. It makes the log's end durable, see rewriteUnsynced.
func (t *appender) resume(newest files.File, c *logContents, checkpoint uint64) error {
	all := c.walker.segments
	t.segments, t.state = all[countReleasable(all, checkpoint+1):], c.state
	for _, s := range t.segments[:len(t.segments)-1] {
		f, err := lockSegment(t.fsys, filepath.Join(t.dir, s.name))
		if err != nil {
			return errors.Join(err, newest.Close())
		}
		t.files = append(t.files, f)
	}
	t.files = append(t.files, newest)

	t.encoder.file, t.encoder.path, t.encoder.offset, t.encoder.crc = newest, c.end.path, c.end.offset, c.end.crc
	t.encoder.size = c.end.size
	return t.rewriteUnsynced(c.end)
}

// rewriteUnsynced makes the records at the end of the log durable, before the member relies on
// them. The previous process may have ended between a write and its sync, or because a sync failed.
// After a failed sync, Linux treats the pages as written although they are not on disk, and the
// next sync succeeds without writing them (wiki.postgresql.org/wiki/Fsync_Errors). So
// rewriteUnsynced writes the data again.
//
// If a crash has left an incomplete record, rewriteUnsynced first cuts it off, and keeps a copy of
// the segment.
func (t *appender) rewriteUnsynced(e logEnd) error {
	f := t.encoder.file
	if e.torn {
		t.lg.Warn("cutting off the end of the raft log, which a crash has torn; nothing in it was acknowledged",
			zap.String("path", e.path), zap.Int64("offset", e.offset), zap.String("copy", e.path+".broken"))
		if err := t.ignoreNoSpace(t.copyTorn(e)); err != nil {
			return fmt.Errorf("copy the torn end of the raft log: %w", err)
		}
		if err := f.Truncate(e.offset); err != nil {
			return t.encoder.pathError("truncate", err)
		}
		if err := t.ignoreNoSpace(f.Preallocate(e.size)); err != nil {
			return t.encoder.pathError("allocate", err)
		}
	}

	buf := make([]byte, min(windowBytes, e.offset-e.synced))
	for at := e.synced; at < e.offset; at += int64(len(buf)) {
		buf = buf[:min(int64(len(buf)), e.offset-at)]
		if _, err := f.ReadAt(buf, at); err != nil {
			return t.encoder.pathError("read", err)
		}
		if _, err := f.WriteAt(buf, at); err != nil {
			return t.encoder.pathError("write", err)
		}
	}

	if t.noSync {
		return nil
	}
	if err := f.Sync(); err != nil {
		return t.encoder.pathError("fsync", err)
	}

	// The directory entries of the segment and of the log's directory may not be durable yet
	// either.
	return errors.Join(t.fsys.SyncDir(t.dir), files.SyncParent(t.fsys, t.dir))
}

// ignoreNoSpace logs an error that means a full volume, and returns nil for it. It returns other
// errors unchanged. A member must start on a full volume, so that its operator can make room by
// deleting keys.
func (t *appender) ignoreNoSpace(err error) error {
	if isNoSpace(err) {
		t.lg.Warn("the disk has no room for a copy of the torn end of the raft log, or for the rest of the segment",
			zap.Error(err))
		return nil
	}
	return err
}

func isNoSpace(err error) bool {
	return errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT)
}

// copyTorn copies the newest segment, with its torn end, to a file with the suffix ".broken".
func (t *appender) copyTorn(e logEnd) error {
	return files.WriteAtomic(t.fsys, e.path+".broken", func(w io.Writer) error {
		_, err := io.Copy(w, io.NewSectionReader(t.encoder.file, 0, e.size))
		return err
	}, nil)
}

// appendEntries writes entries and a hard state, which may be nil or empty, and syncs them. If only
// the commit index has changed, it does not sync but leaves the hard state in the buffer until the
// next append. If the segment has reached its full size, appendEntries begins another one.
func (t *appender) appendEntries(hs *raftpb.HardState, ents []*raftpb.Entry) error {
	hasState := hs.GetTerm() != 0 || hs.GetVote() != 0 || hs.GetCommit() != 0
	if !hasState && len(ents) == 0 {
		return nil
	}
	mustSync := len(ents) > 0 || hs.GetTerm() != t.state.GetTerm() || hs.GetVote() != t.state.GetVote()

	// The entries precede the hard state, so that a crash cannot leave a commit index without its
	// entries. syncTracker relies on this order too.
	newest, begin := &t.segments[len(t.segments)-1], t.encoder.offset
	for _, e := range ents {
		if err := t.encoder.encodeEntry(e); err != nil {
			return err
		}
		t.last = e.GetIndex()
		newest.highest = max(newest.highest, t.last)
	}
	if hasState {
		t.state = hs
		if err := t.encoder.encodeMessage(stateType, hs); err != nil {
			return err
		}
	}

	switch {
	case t.encoder.offset >= t.segmentBytes:
		return t.cut(t.last+1, nil) // cut also syncs
	case mustSync:
		if err := t.encoder.flush(); err != nil {
			return err
		}
		if !t.noSync {
			t.pipeline.noteGrowth(begin, t.encoder.offset, t.previous)
			if err := t.encoder.writeZerosAhead(begin); err != nil {
				return err
			}
		}
		return t.sync()
	}
	return nil
}

// writeCheckpoint writes and syncs a snapshot record for an entry that the log has. Before it,
// writeCheckpoint writes the hard state hs if the log does not have its commit index yet.
func (t *appender) writeCheckpoint(hs *raftpb.HardState, s *walpb.Snapshot) error {
	if t.replacedAbove(s.GetIndex()) {
		return t.installSnapshot(hs, s) // for etcd, the record must be in a new segment
	}
	if err := walpb.ValidateSnapshotForWrite(s); err != nil {
		return err
	}

	// A reader ignores a checkpoint above the commit index, so the hard state comes first.
	if hs.GetCommit() > t.state.GetCommit() {
		if err := t.appendEntries(hs, nil); err != nil {
			return err
		}
	}
	if err := t.encoder.encodeMessage(snapshotType, s); err != nil {
		return err
	}
	return t.sync()
}

// replacedAbove reports whether etcd would read entries from the log that were replaced, if it
// started at a snapshot record for this index.
//
// Etcd begins to read at the newest segment whose name has no higher index (searchIndex in
// storage/wal/util.go, v3.7.3). It ignores entries up to the snapshot's index, even if they have
// replaced later ones. If the log has no entry after this index, the replaced entries would come
// back.
func (t *appender) replacedAbove(index uint64) bool {
	if index < t.last { // the next entry replaces them for etcd too
		return false
	}

	for i := len(t.segments) - 1; i >= 0; i-- {
		if t.segments[i].highest > index {
			return true
		}
		if t.segments[i].first <= index {
			return false
		}
	}
	return false
}

// installSnapshot begins a segment with a snapshot record, after which the log has no entries. hs
// must have the snapshot's index as committed. Etcd begins to read at this segment too, and so
// ignores all earlier entries. If a crash comes before the segment has its name, the old log is
// still valid.
func (t *appender) installSnapshot(hs *raftpb.HardState, s *walpb.Snapshot) error {
	if err := walpb.ValidateSnapshotForWrite(s); err != nil {
		return err
	}
	t.state = hs
	if err := t.cut(s.GetIndex(), s); err != nil {
		return err
	}
	t.last = s.GetIndex()
	return nil
}

// sync writes the buffered records and makes them durable. It logs a warning if the disk is slow.
func (t *appender) sync() error {
	if err := t.encoder.flush(); err != nil {
		return err
	}
	if t.noSync {
		return nil
	}

	start := time.Now()
	err := t.encoder.file.SyncData()
	took := time.Since(start)
	t.encoder.metrics.syncSeconds.Observe(took.Seconds())
	if took > slowSync {
		t.lg.Warn("slow fdatasync", zap.Duration("took", took), zap.Duration("expected-duration", slowSync))
	}
	if err != nil {
		return t.encoder.pathError("fdatasync", err)
	}
	return nil
}

// cut ends the current segment and begins the next one. first is the index in the name of the new
// segment. If s is not nil, the new segment begins with this snapshot record.
func (t *appender) cut(first uint64, s *walpb.Snapshot) error {
	if err := t.encoder.flush(); err != nil {
		return err
	}
	if err := t.encoder.file.Truncate(t.encoder.offset); err != nil {
		return t.encoder.pathError("truncate", err)
	}

	// Only the last segment may end in a torn record, so this one must be durable before a newer
	// one exists.
	if err := t.sync(); err != nil {
		return err
	}

	return t.beginSegment(t.segments[len(t.segments)-1].seq+1, first, s)
}

// beginSegment begins a segment with this sequence number and first index. The file gets its name
// only after its first records are durable. So a crash leaves either a complete beginning of the
// segment or no segment.
func (t *appender) beginSegment(seq, first uint64, s *walpb.Snapshot) error {
	spare := t.pipeline.nextSegment()
	if spare.err != nil {
		return spare.err
	}

	file := spare.file
	next := segment{seq: seq, first: first, name: segmentName(seq, first)}
	t.segments, t.files = append(t.segments, next), append(t.files, file)
	t.previous = t.encoder.path
	t.encoder.file, t.encoder.path, t.encoder.offset = file, filepath.Join(t.dir, next.name), 0
	t.encoder.size, t.encoder.zeroed = t.segmentBytes, spare.zeroed

	if err := t.writeHead(s); err != nil {
		return err
	}
	if err := file.Publish(t.encoder.path); err != nil {
		return err
	}

	// The new name is not durable until the directory is synced.
	if !t.noSync {
		if err := t.fsys.SyncDir(t.dir); err != nil {
			return fmt.Errorf("sync %s: %w", t.dir, err)
		}
	}
	t.lg.Info("created a new WAL segment", zap.String("path", t.encoder.path))
	return nil
}

// writeHead writes and syncs the first records of a segment: the checksum of the log so far, the
// metadata, and the hard state and the snapshot record if there are any.
func (t *appender) writeHead(s *walpb.Snapshot) error {
	if err := t.encoder.encodeChecksum(); err != nil {
		return err
	}
	if err := t.encoder.encodeRecord(metadataType, t.metadata, nil); err != nil {
		return err
	}

	if t.state != nil {
		if err := t.encoder.encodeMessage(stateType, t.state); err != nil {
			return err
		}
	}
	if s != nil {
		if err := t.encoder.encodeMessage(snapshotType, s); err != nil {
			return err
		}
	}

	return t.sync()
}

// releaseSegments unlocks the segments that a restart does not need because there is a checkpoint
// at index. Only then can they be deleted.
func (t *appender) releaseSegments(index uint64) error {
	n := countReleasable(t.segments, index)
	var err error
	for _, f := range t.files[:n] {
		err = errors.Join(err, f.Close())
	}
	t.segments, t.files = t.segments[n:], t.files[n:]
	return err
}

// close unlocks all segments. If write is set, it first writes and syncs the buffered data.
func (t *appender) close(write bool) error {
	t.pipeline.stop()
	var err error
	if write {
		err = t.sync()
	}
	for _, f := range t.files {
		err = errors.Join(err, f.Close())
	}
	return err
}
