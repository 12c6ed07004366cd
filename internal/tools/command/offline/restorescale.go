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

// readOwnArchive returns the archive of the member's --backup-to, which shows earlier restores. The
// result is nil if there is none, or if it cannot be read.
func (f *restoreFlags) readOwnArchive(ctx context.Context, p *command.Process, m newMember) *reader.Archive {
	if m.cfg.Backup.To == "" {
		return nil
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
		return nil
	}
	return a
}

// warnOfScale warns if the first revision of the restored cluster is too high for some clients, and
// keeps the warning for a result in JSON.
func (f *restoreFlags) warnOfScale(w io.Writer, m newMember, first int64) {
	f.scaleWarning = reader.ExplainScale(first)

	// Scripts that restore a single member parse both streams as JSON.
	if f.scaleWarning != "" && (f.format != command.FormatJSON || f.needsPointID(m)) {
		fmt.Fprintln(w, "Warning:", f.scaleWarning)
	}
}
