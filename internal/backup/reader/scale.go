package reader

import (
	"time"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
)

// scale gives each second a revision, at which a cluster begins that is restored then. The scale
// rises faster than clusters write on average. So a restore lands above the revisions of an earlier
// one, even if that has left no trace.
type scale struct {
	epoch     int64 // the Unix time of revision 0
	perSecond int64
}

// usualScale begins with the year 2026, and stays below inexactRevision until 2057.
func usualScale() scale { return scale{epoch: 1_767_225_600, perSecond: 100_000} }

// highScale is the time in microseconds since 1970, which earlier versions used for all restores.
func highScale() scale { return scale{perSecond: 1_000_000} }

// inexactRevision is the first revision with 15 digits. lua-cjson, the JSON encoder of OpenResty
// and APISIX, rounds numbers to 14.
const inexactRevision = 1e14

// IsHigh reports whether a revision is on the high scale.
func IsHigh(revision int64) bool { return revision >= archive.HighRevision }

// scaleOf returns the scale for a cluster whose clients have seen a revision. A cluster never
// leaves the high scale, because its revisions would go down.
func scaleOf(seen int64) scale {
	if IsHigh(seen) {
		return highScale()
	}
	return usualScale()
}

// revisionAt returns the revision for a time. It is negative before the epoch.
func (s scale) revisionAt(t time.Time) int64 { return (t.Unix() - s.epoch) * s.perSecond }

// bumpAbove returns the least multiple of s.perSecond that raises a revision above lowest. Such a
// bump keeps the last digits of revisions.
func (s scale) bumpAbove(revision, lowest int64) int64 {
	return ((lowest-revision)/s.perSecond + 1) * s.perSecond
}

// ExplainScale returns the warning for a restored cluster that begins at the revision first, or ""
// if there is no reason for one.
func ExplainScale(first int64) string {
	if first < inexactRevision {
		return ""
	}
	return "revisions are above 10^14, so clients in Lua, such as APISIX, can miss events. " +
		"To lower them, move the keys to a new cluster with \"dolmen export\" and \"dolmen import\"."
}
