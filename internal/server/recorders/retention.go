package recorders

import (
	"time"

	"github.com/dolmen-io/dolmen/internal/audit"
	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
)

// followRetention sets the audit log's retention in next, which follows had. As for the backup, a
// shorter one counts only after a week, so that a lost setting deletes nothing.
func followRetention(next *datadir.Recorders, had datadir.Recorders, a *config.Audit, now time.Time) {
	next.AuditRetention = had.AuditRetention
	if a.IsOn() && a.Path != config.AuditStdout {
		next.AuditRetention = datadir.AuditRetention{
			IsKnown: true, MaxAge: a.MaxAge, MaxBackups: a.MaxBackups, Keep: a.Keep,
		}

		// Releases up to 1.6 have recorded no retention. If this one would delete several of their
		// files at once, theirs was longer, and counts as unlimited.
		file := audit.File{Path: a.Path, MaxAge: int(a.MaxAge), MaxBackups: int(a.MaxBackups), Keep: a.Keep}
		had.AuditRetention.IsKnown = had.AuditRetention.IsKnown || len(file.ListOld(now)) > 1
	}

	wanted := next.AuditRetention
	longer, until := longerOf(wanted, had.AuditRetention), now.Add(archive.ShorteningDelay).Unix()
	if longer == wanted { // nothing has become shorter, so no new week begins
		until = had.LongerUntil
	}
	if now.Unix() < had.LongerUntil {
		longer = longerOf(longer, had.LongerRetention)
	}
	if longer != wanted {
		next.LongerRetention, next.LongerUntil = longer, until
	}
}

// longerOf returns a retention that deletes no file which a or b keeps.
func longerOf(a, b datadir.AuditRetention) datadir.AuditRetention {
	higherLimit := func(x, y uint) uint {
		if x == 0 || y == 0 { // no limit
			return 0
		}
		return max(x, y)
	}
	if b.IsKnown {
		a.MaxAge, a.MaxBackups = higherLimit(a.MaxAge, b.MaxAge), higherLimit(a.MaxBackups, b.MaxBackups)
		a.Keep = max(a.Keep, b.Keep)
	}
	return a
}
