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
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/engine"
)

const (
	// positionInterval is how often a scrub stores its position.
	positionInterval = 10 * time.Second

	// damagedScrubPause replaces scrubPause while damage is known, because that may have gone.
	damagedScrubPause = 10 * time.Minute
)

// Scrubber reads the files of an engine from the disk, so that it finds damage before a client
// does.
type Scrubber struct {
	*Repairer
	Engine *engine.Swappable
}

// Run scrubs at intervals until ctx ends. Without Config.IsOn, it only rechecks known damage.
func (s *Scrubber) Run(ctx context.Context) error {
	var due time.Time
	for pause := firstScrub; deadline.Sleep(ctx, pause); pause = damagedScrubPause {
		if s.IsDamaged() || (s.IsOn && time.Now().After(due)) {
			s.Scrub(ctx)
			due = time.Now().Add(scrubPause)
		}
	}
	return nil
}

// Scrub checks the manifest and each table once, and reports the first damage. It begins after the
// table at which the last scrub was interrupted. If all files are sound, it clears the recorded
// damage, because a compaction may have removed that file, or an operator may have put it back.
func (s *Scrubber) Scrub(ctx context.Context) {
	begun, before := time.Now(), s.Record()
	tables := s.listTables()
	next := slices.IndexFunc(tables, func(t engine.Table) bool { return filepath.Base(t.Path) > before.Scrubbed })
	tables = slices.Concat(tables[max(next, 0):], tables[:max(next, 0)])

	// A file that cannot be checked must not hide damage in the next ones.
	err := s.checkFile(ctx, s.findManifest(), checkManifest, s.isManifest)
	var bytes int64
	stored, paced := begun, &pacedDiscard{ctx: ctx}
	for i := 0; i < len(tables) && !isDamagedFile(err) && ctx.Err() == nil; i++ {
		table := tables[i]
		verify := func(f io.ReaderAt) error { return s.Fetcher.Verify(ctx, f, table.Size, paced) }
		err = cmp.Or(s.checkFile(ctx, table.Path, verify, s.isTable), err)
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
		s.Logger.Warn("could not scrub all of the engine; the next scrub tries again", zap.Error(err))
	default:
		s.Logger.Info("scrubbed the engine, and found no damage", zap.Int64("bytes", bytes),
			zap.Duration("took", time.Since(begun)))
		if before.Damage.Engine != "" || s.Record().Scrubbed != "" {
			_ = s.update(func(r *datadir.Repairs) { recordSound(r, before.Damage) }) // the next start scrubs again
		}
	}
}

// recordSound records a scrub that has found nothing. known is the damage from before that scrub.
func recordSound(r *datadir.Repairs, known datadir.Damage) {
	r.Scrubbed = ""
	if r.Damage == known && r.Exchange == nil {
		r.Damage = datadir.Damage{}
	}
}

// checkFile reads a file from the disk, and returns the error of check if that lasts. It ignores a
// file that the engine has given up meanwhile.
func (s *Scrubber) checkFile(
	ctx context.Context, path string, check func(io.ReaderAt) error, isInUse func(path string) bool,
) error {
	err := findLasting(ctx, func() error {
		f, err := files.OpenUncached(path)
		if err == nil {
			err = errors.Join(check(f), f.Close())
		}
		if err != nil && !isInUse(path) {
			return nil
		}
		return err
	})
	if err != nil { // a file that was deleted or replaced is no damage, and may come back
		return cmp.Or(s.dir.CheckFiles(), fmt.Errorf("file %s: %w", path, err))
	}
	return nil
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
