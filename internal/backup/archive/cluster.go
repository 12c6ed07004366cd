package archive

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/dolmen-io/dolmen/internal/scale"
)

// Cluster is the part of an archive that belongs to one cluster. A restored cluster is still the
// same one, with a timeline that branches off.
type Cluster struct {
	// ID is that of the timeline with which the cluster began.
	ID string

	// Label is its name for people, empty if it has none.
	Label string

	Timelines []*Timeline // oldest first
}

// Clusters groups the timelines of an archive by cluster. The oldest cluster is first.
func (c *Catalog) Clusters() []*Cluster {
	var all []*Cluster
	for i, id := range c.identifyTimelines() {
		k := slices.IndexFunc(all, func(known *Cluster) bool { return known.ID == id })
		if k < 0 {
			k, all = len(all), append(all, &Cluster{ID: id, Label: c.labels[id]})
		}
		all[k].Timelines = append(all[k].Timelines, c.Timelines[i])
	}
	return all
}

// ClusterOf returns the cluster to which a timeline belongs, nil if the archive does not have the
// timeline.
func (c *Catalog) ClusterOf(timeline string) *Cluster {
	all := c.Clusters()
	hasTimeline := func(cluster *Cluster) bool { return findTimeline(cluster.Timelines, timeline) != nil }
	if i := slices.IndexFunc(all, hasTimeline); i >= 0 {
		return all[i]
	}
	return nil
}

// identifyTimelines returns for each timeline the ID of its cluster.
//
// Usually the timeline's origin names the cluster. A timeline may have no origin, because early
// versions of Dolmen wrote none. It then belongs to the first of these clusters that exists:
//   - the cluster of a timeline that branches off from it
//   - the cluster of a timeline with the same raft cluster ID
//   - the only older cluster, if the timeline was restored (a restore changes the raft cluster ID)
//   - a new cluster, which gets the ID of the timeline
func (c *Catalog) identifyTimelines() []string {
	ids := make([]string, len(c.Timelines)) // "" as long as the cluster of a timeline is unknown
	for i, l := range c.Timelines {
		if l.Origin != nil {
			ids[i] = l.Origin.Cluster

			// The timeline from which l branches off belongs to the same cluster. This overrides
			// that timeline's own origin, if it has one.
			isParent := func(from *Timeline) bool { return from.ID == l.Origin.From.Timeline }
			if k := slices.IndexFunc(c.Timelines[:i], isParent); k >= 0 {
				ids[k] = ids[i]
			}
		}
	}

	// Assign the remaining timelines by their raft cluster ID, or else by their revisions.
	for i, l := range c.Timelines {
		if ids[i] != "" {
			continue
		}
		ids[i] = l.ID // unless it belongs to the cluster of another timeline

		// Look for an assigned timeline with the same raft cluster ID, first among the older ones.
		// Two unknown IDs (0) count as the same.
		//
		// If no timeline matches, l may have been restored. Very high revisions show a restore, but
		// not its source. So they help only if there is a single older cluster.
		olderClusters := slices.Compact(slices.Sorted(slices.Values(ids[:i])))
		isRestored := len(l.Fulls) > 0 && l.Fulls[0].Revision >= scale.High
		hasSameRaftID := func(k int) bool { return ids[k] != "" && c.Timelines[k].raft == l.raft }
		if k := findNearest(i, len(ids), hasSameRaftID); k >= 0 {
			ids[i] = ids[k]
		} else if isRestored && len(olderClusters) == 1 {
			ids[i] = olderClusters[0]
		}
	}
	return ids
}

// findNearest returns the last index before i that matches. If there is none, it returns the first
// one between i and n that does, or -1.
func findNearest(i, n int, matches func(int) bool) int {
	for k := i - 1; k >= 0; k-- {
		if matches(k) {
			return k
		}
	}
	for k := i + 1; k < n; k++ {
		if matches(k) {
			return k
		}
	}
	return -1
}

