package writer

import (
	"context"
	"fmt"
	"path/filepath"
	"time"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/base/files"
)

// jumpFile is in ArchiverConfig.Dir.
const jumpFile = "jump.json"

// Jump records that --force-new-cluster has raised the member's revision. The log does not show
// that change, so the member continues no timeline from before it.
type Jump struct {
	// Index is the first entry with the raised revision. It is 0 if the member was never forced.
	Index uint64 `json:"index"`

	// LastShared is the last entry that the member has from its old cluster.
	LastShared uint64 `json:"last-shared"`

	// Bump is the amount by which the revision was raised.
	Bump int64 `json:"bump"`

	// Revision is the revision before the jump.
	Revision int64 `json:"revision"`

	// Previous is the Index of the member's previous jump, or 0. Write sets it.
	Previous uint64 `json:"previous"`
}

// Write stores the record durably in the member's directory for its backup.
func (j Jump) Write(fsys files.System, dir string) error {
	previous, err := files.ReadJSON[Jump](fsys, filepath.Join(dir, jumpFile))
	if err != nil {
		return err
	}
	j.Previous = previous.Index

	if err := fsys.MkdirAll(dir, files.DirMode); err != nil {
		return fmt.Errorf("make the directory of the backup: %w", err)
	}
	if err := fsys.SyncDir(filepath.Dir(dir)); err != nil {
		return fmt.Errorf("make the directory of the backup: %w", err)
	}
	return files.WriteJSON(fsys, filepath.Join(dir, jumpFile), j)
}

// adjustBranch returns the point from which a new timeline branches off, given the point b that
// the archive suggests. lastSeen is the newest segment that the member has seen there, or zero.
//
// The first timeline after the jump branches off as after a restore: it begins with the data of the
// old one, and does not continue its log.
func (j Jump) adjustBranch(b branchPoint, lastSeen archive.Segment) branchPoint {
	if j.Index == 0 || lastSeen.Index > j.Index || b.from.Timeline == "" {
		return b
	}
	b.from.Index, b.from.Bump, b.isRestored = j.LastShared, j.Bump, true
	return b
}

// lastBefore returns the last entry that belongs to the timeline before the jump, or 0.
func (j Jump) lastBefore() uint64 { return min(j.LastShared, max(j.Index, 1)-1) }

// finishOldTimeline archives the entries from before the jump that still wait in the spool. The
// jump has compacted them, so the spool has their only copy. a.timeline must be nil, and stays so.
func (a *Archiver) finishOldTimeline(ctx context.Context, spooled Extent, now time.Time) error {
	last := a.jump.lastBefore()
	if spooled.First > last || a.known.Timeline == "" {
		return nil
	}
	catalog, err := a.listWhole(ctx)
	if err != nil {
		return err
	}

	defer func() { a.timeline = nil }()
	for _, l := range catalog.Timelines {
		if l.ID != a.known.Timeline || len(l.Segments) == 0 {
			continue
		}
		a.timeline = a.describeTimeline(catalog, l)
		if match, err := a.compareLog(ctx, l); err != nil || match != matchYes {
			return err
		}
	}

	// A timeline that ends before the previous jump cannot be replayed across it.
	for a.timeline != nil && a.jump.Previous <= a.timeline.end.Index && a.timeline.end.Index < last {
		const evenIfUnchanged = true // so that each call advances
		if err := a.writeSegment(ctx, max(a.timeline.end.Index+1, spooled.First), now, evenIfUnchanged); err != nil {
			return err
		}
	}
	return nil
}
