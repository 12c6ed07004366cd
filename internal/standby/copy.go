package standby

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/base/units"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

// maxLogBytes is the most that the raft log keeps of a copy on a disk that is filling up.
const maxLogBytes = 512 << 20

// roomForCopy returns the disk space that a member needs for a copy of some data. It has the
// chunks, and beside them first the snapshot file and then the new engine. Each engine can have its
// data twice while it merges files.
func roomForCopy(dataBytes int64) int64 { return 4*dataBytes + min(dataBytes, maxLogBytes) }

// fetchCopy replaces the data by a snapshot of the source, which has had the position p before.
func (s *session) fetchCopy(ctx context.Context, p *position) error {
	began := time.Now()
	err := s.downloads.checkPause(began)
	if err == nil {
		err = s.replaceData(ctx, p)
	}
	if err != nil && !errors.As(err, new(*divergedError)) { // a copy that always fails must not keep the source busy
		s.downloads.lacksHeadroom = errors.Is(err, errNoHeadroom) || errors.Is(err, errHoldTooShort)
		hadRoom := !s.downloads.lacksRoom
		if s.downloads.lacksRoom = errors.Is(err, files.ErrNoRoom); s.downloads.lacksRoom && hadRoom {
			s.discardChunks(ctx)
		}
		s.reportWork(func(w *work) { w.err = err })
		if !s.downloads.lacksHeadroom || s.backlogLimit == maxBacklogBytes || s.needsCopy ||
			s.State.Site().Following.NeedsCopy { // otherwise a watch with the larger limit should not wait
			deadline.Sleep(ctx, min(max(time.Since(began), requestTimeout), time.Minute))
		}
	}
	return err
}

// discardChunks frees the room of an unfinished copy, by beginning an empty one. Unlike commit, it
// also works on disks that are nearly full.
func (s *session) discardChunks(ctx context.Context) {
	e := site.Entry{Kind: site.Chunk, Guard: s.tenure.number}
	_ = s.Proposer.CommitSiteEntries(ctx, s.tenure.term, e) // the next copy discards them too
}

func (s *session) replaceData(ctx context.Context, p *position) error {
	began := time.Now()
	if r := s.State.Site(); r.Following.NeedsCopy && !r.Following.IsEmpty && r.Aside == "" {
		if err := s.putAside(ctx); err != nil {
			return err
		}
	}

	first := p.Revision + 1
	if s.gauge != nil {
		// A copy that cannot succeed needs no watch.
		u, _, err := s.planDownload(ctx)
		if err == nil {
			err = s.checkRoomForCopy(ctx, u.size, u.inUse)
		}
		if err != nil {
			return fmt.Errorf("fetch a snapshot of the source: %w", err)
		}
		first = max(first, u.revision+1) // p may be old, and etcd would read all revisions since
	}
	later, err := s.recordBacklog(ctx, first)
	if err != nil {
		return err
	}
	defer later.discard()

	s.Logger.Info("fetching a full copy of the source", zap.String("endpoint", s.data.endpoint))
	var chunks uint64
	checkRoom := func(fileBytes, dataBytes int64) error { return s.checkRoomForCopy(ctx, fileBytes, dataBytes) }
	err = s.withSnapshot(ctx, checkRoom, func(file *etcdfile.File) (err error) {
		if p.isEtcd {
			s.downloads.expectCatchUp(time.Now())
		}
		if chunks, err = s.commitChunks(ctx, file, first-1); err != nil {
			return err
		}
		// A member that cannot build the new engine has to stop, so check its room once more.
		return s.CheckRoomOfOthers(ctx, int64(chunks-1)*site.ChunkBytes)
	})
	if err == nil {
		err = s.install(ctx, chunks, installCopy(p, s.revision()))
	}
	if err != nil {
		return err
	}

	s.needsCopy = false
	s.Logger.Info("installed a full copy of the source", zap.Int64("revision", s.revision()),
		zap.Duration("took", time.Since(began)))
	return s.commitBacklog(ctx, later)
}

// checkRoomForCopy returns an error unless all members have room for a copy. The snapshot file of
// etcd has free pages besides its data.
func (s *Site) checkRoomForCopy(ctx context.Context, fileBytes, dataBytes int64) error {
	need := roomForCopy(dataBytes)
	// CheckRoom adds a quarter for the pages of a snapshot file, which fileBytes includes.
	if err := s.Backup.CheckRoom((need + fileBytes - dataBytes) * 4 / 5); err != nil {
		return err
	}
	return s.CheckRoomOfOthers(ctx, need)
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

func (s *session) reportCopy(step string, done, total int64) {
	text := fmt.Sprintf("%s %s of %s", step, units.FormatBytes(done), units.FormatBytes(max(done, total)))
	s.reportWork(func(w *work) { w.copying, w.err = text, nil })
}

// commitChunks passes the data of a snapshot to all members, and returns the number of chunks. The
// snapshot must have the revision least.
func (s *session) commitChunks(ctx context.Context, file *etcdfile.File, least int64) (chunks uint64, err error) {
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
	if max(contents.Revision, contents.Scheduled, 1) < least {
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

// add returns a divergedError if a record of the snapshot contradicts the standby's history.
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
func (s *session) install(ctx context.Context, chunks uint64, step transition) error {
	old, revision := s.State.Site(), s.revision()
	if old.Tenure != s.tenure.number {
		return site.ErrOutdated
	}
	e, err := recordEntry(site.Install, old, step)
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