// readClusters reads the facts that identifyTimelines needs to assign a timeline without an origin
// to its cluster. An origin is missing if an early version wrote none, or if its object is lost.
// For each such timeline, readClusters sets Timeline.raft from the header of a segment. If the
// header has a copy of the origin, as most do, it sets Timeline.Origin too.
//
// It fails only if the target is unavailable or ctx has ended.
func (c *Catalog) readClusters(ctx context.Context, t Target) error {
	if len(c.Timelines) < 2 {
		return nil // there are no timelines to tell apart
	}

	for _, l := range c.Timelines {
		if l.Origin != nil {
			continue
		}

		// One header is enough. Try the newest readAttempts segments until one is readable. If
		// none is, l.raft stays 0 and l.Origin nil.
		newest := l.Segments[max(len(l.Segments)-readAttempts, 0):]
		for _, s := range newest {
			h, err := ReadSegmentHeader(ctx, t, s)
			// An ended ctx fails the call even if this read has succeeded.
			if errors.Is(err, ErrUnavailable) || ctx.Err() != nil {
				return fmt.Errorf("read the cluster from the header of %s: %w", s.Name(), err)
			}
			if err != nil {
				continue // the segment is damaged, or encrypted and the caller has no key
			}

			l.raft = h.Cluster
			if o, ok := parseOrigin(l.ID, h.Origin); ok {
				l.Origin = &o
			}
			break
		}
	}
	return nil
}

// readAttempts is how many segments of a timeline readClusters tries to read.
const readAttempts = 3

// findTimeline returns the timeline with an ID, nil if there is none.
func findTimeline(timelines []*Timeline, id string) *Timeline {
	if i := slices.IndexFunc(timelines, func(l *Timeline) bool { return l.ID == id }); i >= 0 {
		return timelines[i]
	}
	return nil
}

// history returns a timeline and the timelines that have led to it, oldest first. With onlyEnded it
// stops at the first timeline that may belong to a cluster that still runs, and leaves it out.
func (c *Cluster) history(timeline string, onlyEnded bool) []*Timeline {
	var timelines []*Timeline
	for l := findTimeline(c.Timelines, timeline); l != nil; {
		timelines = append(timelines, l)
		before := c.findBefore(l)
		if before != nil && onlyEnded && c.mayStillRun(before, l, timelines[0]) {
			break
		}
		l = before
	}
	slices.Reverse(timelines)
	return timelines
}

// signOfLifeTime is how long an idle cluster can take to show that it runs beside a copy of itself.
// It writes an End every ten minutes.
const signOfLifeTime = 10*time.Minute + 2*ClockTolerance

// mayStillRun reports whether the timeline l may belong to a running cluster, from which next was
// copied. current is next, or the timeline to which next has led.
func (c *Cluster) mayStillRun(l, next, current *Timeline) bool {
	_, now := current.lastKnown()
	return l.wentOnBeside(next) || isTooEarlyToTell(next, current) || c.isAbandoned(l, now)
}

// isTooEarlyToTell reports whether a restore began next, and its original may not have written a
// sign of life since. current is next, or the timeline to which next has led.
func isTooEarlyToTell(next, current *Timeline) bool {
	_, now := current.lastKnown()
	_, isRestored := next.branch()
	return isRestored && now.Sub(next.start()) < signOfLifeTime
}

// findBefore returns the timeline from which l branches off. It returns nil if there is none, or if
// the cluster no longer has that timeline.
func (c *Cluster) findBefore(l *Timeline) *Timeline {
	if from := l.Before(); from.Timeline != "" {
		if from.Timeline >= l.ID {
			return nil // the origin is wrong: a new timeline has a greater ID than all others
		}
		return findTimeline(c.Timelines, from.Timeline)
	}

	// A cluster has the ID of its first timeline, and that one branches off from no other.
	if isFirst := l.Origin != nil && l.Origin.Cluster == l.ID; isFirst {
		return nil
	}

	// The branch is unknown, because early versions of Dolmen did not record it. Assume that l
	// follows the newest earlier timeline that had ended when l began.
	for _, before := range slices.Backward(c.Timelines[:slices.Index(c.Timelines, l)]) {
		if !before.wentOnBeside(l) {
			return before
		}
	}
	return nil
}

