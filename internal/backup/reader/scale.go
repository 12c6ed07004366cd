package reader

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/base/release"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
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

// HighFlag is the name of the flag that chooses a point ID on the high scale.
const HighFlag = "high-revisions"

// MayHideHighScale reports whether clients of a point's cluster may have seen revisions on the high
// scale that the archive does not show. A build before 1.0 may have restored the cluster, and the
// restored one may have written to no archive, or to another. That is ruled out if 1.0 or later has
// written the cluster's newest segment, because its clients then had the archived revisions.
func (a *Archive) MayHideHighScale(ctx context.Context, p *Point) bool {
	for _, l := range slices.Backward(p.Cluster.Timelines) {
		if len(l.Segments) > 0 {
			h, err := archive.ReadSegmentHeader(ctx, a.Target, l.Segments[len(l.Segments)-1])
			return err != nil || h == nil || !release.IsNumbered(h.Program)
		}
	}
	return true
}

// FileMayHideHighScale is MayHideHighScale for a snapshot file. Only a file that was saved from a
// member of 1.0 or later rules such a restore out.
func FileMayHideHighScale(path string) bool { return etcdfile.SavedFrom(files.OS(), path) == "" }

// ExplainScale returns the warning for a restored cluster that begins at the revision first, or ""
// if there is no reason for one. mayHideHigh is the result of MayHideHighScale. remedy says how to
// restore on the high scale.
func ExplainScale(first int64, mayHideHigh bool, remedy string) string {
	var warnings []string
	if first >= inexactRevision {
		warnings = append(warnings, "revisions are above 10^14, so clients in Lua, such as APISIX, can miss events. "+
			"docs/backup.md#high-revisions says how to lower them.")
	}
	if mayHideHigh && !IsHigh(first) {
		warnings = append(warnings, "if Dolmen before 1.0 has restored this cluster, clients may have seen "+
			"revisions of 16 digits, and would miss events at lower ones. Only in that case, "+remedy)
	}
	return strings.Join(warnings, " Also, ")
}
