package replay

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
	"github.com/dolmen-io/dolmen/internal/state"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// checkFull returns an error if the full snapshot of the plan contains the name of another one. It
// reads only the beginning of the object.
func (o *Options) checkFull(ctx context.Context) error {
	name := o.Plan.Full.Name()
	return wrapObject(name, archive.Position{}, readObject(ctx, o.Target, name, func(object io.Reader) error {
		_, err := archive.CheckFull(object, name)
		return err
	}))
}

// openFull downloads a full snapshot to a file in o.Dir, opens it and verifies its checksum. After
// a success, the caller must call closeFull. After an error, the file may stay in o.Dir until that
// directory is cleaned up (see lockScratch).
//
// isNamed reports whether the snapshot contains its object name, which proves that it belongs to
// the timeline in that name. Snapshots of early versions contain no name. A wrong name is an error.
func (o *Options) openFull(ctx context.Context, full *archive.Full) (file *etcdfile.File, isNamed bool, err error) {
	path := filepath.Join(o.Dir, fullFile)
	err = readObject(ctx, o.Target, full.Name(), func(object io.Reader) (err error) {
		local, err := o.Files.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_TRUNC, files.FileMode)
		if err != nil {
			return err
		}
		content := &spaceWriter{Writer: local, fsys: o.Files, dir: o.Dir}
		isNamed, err = archive.ReadFull(io.TeeReader(object, o.newProgress("reading", full.Size)), full.Name(), content)
		return errors.Join(err, local.Close())
	})
	if err != nil {
		return nil, false, describeSpace(wrapObject(full.Name(), archive.Position{}, err), o.Dir)
	}

	if file, err = etcdfile.Open(ctx, path); err != nil {
		return nil, false, wrapObject(full.Name(), archive.Position{}, err)
	}
	if err := file.VerifyTrailer(ctx, nil); err != nil {
		return nil, false, errors.Join(wrapObject(full.Name(), archive.Position{}, err), file.Close())
	}
	return file, isNamed, nil
}

// closeFull closes and removes the file that openFull has opened.
func (o *Options) closeFull(file *etcdfile.File) error {
	return errors.Join(file.Close(), o.Files.Remove(file.Path()))
}

// importFull copies the full snapshot of the plan into an empty engine. isNamed is false if the
// snapshot does not contain its own name, because an early version wrote it. The error is an
// ObjectError if the snapshot is missing or damaged, or does not match its name.
func (o *Options) importFull(ctx context.Context, eng engine.Engine) (isNamed bool, err error) {
	full := &o.Plan.Full
	file, isNamed, err := o.openFull(ctx, full)
	if err != nil {
		return false, err
	}
	defer func() { err = errors.Join(err, o.closeFull(file)) }()

	if err := checkRoom(o.Files, o.Dir, file.Size()); err != nil {
		return false, err
	}

	contents, err := file.Import(ctx, eng, etcdfile.ImportOptions{
		FromArchive: true,
		Progress:    func(done int64) { o.reportProgress("restoring", done, file.Size()) },
	})
	if err != nil {
		return false, wrapObject(full.Name(), archive.Position{}, err)
	}

	if contents.Index != full.Index || contents.Term != full.Term {
		return false, wrapObject(full.Name(), archive.Position{},
			fmt.Errorf("%w: it holds entry %d of term %d, its name says %d of term %d",
				archive.ErrDamaged, contents.Index, contents.Term, full.Index, full.Term))
	}
	return isNamed, nil
}

// writeSnapshot writes the content of an engine to a new snapshot file, followed by the SHA-256
// checksum. If the file exists, the error is fs.ErrExist.
func (o *Options) writeSnapshot(ctx context.Context, eng engine.Engine, path string) (err error) {
	sn, err := eng.Snapshot()
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, sn.Close()) }()

	data, err := etcdfile.NewDatabase(ctx, sn)
	if err != nil {
		return err
	}
	if err := checkRoom(o.Files, filepath.Dir(path), data.Size()); err != nil {
		return err
	}

	file, err := files.NewPendingFile(o.Files, path+".tmp")
	if err != nil {
		return fmt.Errorf("write %s: %w", path, err)
	}

	// Publish the file only if the copy has succeeded and ctx has not ended. Otherwise discard it.
	err = copyWithChecksum(file, data.Reader(), o.newProgress("writing", data.Size()))
	if err = errors.Join(err, ctx.Err()); err == nil {
		err = o.publishSnapshot(file, path)
	}
	if err != nil {
		return describeSpace(fmt.Errorf("write %s: %w", path, errors.Join(err, file.Discard())), filepath.Dir(path))
	}

	// The name is not durable until the directory is synced. If closing or syncing fails, remove
	// the published file, so that a failed call leaves no snapshot at path.
	if err := errors.Join(file.Close(), o.Files.SyncDir(filepath.Dir(path))); err != nil {
		return fmt.Errorf("write %s: %w", path, errors.Join(err, o.Files.Remove(path)))
	}
	return nil
}

