package archive

import (
	"fmt"
	"hash/fnv"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/dolmen-io/dolmen/internal/state/site"
)

const siteDir = "site"

// Roles that only an archive gives to a site.
const (
	// Detached is a standby whose source does not continue its data.
	Detached site.Role = "detached"
	// Replaced is a site that was abandoned without noting it. Only other timelines show that.
	Replaced site.Role = "replaced"
)

// Standing is the role in which one of two sites has written a timeline. It is zero for other
// clusters.
type Standing struct {
	Role site.Role `json:"role"`
	Fork int64     `json:"fork,omitempty"` // see site.Record
}

// IsAbandoned reports whether the data has gone on at the other site, without the changes after
// Fork.
func (s Standing) IsAbandoned() bool {
	return s.Role != "" && s.Role != site.Primary && s.Role != site.Standby
}

// String describes the site for people.
func (s Standing) String() string {
	text := "a " + string(s.Role) + " site"
	switch s.Role {
	case site.Drill:
		text = "a site in a drill"
	case Detached:
		text = "a standby that has stopped following"
	}
	if s.IsAbandoned() && s.Fork != 0 {
		text += fmt.Sprintf(", abandoned after revision %d", s.Fork)
	}
	return text
}

// SiteNote has the parts of a site.Record that tell the histories of two sites apart. It is an
// object without content, and the one with the highest Version counts.
type SiteNote struct {
	Timeline                string
	Version, Epoch, Lineage uint64
	Site                    uint64 // a hash of the record's ID
	Other                   uint64 // raft's ID of the other site
	Since                   time.Time
	Standing
}

// NewSiteNote returns the note for a record, or zero if the cluster is no site.
func NewSiteNote(timeline string, r *site.Record) SiteNote {
	if !r.Exists() {
		return SiteNote{}
	}
	id := fnv.New64a()
	_, _ = id.Write([]byte(r.ID)) // it never fails
	n := SiteNote{
		Timeline: timeline, Version: r.Version, Epoch: r.Epoch, Lineage: r.Lineage,
		Site: id.Sum64(), Other: r.Other.Cluster,
		Since: time.UnixMilli(int64(milliseconds(r.Since))).UTC(), Standing: Standing{r.Role, r.Fork},
	}
	if r.Role == site.Standby && !r.Follows() {
		n.Role = Detached
	}
	return n
}

// Updates reports whether n must be stored after last, the newest note of its timeline.
func (n SiteNote) Updates(last SiteNote) bool {
	if n.Role == Detached && last.IsAbandoned() {
		return false // the last note has the better reason
	}
	return n.Version > last.Version && (n.Standing != last.Standing || n.Epoch != last.Epoch || n.Other != last.Other)
}

// Name returns the name of the object.
func (n SiteNote) Name() string {
	numbers := joinNumbers(n.Version, n.Epoch, n.Lineage, n.Site, n.Other, milliseconds(n.Since), uint64(n.Fork))
	return timelinesDir + n.Timeline + "/" + siteDir + "/" + numbers + "." + string(n.Role)
}

// parseSiteNote parses the last part of SiteNote.Name.
func parseSiteNote(timeline, text string) (SiteNote, bool) {
	numbers, role, _ := strings.Cut(text, ".")
	roles := []site.Role{site.Primary, site.Standby, site.Fenced, site.Drill, Detached}
	isKnown := slices.Contains(roles, site.Role(role))
	var n [7]uint64
	if !isKnown || !splitName(numbers, "", n[:]) || n[5] > maxTime || n[6] > math.MaxInt64 {
		return SiteNote{}, false
	}
	return SiteNote{
		Timeline: timeline, Version: n[0], Epoch: n[1], Lineage: n[2], Site: n[3], Other: n[4],
		Since: time.UnixMilli(int64(n[5])).UTC(), Standing: Standing{site.Role(role), int64(n[6])},
	}, true
}

// LastSiteNote returns the newest note of the timeline, or zero.
func (l *Timeline) LastSiteNote() SiteNote {
	if len(l.Sites) == 0 {
		return SiteNote{}
	}
	return l.Sites[len(l.Sites)-1]
}

// StandbyUntil reports whether the timeline's site was a standby at a time. until is when it got
// another role, or else the time of the last archived entry.
func (l *Timeline) StandbyUntil(at time.Time) (until time.Time, wasStandby bool) {
	if len(l.Segments) > 0 {
		until = l.Segments[len(l.Segments)-1].Time
	}
	for _, n := range slices.Backward(l.Sites) {
		isStandby := n.Role == site.Standby || n.Role == Detached
		if !n.Since.After(at) {
			return until, isStandby
		}
		if !isStandby {
			until = n.Since
		}
	}
	return until, false
}

