package reader

import (
	"fmt"
	"slices"
	"time"
)

// RepeatsRevisions is the part of a warning that names the harm of revisions that are used twice.
const RepeatsRevisions = "hands out revisions again that clients may have seen, so their watches can miss events"

// UseOnceNote is printed for a given point ID that is not known to have been used. A restored
// cluster may have left no trace of its run.
const UseOnceNote = "Note: use this point ID on all machines, but not for a later restore. If a cluster has " +
	"already run from it, this restore " + RepeatsRevisions + "."

// revisionStep is a bound for the writes that clients have seen and a backup has not. It is the
// number that etcd's documentation recommends.
const revisionStep = 1_000_000_000

// chooseBump returns by how much a restore raises the revisions, so that the new cluster begins
// above all revisions that clients have seen: revisionStep above the highest known one, or at the
// revision that the scale has for now. The latter covers a cluster that was restored earlier and
// had no backup.
func (a *Archive) chooseBump(revision int64, now time.Time) int64 {
	known := max(revision, a.HighestRevision())
	s := scaleOf(known)
	if a.WantsHigh {
		s = highScale()
	}
	return s.bumpAbove(revision, max(known+revisionStep, s.revisionAt(now)))
}

// HighestRevision returns the highest revision that the timelines of the archive are known to have
// reached. A restored cluster may have archived only its origin, which has the bump.
func (a *Archive) HighestRevision() (highest int64) {
	for _, l := range a.Catalog.Timelines {
		highest = max(highest, l.HighestRevision(), l.Before().Bump)
	}
	return highest
}

// ChooseFileBump is chooseBump for a snapshot file. archived is the highest revision in the
// cluster's archive, 0 if that is unknown. Otherwise only the time tells two restores of a file
// apart, so the new cluster begins at the revision for now, unless the file is ahead of it. high
// demands the high scale.
func ChooseFileBump(revision, archived int64, high bool, now time.Time) int64 {
	known := max(revision, archived)
	s := scaleOf(known)
	if high {
		s = highScale()
	}
	if lowest := s.revisionAt(now); lowest > known {
		return s.bumpAbove(revision, lowest)
	}
	return s.bumpAbove(revision, known+revisionStep)
}

// IsAheadOfClock reports whether ChooseFileBump may have given an earlier restore of a revision the
// same or higher revisions than it gives one now. That is so for some hours after a restore.
func IsAheadOfClock(revision int64, now time.Time) bool {
	s := scaleOf(revision)
	return revision+revisionStep+s.perSecond >= s.revisionAt(now)
}

// RefuseLowID returns the error for a point ID that contradicts HighFlag. high is an ID of the same
// state on the high scale.
func RefuseLowID(high fmt.Stringer) error {
	return fmt.Errorf("a point ID fixes the revisions, so --%s needs another one: give all machines --at=%s",
		HighFlag, high)
}

// freshFor is how long the restores of all machines may take. An older point ID is probably that of
// an earlier restore.
const freshFor = time.Hour

// IsFresh reports whether the first revision of a restored cluster was chosen shortly before now.
func IsFresh(first int64, now time.Time) bool {
	return first > scaleOf(first).revisionAt(now.Add(-freshFor))
}

// WarnOfUsedRevisions tells the operator if a cluster that is restored from p may reuse revision
// numbers that clients have already seen. It prints the first of these that applies:
//
//   - a note, if the restore does not raise the revisions;
//   - a warning, if the ID of p may have been restored before. The warning offers a fresh ID, which
//     restores the same data at higher revisions;
//   - UseOnceNote, if the operator has supplied the ID (isGivenID).
//
// It does not refuse the restore, because a correct one can look like a repeated one. All machines
// of a cluster are restored from the same point ID, and the first machines may already archive new
// revisions before the last machine is restored.
func (a *Archive) WarnOfUsedRevisions(p *Point, isGivenID bool, now time.Time) {
	freshID := p.ID // the same data, but with the bump that a restore would choose now
	freshID.Bump = a.chooseBump(p.Revision, now)

	if p.ID.Bump == 0 { // the restore does not raise the revisions
		fmt.Fprintf(a.Warnings, "Note: if the cluster kept running after this state, this restore %s.\n",
			RepeatsRevisions)
		return
	}

	reason := explainUsedRevisions(p, now)
	switch {
	case reason != "":
		fmt.Fprintf(a.Warnings, "Warning: %s. Unless this machine completes that restore, it %s. "+
			"For a new restore, give all machines the fresh ID --at=%s\n", reason, RepeatsRevisions, freshID)
	case isGivenID:
		fmt.Fprintln(a.Warnings, UseOnceNote)
	}
}

// explainUsedRevisions returns the strongest reason to believe that a cluster which is restored
// from p would repeat revisions, or "" if there is none. Call it only if p.ID.Bump is not 0: all
// three checks assume that the restore raises the revisions.
func explainUsedRevisions(p *Point, now time.Time) string {
	// A timeline that branches off at this point ID, with the same bump, proves an earlier restore.
	for _, l := range p.Cluster.Timelines {
		if branchPoint := l.Before(); branchPoint == p.ID {
			return "this point was restored before, as timeline " + l.ID
		}
	}

	// The restored cluster begins at firstRevision, which was above all archived revisions when the
	// point ID was chosen. Look for the newest timeline that has reached it since.
	firstRevision := p.Revision + p.ID.Bump
	for _, l := range slices.Backward(p.Cluster.Timelines) {
		if highest := l.HighestRevision(); highest >= firstRevision {
			return fmt.Sprintf("timeline %s has reached revision %d since this point ID was chosen", l.ID, highest)
		}
	}

	// An earlier restore has left no timeline if its cluster had no backup. The only hint is then
	// the ID's age. firstRevision shows that age, because chooseBump derives it from the clock.
	if !IsFresh(firstRevision, now) {
		return "this point ID lacks its last digits, or is old and may have been restored before"
	}
	return ""
}