// wentOnBeside reports whether entries were added to l after a later timeline of the same cluster
// had begun.
func (l *Timeline) wentOnBeside(later *Timeline) bool {
	index, seen := l.lastKnown()
	if later.continues(l) { // they have the same entries up to the branch
		return index > later.Before().Index
	}
	return seen.Sub(later.start()) > ClockTolerance
}

// branchesOff reports whether l begins with the data of the timeline before.
func (l *Timeline) branchesOff(before *Timeline) bool { return l.Before().Timeline == before.ID }

// continues reports whether l continues the raft log of the timeline before. It does not after a
// restore.
func (l *Timeline) continues(before *Timeline) bool {
	from, isRestored := l.branch()
	return from.Timeline == before.ID && !isRestored
}

// Choice selects a history, because an archive can have several. The zero value selects nothing,
// which is enough if only one history has the wanted state.
type Choice struct {
	// Cluster is the ID of a cluster, the beginning of such an ID, or a label.
	Cluster string

	// Timeline is the ID of a timeline. Other timelines are then ignored.
	Timeline string

	// Current is the ID of the timeline that a running cluster writes. States are then looked for
	// in the history of this cluster: in this timeline, and in those that have led to it.
	Current string

	// AllowMissing permits a plan for an earlier state if the wanted one cannot be restored.
	AllowMissing bool
}

// selectTimelines decides in which timelines to search for a wanted state. It returns a finding for
// each cluster that choice permits, with the timelines but no results yet. at is the time of the
// wanted state, or zero if the state is not given by a time. at matters only with choice.Current,
// which also overrides choice.Timeline.
func (c *Catalog) selectTimelines(choice Choice, at time.Time) ([]finding, error) {
	clusters, err := FindClusters(c.Clusters(), choice.Cluster)
	if err != nil {
		return nil, err
	}

	all := make([]finding, len(clusters))
	for i, cluster := range clusters {
		all[i] = finding{Cluster: cluster, timelines: cluster.Timelines}
		switch {
		case choice.Current != "":
			// Search only the history of the running cluster: its present timeline and those that
			// have led to it. If at is set, cutHistory keeps only the one that was current then.
			// The cluster's other timelines are not searched, but finding.addAbandoned needs them.
			const onlyEnded = false
			own := cluster.history(choice.Current, onlyEnded)
			all[i].timelines = cutHistory(own, at)
			all[i].otherTimelines = slices.DeleteFunc(slices.Clone(cluster.Timelines), func(l *Timeline) bool {
				return slices.Contains(own, l)
			})
		case choice.Timeline != "":
			all[i].timelines = slices.DeleteFunc(slices.Clone(cluster.Timelines), func(l *Timeline) bool {
				return l.ID != choice.Timeline
			})
		}
	}
	return all, nil
}

// cutHistory returns the timeline of a history that was current at a time: the last one that had
// begun, or else the oldest. If at is zero, it returns all.
func cutHistory(timelines []*Timeline, at time.Time) []*Timeline {
	if at.IsZero() {
		return timelines
	}
	for i, l := range slices.Backward(timelines) {
		if i == 0 || !l.start().After(at) {
			return []*Timeline{l}
		}
	}
	return nil
}

// FindClusters returns the cluster that a name means: its ID, its label, or the beginning of its
// ID. If the name is empty, it returns all clusters. The error lists the clusters if the name means
// none or several of them.
func FindClusters(all []*Cluster, name string) ([]*Cluster, error) {
	if name == "" {
		return all, nil
	}

	// Look for a whole ID or label first, and only then for the beginning of an ID.
	found := slices.DeleteFunc(slices.Clone(all), func(c *Cluster) bool { return c.ID != name && c.Label != name })
	if len(found) == 0 {
		found = slices.DeleteFunc(slices.Clone(all), func(c *Cluster) bool { return !strings.HasPrefix(c.ID, name) })
	}
	if len(found) == 1 {
		return found, nil
	}

	names := make([]string, len(all))
	for i, c := range all {
		names[i] = c.ID
		if c.Label != "" {
			names[i] += fmt.Sprintf(" (%s)", c.Label)
		}
	}
	if len(found) > 1 {
		return nil, fmt.Errorf("%q may mean several clusters of the archive; it has %s", name,
			strings.Join(names, ", "))
	}
	return nil, fmt.Errorf("the archive has no cluster %q; it has %s", name, strings.Join(names, ", "))
}

