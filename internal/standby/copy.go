package standby

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/deadline"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
	"github.com/dolmen-io/dolmen/internal/files"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
	"github.com/dolmen-io/dolmen/internal/state/site"
	"github.com/dolmen-io/dolmen/internal/units"
)

const (
	// copiesOnDisk counts the snapshot file, the log, the chunks and the new engine.
	copiesOnDisk = 4
	// copiesAtFollower lacks the snapshot file, which only the leader has.
	copiesAtFollower = copiesOnDisk - 1
	// idleFactor keeps optional snapshots and checksums below 5% of the source's time.
	idleFactor = 20
	// minDownloadPause lets a series of changes to etcd's users share one snapshot.
	minDownloadPause = 10 * time.Second
)

// fetchCopy replaces the data by a snapshot of the source, which has had the position p before.
func (s *session) fetchCopy(ctx context.Context, p *position) error {
	began := time.Now()
	s.Logger.Info("fetching a full copy of the source", zap.String("endpoint", s.data.endpoint))
	if r := s.State.Site(); r.Following.NeedsCopy && !r.Following.IsEmpty && r.Aside == "" {
		if err := s.putAside(ctx); err != nil {
			return err
		}
	}

	later, err := s.recordBacklog(ctx, p.Revision+1)
	if err != nil {
		return err
	}
	defer later.discard()

	var chunks uint64
	err = s.withSnapshot(ctx, copiesAtFollower, func(file *etcdfile.File) (err error) {
		if chunks, err = s.commitChunks(ctx, file, p); err != nil {
			return err
		}
		// A member that cannot build the new engine has to stop, so check its room once more.
		return s.CheckRoomOfOthers(ctx, int64(chunks-1)*site.ChunkBytes)
	})
	if err == nil {
		err = s.install(ctx, chunks, p)
	}
	if err != nil {
		if !errors.As(err, new(*partedError)) { // a copy that always fails must not keep the source busy
			s.reportWork(func(w *work) { w.err = err })
			deadline.Sleep(ctx, min(max(time.Since(began), requestTimeout), time.Minute))
		}
		return err
	}

	s.needsCopy, s.hasCopied = false, true
	s.Logger.Info("installed a full copy of the source", zap.Int64("revision", s.revision()),
		zap.Duration("took", time.Since(began)))
	return s.commitBacklog(ctx, later)
}

// putAside saves the data as a snapshot file.
func (s *session) putAside(ctx context.Context) error {
	if err := s.Backup.CheckRoom(s.State.QuotaBytes()); err != nil {
		return err
	}
	name := "before-follow-" + time.Now().UTC().Format("20060102T150405.000Z") + ".db"
	path, err := filepath.Abs(filepath.Join(s.Flags.DataDir, name))
	if err != nil {
		return err
	}

	snapshot, err := s.Backup.OpenPositioned(ctx)
	if err != nil {
		return err
	}
	err = files.WriteAtomic(files.OS(), path, func(w io.Writer) error {
		_, err := io.Copy(w, snapshot)
		return err
	}, nil)
	if err = errors.Join(err, snapshot.Close()); err != nil {
		return fmt.Errorf("save the old data of this site: %w", err)
	}

	s.Logger.Info("saved the old data of this site; remove the file when you no longer need it", zap.String("path", path))
	return s.change(ctx, func(r *site.Record) { r.Aside = path + " on member " + s.Flags.Name })
}

// createScratch creates a file in the directory that each start empties.
func (s *Site) createScratch() (f *os.File, remove func(), err error) {
	dir := datadir.ExportDir(s.Flags.DataDir)
	if err := os.MkdirAll(dir, files.DirMode); err != nil {
		return nil, nil, err
	}
	f, err = os.CreateTemp(dir, "source-")
	return f, func() { _, _ = f.Close(), os.Remove(f.Name()) }, err
}

// withSnapshot downloads a snapshot of the source, verifies it, and passes it to use. It fails
// before the download unless the other members have room for followerCopies times its size.
func (s *session) withSnapshot(ctx context.Context, followerCopies int64, use func(*etcdfile.File) error) error {
	defer s.reportWork(func(w *work) { w.copying = "" })
	f, remove, err := s.createScratch()
	if err != nil {
		return err
	}
	defer remove()

	// The request renews the token, and the member has all acknowledged changes afterwards.
	if _, err := s.ask(ctx, s.data, question{}); err != nil {
		return err
	}
	began := time.Now()
	err = s.download(ctx, f, followerCopies)
	s.nextDownload = time.Now().Add(max(idleFactor*time.Since(began), minDownloadPause))
	if err != nil {
		return fmt.Errorf("fetch a snapshot of the source: %w", err)
	}

	file, err := etcdfile.Open(ctx, f.Name())
	if err != nil {
		return err
	}
	defer func() { _ = file.Close() }() // it is only read
	if err := file.VerifyTrailer(ctx, nil); err != nil {
		return err
	}
	return use(file)
}

