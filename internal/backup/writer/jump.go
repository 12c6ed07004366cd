package writer

import (
	"fmt"
	"path/filepath"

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
}

// Write stores the record durably in the member's directory for its backup.
func (j Jump) Write(fsys files.System, dir string) error {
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
