package archive

import (
	"errors"
	"slices"
)

// MemberLog says how far the data of a stopped member reaches.
type MemberLog struct {
	Raft        uint64 // raft's ID of the cluster
	Index, Term uint64 // of the last entry in the raft log
	Committed   uint64 // the last entry that is known to be committed
	Revision    int64  // of the engine, which may not have applied the whole log
}

// Lead describes entries that an archive has and a member lacks. It is zero if there are none.
type Lead struct {
	Line string
	Last Position // the last archived entry

	// Shared is a revision that the member is known to have. It may have a few more.
	Shared int64
}

// ChangesKeys reports whether the entries may have changed keys.
func (l Lead) ChangesKeys() bool { return l.Last.Revision != l.Shared }

// Compare returns the entries that the archive has beyond the log of a member. It uses only the
// names of objects, so it needs no key for an encrypted archive. It fails if the archive has no
// timeline of the member's cluster.
func (c *Catalog) Compare(log MemberLog) (Lead, error) {
	// Find the newest timeline with the member's raft cluster ID.
	var own *Line
	for _, l := range c.Lines {
		if l.raft == log.Raft || l.raft == 0 && own == nil { // early versions wrote no origin
			own = l
		}
	}
	if own == nil {
		return Lead{}, errors.New("the target has no backup of this cluster")
	}

	// The cluster may have been restored since. A timeline belongs to a copy if it began while the
	// member's own timeline continued.
	newest := own
	for _, l := range c.Lines {
		if l.branchesOff(newest) && !newest.wentOnBeside(l) {
			newest = l
		}
	}

	// Archived entries are committed. So the log has all of them if it ends in a later term. If it
	// ends in an earlier one, or if a later timeline follows, its uncommitted entries may have been
	// replaced. shared is the last entry that log and archive certainly have in common.
	last, _ := newest.Last()
	shared := log.Index
	switch {
	case newest != own, last.Term > log.Term:
		shared = log.Committed
	case last.Term < log.Term, last.Index <= log.Index:
		return Lead{}, nil
	}

	lead := Lead{Line: newest.ID, Last: last, Shared: log.Revision}
	for _, s := range own.Segments {
		if s.Index <= shared {
			lead.Shared = max(lead.Shared, s.Revision)
		}
	}
	return lead, nil
}

// FindAbandoned returns the newest abandoned timeline before the given one, nil if there is none. A
// timeline is abandoned if no later timeline has its last changes of keys. A restore of an earlier
// state leaves such a timeline behind, and so does --force-new-cluster on a member that lagged.
func (c *Cluster) FindAbandoned(line string) *Line {
	for _, l := range slices.Backward(c.Lines) {
		if l.ID >= line {
			continue
		}
		var kept uint64 // the last entry of l that a later timeline has
		for _, later := range c.Lines {
			if later.branchesOff(l) {
				kept = max(kept, later.Before().Index)
			}
		}

		// Names have revisions only for the ends of segments. So take the first segment that
		// reaches kept and has a known revision. A higher revision in l proves that keys changed
		// after the branch.
		i := slices.IndexFunc(l.Segments, func(s Segment) bool { return s.Index >= kept && s.Revision != 0 })
		if kept != 0 && i >= 0 && l.Segments[i].Revision < l.HighestRevision() {
			return l
		}
	}
	return nil
}