func (s *session) download(ctx context.Context, to io.Writer, followerCopies int64) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := pb.NewMaintenanceClient(s.data).Snapshot(ctx, &pb.SnapshotRequest{})
	if err != nil {
		return err
	}

	for done := int64(0); ; {
		part, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		if done == 0 {
			size := int64(part.GetRemainingBytes())
			if err := s.Backup.CheckRoom(copiesOnDisk * size); err != nil {
				return err
			}
			if followerCopies > 0 {
				if err := s.CheckRoomOfOthers(ctx, followerCopies*size); err != nil {
					return err
				}
			}
		}

		if _, err := to.Write(part.GetBlob()); err != nil {
			return err
		}
		done += int64(len(part.GetBlob()))
		s.reportCopy("fetched", done, done+int64(part.GetRemainingBytes()))
	}
}

func (s *session) reportCopy(step string, done, total int64) {
	text := fmt.Sprintf("%s %s of %s", step, units.FormatBytes(done), units.FormatBytes(max(done, total)))
	s.reportWork(func(w *work) { w.copying, w.err = text, nil })
}

// commitChunks passes the data of a snapshot to all members, and returns the number of chunks.
func (s *session) commitChunks(ctx context.Context, file *etcdfile.File, p *position) (chunks uint64, err error) {
	var body []byte
	flush := func() error {
		err := s.commit(ctx, site.Entry{Kind: site.Chunk, Sequence: chunks, Body: body})
		chunks, body = chunks+1, body[:0]
		s.reportCopy("stored", int64(chunks)*site.ChunkBytes, file.Size())
		return err
	}

	continues, shared := !s.State.Site().Following.NeedsCopy, overlap{own: s.Backup.Engine}
	shared.current, shared.compacted = s.State.Revisions()
	contents, err := file.ScanData(ctx, func(key, value []byte) error {
		if continues {
			if err := shared.add(key, value); err != nil {
				return err
			}
		}
		if body = site.AppendPair(body, key, value); len(body) < site.ChunkBytes {
			return nil
		}
		return flush()
	})
	if err != nil {
		return 0, err
	}
	if max(contents.Revision, contents.Scheduled, 1) < p.Revision {
		return 0, errors.New("the snapshot of the source lacks its last revisions")
	}
	if shared.oldMismatch != 0 && contents.Finished >= shared.compacted {
		return 0, otherRevision(shared.oldMismatch)
	}
	if continues && shared.matches == 0 && shared.current > 1 { // nothing proves that it is the same history
		if err := s.putAside(ctx); err != nil {
			return 0, err
		}
	}

	err = flush()
	return chunks, err
}

// overlap compares the revisions that both a snapshot and the standby should have.
type overlap struct {
	own                engine.Engine
	current, compacted int64

	matches int
	// oldMismatch is a revision up to compacted that the standby lacks, or 0. That proves nothing
	// while the source is still removing such revisions.
	oldMismatch int64
}

// add returns a partedError if a record of the snapshot contradicts the standby's history.
func (o *overlap) add(key, value []byte) error {
	if bytes.Compare(key, engine.RevisionsEnd) >= 0 {
		return nil
	}
	at, isDeletion, err := mvcc.ParseEngineKey(key)
	if err != nil || at.Main > o.current {
		return err
	}

	switch own, err := o.own.Get(key); {
	case err != nil && !errors.Is(err, engine.ErrNotFound):
		return err
	case err == nil && bytes.Equal(own, value):
		o.matches++
	case at.Main > o.compacted:
		return otherRevision(at.Main)
	case !isDeletion && len(value) > 0:
		o.oldMismatch = at.Main
	}
	return nil
}

// install makes all members replace their data by the chunks.
func (s *session) install(ctx context.Context, chunks uint64, p *position) error {
	old, revision := s.State.Site(), s.revision()
	if old.Tenure != s.tenure.number {
		return site.ErrOutdated
	}
	e, err := recordEntry(site.Install, old, func(r *site.Record) {
		adoptPosition(r, p)
		if r.Following.NeedsCopy {
			r.Lineage++
			r.Fork, r.JumpedTo = 0, 0
		}
		r.Following.NeedsCopy, r.Following.IsEmpty = false, false
	})
	if err != nil {
		return err
	}
	e.Sequence = chunks

	// A large copy takes longer than a request may, so the state has to tell the outcome.
	err = s.Proposer.CommitSiteEntries(ctx, s.tenure.term, e)
	if err != nil && s.catchUp(ctx) && (s.State.Site().Lineage != old.Lineage || s.revision() != revision) {
		return nil
	}
	return err
}
