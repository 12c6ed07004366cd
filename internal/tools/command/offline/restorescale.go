package offline

import (
	"context"
	"fmt"
	"io"
	"time"

	"github.com/dolmen-io/dolmen/internal/backup/reader"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// archivePatience is how long the restore of a file waits for the archive, which may be lost.
const archivePatience = 15 * time.Second

// readArchivedRevision returns the highest revision in the member's archive, if a new point ID for
// a file is wanted. The archive shows the restores since the file was saved. The result is 0 if
// there is none, or if it cannot be read.
func (f *restoreFlags) readArchivedRevision(ctx context.Context, p *command.Process, m newMember) int64 {
	if m.cfg.Backup.To == "" || !isLatest(f.source.At()) && !f.source.WantsHigh() {
		return 0
	}
	ctx, cancel := context.WithTimeout(ctx, archivePatience)
	defer cancel()

	var a *reader.Archive
	err := f.source.UseSettings(m.cfg.Backup.S3)
	if err == nil {
		a, err = f.source.Open(ctx, p, m.cfg.Backup.To)
	}
	if err != nil {
		fmt.Fprintf(p.Stderr, "Warning: cannot read the archive: %v. If the cluster was restored from it "+
			"in the last hours, this restore %s.\n", err, reader.RepeatsRevisions)
		return 0
	}
	return a.HighestRevision()
}

// warnOfScale warns of the scale of the revisions of a point ID, and keeps the warning for a result
// in JSON. first and mayHideHigh are as for reader.ExplainScale.
func (f *restoreFlags) warnOfScale(w io.Writer, m newMember, first int64, mayHideHigh bool) {
	remedy := "restore with --" + reader.HighFlag
	if f.keep {
		remedy += " instead of --keep-revisions"
	}
	f.scaleWarning = reader.ExplainScale(first, mayHideHigh, remedy)

	// Scripts that restore a single member parse both streams as JSON.
	if f.scaleWarning != "" && (f.format != command.FormatJSON || f.needsPointID(m)) {
		fmt.Fprintln(w, "Warning:", f.scaleWarning)
	}
}

// warnOfBumpedScale is warnOfScale for a finished restore without a point ID. It names only flags
// that etcdutl has too.
func (f *restoreFlags) warnOfBumpedScale(w io.Writer, first int64, mayHideHigh bool, now time.Time) {
	const high = true
	remedy := fmt.Sprintf("restore all members into empty directories with --bump-revision=%d --mark-compacted",
		reader.ChooseFileBump(first-int64(f.bump), 0, high, now))

	f.scaleWarning = reader.ExplainScale(first, mayHideHigh, remedy)
	if reader.IsHigh(first) && !reader.IsFresh(first, now) {
		f.scaleWarning += " If the cluster was restored since this file was saved, clients have seen higher " +
			"revisions: " + remedy
	}
	if f.scaleWarning != "" {
		fmt.Fprintln(w, "Warning:", f.scaleWarning)
	}
}
