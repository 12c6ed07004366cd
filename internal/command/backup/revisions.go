package backup

import (
	"fmt"
	"slices"
	"time"
)

// RepeatsRevisions is the part of a warning that names the harm of revisions that are used twice.
const RepeatsRevisions = "hands out revisions again that clients may have seen, so that their watches can miss events"

// UseOnceNote is printed for a given point ID that is not known to have been used. A restored
// cluster may have left no trace of its run.
const UseOnceNote = "Note: use a point ID for one restore of the cluster only. If a cluster has already run from " +
	"this one, this restore " + RepeatsRevisions + "."

const (
	// revisionStep is the least that revisions are raised by. It is the number that etcd's
	// documentation recommends.
	revisionStep = 1_000_000_000

	// unarchived is a bound for the writes that clients have seen and the archive has not.
	unarchived = 100_000_000

	// revisionsPerSecond is more than a cluster can write. Until the year 2255 its product with the
	// Unix time is below 2^53, up to which programs that read numbers as floating point are exact.
	revisionsPerSecond = 1_000_000
)

// chooseBump returns by how much a restore raises the revisions, so that the new cluster begins
// above all revisions that clients have seen.
//
// The archive does not have the revisions of a cluster that was restored earlier and had no backup.
// By the rule below, they began at the Unix time of that restore times revisionsPerSecond, so those
// of a later restore are higher. The result is a multiple of revisionsPerSecond, which keeps the
// last digits of revisions.
func (a *Archive) chooseBump(revision int64, now time.Time) int64 {
	lowest := max(revision+revisionStep, a.highestRevision()+unarchived, now.Unix()*revisionsPerSecond)
	return bumpAbove(revision, lowest)
}

// bumpAbove returns the least multiple of revisionsPerSecond that raises a revision above lowest.
func bumpAbove(revision, lowest int64) int64 {
	return ((lowest-revision)/revisionsPerSecond + 1) * revisionsPerSecond
}

// highestRevision returns the highest revision in all timelines of the archive.
func (a *Archive) highestRevision() (highest int64) {
	for _, l := range a.Catalog.Lines {
		highest = max(highest, l.HighestRevision())
	}
	return highest
}

// ChooseFileBump is chooseBump for a snapshot file. Only the time tells two restores of a file
// apart, so the new cluster begins at the revision for now, unless the file is ahead of it.
func ChooseFileBump(revision int64, now time.Time) int64 {
	if lowest := now.Unix() * revisionsPerSecond; lowest > revision {
		return bumpAbove(revision, lowest)
	}
	return bumpAbove(revision, revision+revisionStep)
}

// IsAheadOfClock reports whether ChooseFileBump may have given an earlier restore of a revision the
// same or higher revisions than it gives one now. That is so for some minutes after a restore.
func IsAheadOfClock(revision int64, now time.Time) bool {
	return revision+revisionStep+revisionsPerSecond >= now.Unix()*revisionsPerSecond
}

// freshFor is how long the restores of all machines may take. An older point ID is probably that of
// an earlier restore.
const freshFor = time.Hour

// IsFresh reports whether the first revision of a restored cluster was chosen shortly before now.
func IsFresh(first int64, now time.Time) bool {
	return first > now.Add(-freshFor).Unix()*revisionsPerSecond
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
		fmt.Fprintf(a.Warnings, "Note: if the cluster went on after this state, this restore %s.\n", RepeatsRevisions)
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
	for _, l := range p.Cluster.Lines {
		if branchPoint := l.Before(); branchPoint == p.ID {
			return "this point was restored before, as timeline " + l.ID
		}
	}

	// The restored cluster begins at firstRevision, which was above all archived revisions when the
	// point ID was chosen. Look for the newest timeline that has reached it since.
	firstRevision := p.Revision + p.ID.Bump
	for _, l := range slices.Backward(p.Cluster.Lines) {
		if highest := l.HighestRevision(); highest >= firstRevision {
			return fmt.Sprintf("timeline %s has reached revision %d since this point ID was chosen", l.ID, highest)
		}
	}

	// An earlier restore has left no timeline if its cluster had no backup. The only hint is then
	// the ID's age. firstRevision shows that age, because chooseBump derives it from the clock.
	if !IsFresh(firstRevision, now) {
		return "this point ID is old, and may have been restored before"
	}
	return ""
}