// branch returns the point from which the timeline branches off, zero if none is known, and whether
// it does so because of a restore.
func (l *Timeline) branch() (from PointID, isRestored bool) {
	if l.Origin != nil && l.Origin.From.Timeline != "" {
		return l.Origin.From, l.Origin.IsRestored
	}
	return l.continued, false
}

// Before returns the point from which the timeline branches off, zero if none is known.
func (l *Timeline) Before() PointID { from, _ := l.branch(); return from }

// findContinued sets Timeline.continued for each timeline that continues an earlier one, but has no
// origin that says so. Early versions began such a timeline when a wrong clock had put the end of
// the old timeline into the future. The first segment of the new timeline then has the last entry
// of the old one, which is how findContinued recognizes the pair.
func (c *Catalog) findContinued() {
	for i, l := range c.Timelines {
		if !l.mayContinueAny() {
			continue
		}

		for _, before := range slices.Backward(c.Timelines[:i]) {
			// A timeline can continue only a raft log with the same raft cluster ID.
			if index := before.findShared(l.Segments[0]); index != 0 && before.raft == l.raft {
				l.continued = PointID{Timeline: before.ID, Index: index}
				break
			}
		}
	}
}

// mayContinueAny reports whether only the first segment of l can tell which timeline it continues.
func (l *Timeline) mayContinueAny() bool {
	isFirst := l.Origin != nil && l.Origin.Cluster == l.ID
	isBranchKnown := l.Before().Timeline != ""
	return !isBranchKnown && !isFirst && len(l.Segments) > 0
}

// findShared returns the index of the last entry that l has in common with s, the first segment of
// a later timeline. It judges by the names of segments alone, and returns 0 if they show no common
// entry. The caller must also check that both timelines have the same raft cluster ID.
func (l *Timeline) findShared(s Segment) uint64 {
	i, found := slices.BinarySearchFunc(l.Segments, s.Index, func(own Segment, index uint64) int {
		return cmp.Compare(own.Index, index)
	})
	if found {
		// A segment of l ends at the same index. Term and checksum tell whether the entry is equal.
		if same := l.Segments[i]; same.Term == s.Term && same.Checksum == s.Checksum {
			return s.Index
		}
		return 0
	}

	// No segment of l ends where s ends. But s may contain the last entry of l and continue after
	// it.
	endsAfterTimeline := i > 0 && i == len(l.Segments)
	if !endsAfterTimeline {
		return 0
	}

	last := l.Segments[len(l.Segments)-1]
	if s.First > last.Index {
		return 0 // s begins only after the last entry of l
	}

	// s has an entry at l's last index, but the name of s describes only the last entry of s. So
	// the two entries cannot be compared. The rules below infer that they are equal, which is valid
	// only within one raft cluster. The caller's check does not prove that if both IDs are 0.
	if isRaftIDUnknown := l.raft == 0; isRaftIDUnknown {
		return 0
	}

	// If s ends in the same term as l, one leader has written both, so the entry is shared.
	//
	// A later term may come from --force-new-cluster, whose log need not have the last entry of l.
	// So it is accepted only if l ends at a later time than s. A wrong clock has then dated l in
	// the future, which made a new leader continue the same log in a new timeline.
	followsWrongClock := last.Term < s.Term && last.Time.After(s.Time)
	if last.Term == s.Term || followsWrongClock {
		return last.Index
	}
	return 0
}

// findNext returns the timeline that continues the raft log of l where l ends. It is nil if there
// is none, or if that one has no full snapshot yet.
func (l *Timeline) findNext(timelines []*Timeline) *Timeline {
	i := slices.IndexFunc(timelines, func(next *Timeline) bool {
		return next.continues(l) && !l.wentOnBeside(next) && len(next.Fulls) > 0
	})
	if i < 0 {
		return nil
	}
	return timelines[i]
}