// IsOfOtherSite reports whether the timeline is not that of the cluster whose record has the note
// own. Two sites can have the same IDs in raft.
func (l *Timeline) IsOfOtherSite(own SiteNote) bool {
	last := l.LastSiteNote()
	if last.Site != 0 && own.Site != 0 {
		return last.Site != own.Site
	}
	return last.Lineage != own.Lineage // a source may have no record, but then it has no copy either
}

// StandingOf returns the last standing of a timeline.
func (c *Catalog) StandingOf(timeline string) Standing {
	l := findTimeline(c.Timelines, timeline)
	if l == nil {
		return Standing{}
	}
	own := l.LastSiteNote()
	if own.IsAbandoned() {
		return own.Standing
	}

	standing := own.Standing
	for _, other := range c.Timelines {
		for _, n := range other.Sites {
			// A site that is lost in a disaster cannot write that the other one has taken over.
			hasTakenOver := n.Role == site.Primary && n.Fork != 0 && n.Epoch > own.Epoch && n.Site != own.Site
			if hasTakenOver && n.Other == l.raft && l.start().Before(n.Since) {
				return Standing{Replaced, n.Fork}
			}
			if other.continues(l) && n.Lineage != own.Lineage {
				standing = Standing{Role: Replaced}
			}
		}
	}
	return standing
}

// cutAtJumps shortens each span whose site has jumped over the wanted revision, in a drill or a
// take-over. The other site has given that number to another state. Error: foldError.
func (f *finding) cutAtJumps(until Until) error {
	if until.Revision == 0 {
		return nil
	}
	if err := f.requireUnfolded(until); err != nil {
		return err
	}

	for i := range f.spans {
		if last, isSkipped := f.spans[i].findJumpOver(until); isSkipped {
			s := &f.spans[i]
			s.To, s.next, s.endsAtJump = last, nil, true
		}
	}
	return nil
}

// findJumpOver returns the last known position before a jump over the wanted revision. Any other
// entry adds at most one revision, so the names of two segments show a jump between them.
func (s *span) findJumpOver(until Until) (last Position, isSkipped bool) {
	if len(s.Sites) == 0 || until.IsBefore(s.From) {
		return Position{}, false
	}
	last, next := s.From, Position{}
	for _, segment := range s.Segments {
		switch {
		case segment.Revision == 0 || segment.Index <= last.Index || segment.Index > s.To.Index:
		case !until.IsBefore(segment.Position):
			last = segment.Position
		case next.Index == 0:
			next = segment.Position
		}
	}
	if next.Index <= last.Index {
		return Position{}, false
	}

	entries := int64(next.Index - last.Index)
	highestBeforeJump, lowestAfterJump := last.Revision+entries, next.Revision-entries
	for _, n := range s.Sites { // the segment may have revisions before the jump
		if n.Fork <= highestBeforeJump {
			last.Revision = max(last.Revision, n.Fork)
		}
	}
	return last, last.Revision < until.Revision && until.Revision < lowestAfterJump
}

// refuseAbandoned returns an AmbiguousError if the user may not mean the span s that f has found.
// That is so in three cases:
//   - It lacks the last changes of an earlier timeline, see Cluster.FindAbandoned, and the user asks
//     for a time or the newest state. A revision names its timeline.
//   - It was restored so recently that an idle original may not have shown yet that it still runs.
//   - It is the newest state of an abandoned site, which the user has not chosen. The other site's
//     history may be in another archive.
func (c *Catalog) refuseAbandoned(f *finding, s span, until Until, choice Choice) error {
	if until.Revision != 0 || choice.Timeline != "" || choice.Current != "" {
		return nil
	}
	if earlier := f.FindAbandoned(s.ID); earlier != nil {
		return newTestClusterError(f.Cluster, earlier, s,
			"a restore or --force-new-cluster has left changes of an earlier timeline behind")
	}
	if original := f.findBefore(s.Timeline); original != nil && isTooEarlyToTell(s.Timeline, s.Timeline) {
		if _, seen := original.lastKnown(); c.listedAt.Sub(seen).Abs() < signOfLifeTime {
			return newTestClusterError(f.Cluster, original, s,
				"so soon after a recovery, the archive cannot show whether the original cluster still runs")
		}
	}

	standing := c.StandingOf(s.ID)
	if !until.isNewest() || choice.Cluster != "" || !standing.IsAbandoned() {
		return nil
	}
	return &AmbiguousError{
		Candidates: []Candidate{{Choice: Choice{Timeline: s.ID}, Cluster: f.Cluster, Timeline: s.ID, Last: s.To}},
		text: fmt.Sprintf("the newest state here is that of %v; use the backup of the other site, or choose it anyway:"+
			"\n  --line=%s", standing, s.ID),
	}
}
