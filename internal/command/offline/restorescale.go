package offline

import (
	"fmt"
	"io"
	"time"

	"github.com/dolmen-io/dolmen/internal/command"
	"github.com/dolmen-io/dolmen/internal/command/backup"
)

// warnOfScale warns of the scale of the revisions of a point ID, and keeps the warning for a result
// in JSON. first is the revision at which the new cluster begins.
func (f *restoreFlags) warnOfScale(w io.Writer, m newMember, first int64) {
	remedy := "restore with --" + backup.HighFlag
	if f.keep {
		remedy += " instead of --keep-revisions"
	}
	f.scaleWarning = backup.ExplainScale(first, remedy)

	// Scripts that restore a single member parse both streams as JSON.
	if f.format != command.FormatJSON || f.needsPointID(m) {
		fmt.Fprintln(w, "Warning:", f.scaleWarning)
	}
}

// warnOfBumpedScale is warnOfScale for a finished restore without a point ID. It names only flags
// that etcdutl has too.
func (f *restoreFlags) warnOfBumpedScale(w io.Writer, first int64, now time.Time) {
	const high = true
	remedy := fmt.Sprintf("restore all members into empty directories with --bump-revision=%d --mark-compacted",
		backup.ChooseFileBump(first-int64(f.bump), high, now))

	f.scaleWarning = backup.ExplainScale(first, remedy)
	if backup.IsHigh(first) && !backup.IsFresh(first, now) {
		f.scaleWarning += " If the cluster was restored since this file was saved, clients have seen higher " +
			"revisions: " + remedy
	}
	fmt.Fprintln(w, "Warning:", f.scaleWarning)
}