// copyWithChecksum copies content to w and appends its SHA-256 checksum. It reports the copied
// bytes to p.
func copyWithChecksum(w io.Writer, content io.Reader, p *progress) error {
	sum := sha256.New()
	if _, err := io.Copy(io.MultiWriter(w, sum, p), content); err != nil {
		return err
	}
	_, err := w.Write(sum.Sum(nil))
	return err
}

// publishSnapshot syncs a complete snapshot file and gives it the name path. If a file has that
// name already, the error is fs.ErrExist.
func (o *Options) publishSnapshot(file *files.PendingFile, path string) error {
	// Sync before the file gets its name, so that a crash leaves no incomplete snapshot at path.
	if err := file.Sync(); err != nil {
		return err
	}

	// On a file system without unnamed files, Publish renames, and would replace an existing file.
	if files.Exists(o.Files, path) {
		return fs.ErrExist
	}
	return file.Publish(path)
}

// progress reports how many bytes were written to it.
type progress struct {
	done   int64
	report func(done int64)
}

// newProgress returns a writer that reports to Progress how much of a step is done. total is the
// number of bytes of the whole step.
func (o *Options) newProgress(step string, total int64) *progress {
	return &progress{report: func(done int64) { o.reportProgress(step, done, total) }}
}

// Write implements io.Writer.
func (p *progress) Write(b []byte) (int, error) {
	p.done += int64(len(b))
	p.report(p.done)
	return len(b), nil
}

// readAttempts is how often readObject tries to read an object.
const readAttempts = 3

// readObject calls read with the content of an object. If the download breaks off, it calls read
// again with the content from the beginning. The target itself retries only requests that got no
// response.
func readObject(ctx context.Context, target archive.Target, name string, read func(io.Reader) error) error {
	for attempt := 1; ; attempt++ {
		object, err := target.Open(ctx, name)
		if err != nil {
			return err
		}
		err = errors.Join(read(object), object.Close())
		if attempt == readAttempts || ctx.Err() != nil || !errors.Is(err, archive.ErrUnavailable) {
			return err
		}
	}
}

// segmentsAhead is the number of segments that are read at a time. A segment has some MiB, and a
// request to a distant target takes as long as the replay of a segment.
const segmentsAhead = 6

// maxExpectedEntries limits the memory that is allocated before a segment is read. A segment of
// small entries has about so many.
const maxExpectedEntries = 1 << 16

// segment is the content of a segment, or the error with which reading it has failed.
type segment struct {
	archive.Segment
	header  archive.SegmentHeader
	entries []archive.Entry

	// requests has the decoded request of each entry. It is nil for rare kinds of requests, which
	// the replay decodes itself.
	requests []*pb.InternalRaftRequest

	err error
}

// decodeRequests decodes the frequent kinds of requests in the goroutine that reads the segment, so
// that the replay is faster.
func (s *segment) decodeRequests() {
	s.requests = make([]*pb.InternalRaftRequest, len(s.entries))
	for i := range s.entries {
		s.requests[i] = state.DecodeFrequent(s.entries[i].Data)
	}
}

// pendingSegment is a segment that a goroutine reads.
type pendingSegment struct {
	// result gets exactly one value. It is buffered, so the send never blocks.
	result chan *segment

	// isNext is closed when the segment is the next one to replay. Its requests are decoded only
	// then, because they take much memory.
	isNext chan struct{}
}

// segmentReader reads several segments ahead, and returns them in order. While the caller replays a
// segment, the requests of the next one are decoded. Only one goroutine may call its methods.
type segmentReader struct {
	ctx       context.Context
	cancel    context.CancelFunc
	target    archive.Target
	remaining []archive.Segment // the segments that no goroutine reads yet
	pending   []pendingSegment  // in order
}

