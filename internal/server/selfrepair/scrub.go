package selfrepair

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"path/filepath"
	"slices"
	"syscall"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/base/errs"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/engine"
)

const (
	// A scrub begins firstScrub after the start, and then scrubPause after the last one.
	firstScrub = 30 * time.Second
	scrubPause = 12 * time.Hour

	// scrubRate is the speed of a scrub, in bytes a second. Small volumes deliver thirty times as
	// much.
	scrubRate = 4 << 20

	// scrubBurst is how many bytes a scrub reads between two pauses. Each pause costs CPU time.
	scrubBurst = 1 << 20

	// positionInterval is how often a scrub stores its position.
	positionInterval = 10 * time.Second

	// A file is damaged if it fails scrubReads reads, which are rereadPause apart. One may fail
	// because the path to a network disk has changed.
	scrubReads  = 3
	rereadPause = time.Second
)

// Scrubber reads the files of an engine from the disk, so that it finds damage before a client
// does.
type Scrubber struct {
	*Repairer
	Engine *engine.Swappable
}

// Run scrubs at intervals until ctx ends.
func (s *Scrubber) Run(ctx context.Context) error {
	for pause := firstScrub; deadline.Sleep(ctx, pause); pause = scrubPause {
		s.Scrub(ctx)
	}
	return nil
}

// Scrub checks the manifest and each table once, and reports the first damage. It begins after the
// table at which the last scrub was interrupted. If it finds nothing, it clears the damage that an
// earlier scrub has found, because a compaction may have removed that file.
func (s *Scrubber) Scrub(ctx context.Context) {
	begun, before := time.Now(), s.Record()
	tables := s.listTables()
	next := slices.IndexFunc(tables, func(t engine.Table) bool { return filepath.Base(t.Path) > before.Scrubbed })
	tables = slices.Concat(tables[max(next, 0):], tables[:max(next, 0)])

	err := s.checkFile(ctx, s.findManifest(), checkManifest, s.isManifest)
	var bytes int64
	stored, paced := begun, &pacedDiscard{ctx: ctx}
	for i := 0; err == nil && i < len(tables); i++ {
		table := tables[i]
		verify := func(f io.ReaderAt) error { return s.Fetcher.Verify(ctx, f, table.Size, paced) }
		err = s.checkFile(ctx, table.Path, verify, s.isTable)
		bytes += table.Size

		if err == nil && time.Since(stored) >= positionInterval {
			stored = time.Now()
			_ = s.update(func(r *datadir.Repairs) { r.Scrubbed = filepath.Base(table.Path) }) // a restart repeats more
		}
	}

	switch {
	case ctx.Err() != nil:
	case isDamagedFile(err):
		s.ReportDamage(err)
	case err != nil:
		s.Logger.Warn("could not scrub the engine; the next scrub tries again", zap.Error(err))
	default:
		s.Logger.Info("scrubbed the engine, and found no damage", zap.Int64("bytes", bytes),
			zap.Duration("took", time.Since(begun)))
		s.recordSound(before.Damage)
	}
}

// recordSound records a scrub that has found nothing. known is the damage from before that scrub.
func (s *Scrubber) recordSound(known datadir.Damage) {
	hasGone := known.Engine != "" && !known.HasFailed
	if !hasGone && s.Record().Scrubbed == "" {
		return
	}
	_ = s.update(func(r *datadir.Repairs) { // the next start scrubs again
		r.Scrubbed = ""
		if hasGone && r.Damage == known && r.Exchange == nil {
			r.Damage = datadir.Damage{}
		}
	})
}

func isDamagedFile(err error) bool { return errs.IsAny(err, engine.ErrCorrupt, syscall.EIO) }

// checkFile reads a file from the disk, and returns the error of check if that lasts. It ignores a
// file that the engine has given up meanwhile.
func (s *Scrubber) checkFile(
	ctx context.Context, path string, check func(io.ReaderAt) error, isInUse func(path string) bool,
) (err error) {
	for reads := 1; ; reads++ {
		var f *files.Uncached
		if f, err = files.OpenUncached(path); err == nil {
			err = errors.Join(check(f), f.Close())
		}

		switch {
		case ctx.Err() != nil:
			return ctx.Err()
		case err == nil, !isInUse(path):
			return nil
		case reads == scrubReads:
			// A file that was deleted or replaced is no damage, and may come back.
			return cmp.Or(s.dir.CheckFiles(), fmt.Errorf("file %s: %w", path, err))
		}
		deadline.Sleep(ctx, rereadPause)
	}
}

// checkManifest returns engine.ErrCorrupt if a manifest has sound records after a damaged one. Its
// last record may still be being written.
func checkManifest(f io.ReaderAt) error {
	found, err := engine.FindManifestCorruption(io.NewSectionReader(f, 0, math.MaxInt64))
	if err == nil && found.RecordsAfter > 0 {
		err = fmt.Errorf("%w: at offset %d", engine.ErrCorrupt, found.CorruptOffset)
	}
	return err
}

func (s *Scrubber) listTables() []engine.Table {
	eng, unpin := s.Engine.PinCurrent()
	defer unpin()
	return engine.FindFileHolder(eng).ListTables()
}

func (s *Scrubber) isTable(path string) bool {
	return slices.ContainsFunc(s.listTables(), func(t engine.Table) bool { return t.Path == path })
}

func (s *Scrubber) findManifest() string {
	eng, unpin := s.Engine.PinCurrent()
	defer unpin()
	return engine.FindFileHolder(eng).FindManifest()
}

func (s *Scrubber) isManifest(path string) bool { return path == s.findManifest() }

// pacedDiscard takes bytes at scrubRate, until its context ends.
type pacedDiscard struct {
	ctx    context.Context
	unpaid int // the bytes since the last pause
}

// Write implements io.Writer.
func (p *pacedDiscard) Write(b []byte) (int, error) {
	if p.unpaid += len(b); p.unpaid >= scrubBurst {
		deadline.Sleep(p.ctx, time.Duration(p.unpaid)*time.Second/scrubRate)
		p.unpaid = 0
	}
	return len(b), p.ctx.Err()
}
