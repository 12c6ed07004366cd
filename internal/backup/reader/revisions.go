package reader

import (
	"fmt"
	"slices"
	"time"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/scale"
)

// RepeatsRevisions is the part of a warning that names the harm of revisions that are used twice.
const RepeatsRevisions = "hands out revisions again that clients may have seen, so their watches can miss events"

// UseOnceNote is printed for a given point ID that is not known to have been used. A restored
// cluster may have left no trace of its run.
const UseOnceNote = "Note: use this point ID on all machines, but not for a later restore. If a cluster has " +
	"already run from it, this restore " + RepeatsRevisions + "."

// chooseBump returns by how much a restore raises the revisions, so that the new cluster begins
// above all revisions that clients have seen: scale.Step above the highest known one, or at the
// revision that the scale has for now. The latter covers a cluster that was restored earlier and
// had no backup.
func (a *Archive) chooseBump(revision int64, now time.Time) int64 {
	known := max(revision, a.HighestRevision())
	s := scale.Of(known)
	if a.WantsHigh {
		s = scale.Of(scale.High)
	}
	return s.BumpAbove(revision, max(known+scale.Step, s.RevisionAt(now)))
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
// apart, so the new cluster begins at the revision for now, unless the file is ahead of it.
func ChooseFileBump(revision, archived int64, now time.Time) int64 {
	known := max(revision, archived)
	s := scale.Of(known)
	if lowest := s.RevisionAt(now); lowest > known {
		return s.BumpAbove(revision, lowest)
	}
	return s.BumpAbove(revision, known+scale.Step)
}

// IsAheadOfClock reports whether ChooseFileBump may have given an earlier restore of a revision the
// same or higher revisions than it gives one now. That is so for some hours after a restore.
func IsAheadOfClock(revision int64, now time.Time) bool {
	s := scale.Of(revision)
	return revision+scale.Step+s.PerSecond >= s.RevisionAt(now)
}

// freshFor is how long the restores of all machines may take. An older point ID is probably that of
// an earlier restore.
const freshFor = time.Hour

// IsFresh reports whether the first revision of a restored cluster was chosen shortly before now.
func IsFresh(first int64, now time.Time) bool {
	return first > scale.Of(first).RevisionAt(now.Add(-freshFor))
}

// FreshID returns the ID of the same state as p, with the bump that a restore would choose now.
func (a *Archive) FreshID(p *Point, now time.Time) archive.PointID {
	fresh := p.ID
	fresh.Bump = a.chooseBump(p.Revision, now)
	return fresh
}

// ExplainUse returns how timelines show that a restore with a point ID would repeat revisions, or
// "" if they do not. first is the revision at which that restore begins, which was above all
// archived ones when the ID was chosen. The ID must raise the revisions.
func ExplainUse(timelines []*archive.Timeline, id string, first int64) string {
	for _, l := range timelines {
		if l.Before().String() == id {
			return "this point was restored before, as timeline " + l.ID
		}
	}
	for _, l := range slices.Backward(timelines) {
		if highest := l.HighestRevision(); highest >= first {
			return fmt.Sprintf("timeline %s has reached revision %d since this point ID was chosen", l.ID, highest)
		}
	}
	return ""
}

// WarnOfUsedRevisions tells the operator if a cluster that is restored from p may reuse revisions,
// although ExplainUse has found no sign of that. An earlier restore has left none if its cluster
// had no backup. isGivenID is true if the operator has supplied the ID.
func (a *Archive) WarnOfUsedRevisions(p *Point, isGivenID bool, now time.Time) {
	switch {
	case p.ID.Bump == 0:
		fmt.Fprintf(a.Warnings, "Note: if the cluster kept running after this state, this restore %s.\n",
			RepeatsRevisions)
	case !IsFresh(p.Revision+p.ID.Bump, now): // chooseBump derives the first revision from the clock
		fmt.Fprintf(a.Warnings, "Warning: this point ID lacks its last digits, or is old and may have been restored "+
			"before. Unless this machine completes that restore, it %s. "+
			"For a new restore, give all machines the fresh ID --at=%s\n", RepeatsRevisions, a.FreshID(p, now))
	case isGivenID:
		fmt.Fprintln(a.Warnings, UseOnceNote)
	}
}

// ExplainScale returns the warning for a restored cluster that begins at the revision first, or ""
// if there is no reason for one.
func ExplainScale(first int64) string {
	if first < scale.Inexact {
		return ""
	}
	return "revisions are above 10^14, so clients in Lua, such as APISIX, can miss events. " +
		"To lower them, move the keys to a new cluster with \"dolmen export\" and \"dolmen import\"."
}