// newSegmentReader begins to read segments. The caller must call close.
func newSegmentReader(ctx context.Context, target archive.Target, segments []archive.Segment) *segmentReader {
	r := &segmentReader{target: target, remaining: segments}
	r.ctx, r.cancel = context.WithCancel(ctx)
	r.readAhead()
	return r
}

// readAhead starts a goroutine for each further segment, until segmentsAhead segments are pending.
// A segment is pending until segmentReader.next returns it. Its goroutine downloads it at once, but
// decodes it only when it is the next to replay, because decoded requests take much memory.
func (r *segmentReader) readAhead() {
	for len(r.remaining) > 0 && len(r.pending) < segmentsAhead {
		s := r.remaining[0]
		r.remaining = r.remaining[1:]

		p := pendingSegment{result: make(chan *segment, 1), isNext: make(chan struct{})}
		r.pending = append(r.pending, p)
		if len(r.pending) == 1 {
			close(p.isNext) // no other segment is before it
		}

		go func() {
			// A failed download takes the same path as a complete one. The entries that have
			// arrived are decoded, and the receiver finds the error in read.err.
			read := readSegment(r.ctx, r.target, s)
			select {
			case <-p.isNext:
				read.decodeRequests()
			case <-r.ctx.Done():
				read.err = cmp.Or(read.err, r.ctx.Err())
			}
			p.result <- read
		}()
	}
}

// next waits for the next segment and returns it. It returns nil after the last one.
func (r *segmentReader) next() *segment {
	if len(r.pending) == 0 {
		return nil
	}

	s := <-r.pending[0].result
	if r.pending = r.pending[1:]; len(r.pending) > 0 {
		close(r.pending[0].isNext)
	}
	r.readAhead()
	return s
}

// close cancels the reading, and waits until all goroutines have ended.
func (r *segmentReader) close() {
	r.cancel()
	for _, p := range r.pending {
		<-p.result
	}
}

// readSegment reads a whole segment into memory. The result has the error, if there is one.
func readSegment(ctx context.Context, target archive.Target, at archive.Segment) *segment {
	s := &segment{Segment: at, entries: make([]archive.Entry, 0, min(at.Index-at.First+1, maxExpectedEntries))}
	s.err = eachEntry(ctx, target, at, func(h *archive.SegmentHeader, e *archive.Entry) error {
		s.header = *h
		s.entries = append(s.entries, *e)
		return nil
	})
	return s
}

// eachEntry calls fn for each entry of a segment, once even if the download has to be repeated. The
// error is archive.ErrDamaged if the content does not match the object's name.
func eachEntry(
	ctx context.Context, target archive.Target, s archive.Segment,
	fn func(*archive.SegmentHeader, *archive.Entry) error,
) error {
	next := s.First // the first entry that fn did not get yet
	return readObject(ctx, target, s.Name(), func(object io.Reader) error {
		return archive.ReadSegment(object, func(h *archive.SegmentHeader, e *archive.Entry) error {
			// The name has the timeline, the range of indexes, and the checksum of the last entry.
			headerMatches := h.Timeline == s.Timeline && h.First == s.First && h.Last == s.Index
			isLast := e.Index == s.Index
			if !headerMatches || (isLast && archive.EntryChecksum(e) != s.Checksum) {
				return fmt.Errorf("%w: it has the content of another object", archive.ErrDamaged)
			}

			if e.Index < next {
				return nil // fn got it in an earlier attempt
			}
			next = e.Index + 1
			return fn(h, e)
		})
	})
}

// wrapObject returns an ObjectError if err says that an object is missing or damaged. Other errors
// stay unchanged. before is the last position that can be restored without the object, or zero for
// a full snapshot.
func wrapObject(name string, before archive.Position, err error) error {
	// A canceled or failed download proves no damage, and an ObjectError already names its object.
	if errors.Is(err, context.Canceled) || errors.Is(err, archive.ErrUnavailable) || errors.As(err, new(*ObjectError)) {
		return err
	}
	for _, cause := range []error{archive.ErrDamaged, archive.ErrNotFound, etcdfile.ErrDamaged, etcdfile.ErrVersion} {
		if errors.Is(err, cause) {
			return &ObjectError{Name: name, Before: before, Full: before.Index == 0, Err: err}
		}
	}
	return err
}
