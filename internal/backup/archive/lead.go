package archive

import (
	"errors"
	"slices"
	"time"
)

// MemberLog says how far the data of a stopped member reaches.
type MemberLog struct {
	Raft        uint64 // raft's ID of the cluster
	Index, Term uint64 // of the last entry in the raft log
	Committed   uint64 // the last entry that is known to be committed
	Revision    int64  // of the engine, which may not have applied the whole log
	Site        SiteNote
}

// Lead describes entries that an archive has and a member lacks. It is zero if there are none.
type Lead struct {
	Timeline string
	Last     Position // the last archived entry

	// Shared is a revision that the member is known to have. It may have a few more.
	Shared int64
}

// ChangesKeys reports whether the entries may have changed keys.
func (l Lead) ChangesKeys() bool { return l.Last.Revision != l.Shared }

// Compare tells whether the archive has entries that the log of a member lacks. If so, the Lead
// says how far they reach; otherwise it is zero. If the cluster has continued in a later timeline
// than the member's, the archive always counts as ahead.
//
// Compare uses only the names of objects, so it needs no key for an encrypted archive. It fails if
// the archive has no timeline that may belong to the member's cluster.
func (c *Catalog) Compare(log MemberLog) (Lead, error) {
	own := c.findOwn(log)
	if own == nil {
		return Lead{}, errors.New("the target has no backup of this cluster")
	}

	// The cluster may have been restored since, so follow the branches to its newest timeline. Skip
	// a branch if entries were still added to its predecessor after the branch began. Such a branch
	// belongs to a copy of the cluster.
	newest := own
	for _, l := range c.Timelines {
		if l.branchesOff(newest) && !newest.wentOnBeside(l) {
			newest = l
		}
	}

	// The log has the last archived entry if it reaches as far in the same term. It also has it if
	// it ends in a later term: archived entries are committed, so every later leader had them.
	last, _ := newest.Last()
	reachesAsFar := log.Term > last.Term || (log.Term == last.Term && log.Index >= last.Index)
	if newest == own && reachesAsFar {
		return Lead{}, nil
	}

	// sharedIndex is the last entry that log and archive certainly have in common. That is the end
	// of the log, unless a later timeline or a later term may have replaced its uncommitted
	// entries.
	sharedIndex := log.Index
	if newest != own || last.Term > log.Term {
		sharedIndex = log.Committed
	}

	// Find the highest revision that the member is known to have. log.Revision is that of the
	// engine, which may not have applied the whole log. So a segment that ends within the shared
	// entries can have a higher revision in its name.
	lead := Lead{Timeline: newest.ID, Last: last, Shared: log.Revision}
	for _, s := range own.Segments {
		if s.Index <= sharedIndex {
			lead.Shared = max(lead.Shared, s.Revision)
		}
	}
	return lead, nil
}

// findOwn returns a member's timeline: the newest one with its raft cluster ID. If there is none,
// it takes the oldest one whose ID is unknown (0), because early versions did not record the ID.
func (c *Catalog) findOwn(log MemberLog) *Timeline {
	var own *Timeline
	for _, l := range c.Timelines {
		isFallback := l.raft == 0 && own == nil
		if (l.raft == log.Raft || isFallback) && !l.IsOfOtherSite(log.Site) {
			own = l
		}
	}
	return own
}

// FindAbandoned returns the newest abandoned timeline that began before the given timeline, or
// nil if there is none. A timeline is abandoned if later timelines branch off from it, but it
// changed keys after the last of these branch points. A restore of an earlier state leaves such a
// timeline behind, and so does --force-new-cluster on a member that lagged.
//
// The archive does not show whether the later timeline has replaced the abandoned one, or is that
// of a test cluster. So neither of them counts as the newest, and the later one expires no object
// of the abandoned one. That ends when the later one has outlived it by abandonedAfter.
func (c *Cluster) FindAbandoned(timelineID string) *Timeline {
	var lastRan time.Time
	if own := findTimeline(c.Timelines, timelineID); own != nil {
		_, lastRan = own.lastKnown()
	}

	for _, l := range slices.Backward(c.Timelines) {
		// IDs are in the order in which timelines began.
		if l.ID < timelineID && c.isAbandoned(l, lastRan) {
			return l
		}
	}
	return nil
}

// isAbandoned reports whether l counts as abandoned at a time. See FindAbandoned.
func (c *Cluster) isAbandoned(l *Timeline, at time.Time) bool {
	if _, seen := l.lastKnown(); at.Sub(seen) > abandonedAfter {
		return false
	}

	// lastKept is the index of the last entry of l that a later timeline has. It is 0 if no
	// timeline branches off from l.
	var lastKept uint64
	for _, later := range c.Timelines {
		if later.branchesOff(l) {
			lastKept = max(lastKept, later.Before().Index)
		}
	}
	if lastKept == 0 {
		return false
	}

	// Only the revisions in the names of objects are known. If the revision rose within the segment
	// that has lastKept, that may have happened after this entry.
	var kept int64
	for _, s := range l.Segments {
		if s.Index <= lastKept {
			kept = max(kept, s.Revision)
		}
	}
	for _, f := range l.Fulls {
		if f.Index <= lastKept {
			kept = max(kept, f.Revision)
		}
	}
	return kept < l.HighestRevision()
}