// beginning returns the segments of l up to its first full snapshot. Without a full snapshot before
// them they can be replayed only after the timeline that l continues. The result is nil if l is
// nil.
func (l *Timeline) beginning() []Segment {
	if l == nil {
		return nil
	}
	n := slices.IndexFunc(l.Segments, func(s Segment) bool { return s.First > l.Fulls[0].Index })
	if n < 0 {
		n = len(l.Segments)
	}
	return l.Segments[:n]
}

// joinSpans extends the last range of each timeline if another timeline continues it. The segments
// with which the other one begins can be replayed only after this range, because no full snapshot
// precedes them there.
func (f *finding) joinSpans() {
	for i := range f.spans {
		s := &f.spans[i]
		if i+1 < len(f.spans) && f.spans[i+1].Timeline == s.Timeline {
			continue // it is not the last range of its timeline
		}

		s.next = s.findNext(f.Timelines)
		segments := newFollower(s.next.beginning(), s.To.Index)
		for next, found := segments.next(s.To); found; next, found = segments.next(s.To) {
			s.To = s.To.Extend(next.Position)
		}
	}
}

// Expired returns the names of the objects that retention removes. If keep is 0, nothing expires.
//
// All states in the retention period stay restorable. The period has the length keep. It ends at
// the time of the newest restorable state, so it does not move on while the backup is stalled. But
// it ends no later than until, because a wrong clock may have dated that state in the future. So
// until must be no later than the present.
//
// Some objects stay longer:
//   - the newest state that can be restored, and everything after it
//   - the last state and the newest segment of a timeline, until a later timeline has a restorable
//     state from before the retention period. Members recognise their archive by this segment.
//
// current is the timeline that the calling member writes, or empty. If it is given, only this
// timeline and those that have led to it expire. An older timeline that was still written after the
// next one began may belong to a cluster that still runs, such as the original of a copied cluster.
// So it is spared, together with those before it. An abandoned timeline (see FindAbandoned) is
// spared too, unless it has outlived the others.
//
// Where clocks disagreed, an object's age is taken from the clock that was most ahead, so that no
// object expires too early.
func (c *Cluster) Expired(keep time.Duration, until time.Time, current string) []string {
	timelines := c.Timelines
	if current != "" {
		const onlyEnded = true
		timelines = c.history(current, onlyEnded)
	}

	newestRestorable := findNewestRestorable(timelines)
	if keep <= 0 || newestRestorable.IsZero() {
		return nil // retention is off, or no state can be restored
	}

	// restorableFrom has the time of each timeline's first restorable state, zero if there is none.
	restorableFrom := make([]time.Time, len(timelines))

	// dated has the same timelines with the times of the clock that was most ahead. Use dated only
	// to compare times, and take object names from timelines: a name contains the time as it was
	// archived.
	dated := make([]*Timeline, len(timelines))
	for i, l := range timelines {
		dated[i] = l.datedBy(mostAhead, period{}) // period{} sets no bounds on the corrected times
		if len(l.Fulls) > 0 {
			restorableFrom[i] = dated[i].positionOf(dated[i].Fulls[0]).Time
		}
	}

	limit := earlier(until, newestRestorable).Add(-keep) // the start of the retention period
	var names []string
	for i, l := range timelines {
		if _, seen := l.lastKnown(); seen.Before(newestRestorable) && c.isAbandoned(l, newestRestorable) {
			continue
		}

		// A timeline expires as a whole if it ended before the limit, and a later one was
		// restorable before the limit.
		isReplaced := slices.ContainsFunc(restorableFrom[i+1:], func(t time.Time) bool {
			return !t.IsZero() && t.Before(limit)
		})
		if _, ended := dated[i].lastKnown(); isReplaced && ended.Before(limit) {
			names = l.appendAllNames(names)
			continue
		}
		names = l.appendExpired(names, dated[i], limit)
	}
	return names
}

// findNewestRestorable returns the time of the newest restorable state in all timelines, zero if
// there is none.
func findNewestRestorable(timelines []*Timeline) (newest time.Time) {
	for _, l := range timelines {
		for _, r := range l.Ranges() {
			newest = later(newest, r.To.Time)
		}
	}
	return newest
}

// appendExpired appends the names of the objects that are not needed to restore the timeline's
// states after limit. dated is l with its times corrected for clocks that disagreed (see datedBy).
// It supplies the times to compare with limit, and l supplies the names.
func (l *Timeline) appendExpired(names []string, dated *Timeline, limit time.Time) []string {
	// Restoring the states after the limit needs the newest trusted full snapshot from before the
	// limit, but no older objects.
	if f, last := dated.selectTrusted(func(f Full) bool { return !dated.positionOf(f).Time.After(limit) }); last > 0 {
		// The newest segment always stays, because members recognise their archive by it.
		allButNewest := l.Segments[:max(len(l.Segments)-1, 0)]
		names = l.appendSuperfluous(names, allButNewest, f.Index)
	}

	// An End records how far the timeline has reached. Those from before the limit expire, except
	// the newest one.
	for i, e := range l.Ends[:max(len(l.Ends)-1, 0)] {
		if dated.Ends[i].Time.Before(limit) {
			names = append(names, e.Name())
		}
	}
	return names
}

// appendAllNames appends the names of all objects of the timeline. The origin, which says to which
// cluster the timeline belongs, is removed last.
func (l *Timeline) appendAllNames(names []string) []string {
	last, _ := l.Last()
	names = l.appendSuperfluous(names, l.Segments, last.Index+1)
	for _, e := range l.Ends {
		names = append(names, e.Name())
	}
	if n := len(l.Clocks); n > 0 {
		names = append(names, l.Clocks[n-1].Name())
	}
	for _, n := range l.Sites {
		names = append(names, n.Name())
	}
	for _, s := range l.Suspicions {
		names = append(names, s.Name())
	}
	if l.Origin != nil {
		names = append(names, l.Origin.Name())
	}
	return names
}

// appendSuperfluous appends the names of the objects that are not needed to restore the states from
// index on. index is that of a full snapshot, or is after the timeline's last entry if no state is
// to stay. segments is l.Segments without those that the caller wants to keep in any case.
//
// The full snapshots are appended last. So an interrupted removal never takes a snapshot before the
// superfluous segments that follow it.
func (l *Timeline) appendSuperfluous(names []string, segments []Segment, index uint64) []string {
	for _, s := range segments {
		if s.Index <= index {
			names = append(names, s.Name())
		}
	}

	// A check is a checksum of the key space. The one at index stays, because it verifies the
	// snapshot.
	for _, check := range l.Checks {
		if check.Index < index {
			names = append(names, check.Name())
		}
	}

	for i, n := range l.Clocks {
		// A clock note applies up to the next one. So the last note stays, and another one is
		// superfluous only if its successor is before index.
		if i+1 < len(l.Clocks) && l.Clocks[i+1].Index < index {
			names = append(names, n.Name())
		}
	}

	for _, f := range l.Fulls {
		if f.Index < index {
			names = append(names, f.Name())
		}
	}
	return names
}

// IsWritten reports whether members still write a timeline of the cluster at the time now. They do
// if it has a recent sign of life, and no later timeline has taken its place since.
func (c *Cluster) IsWritten(l *Timeline, now time.Time) bool {
	seen := l.LastSeen()
	hasReplaced := func(next *Timeline) bool {
		if next.continues(l) { // a wrong clock may have dated l in the future
			return !l.wentOnBeside(next)
		}
		return next.ID > l.ID && !seen.After(next.start())
	}
	return now.Sub(seen) <= signOfLifeTime && !slices.ContainsFunc(c.Timelines, hasReplaced)
}

// LastSeen returns the last time at which a member is known to have written the timeline.
func (l *Timeline) LastSeen() time.Time { _, seen := l.lastKnown(); return seen }
