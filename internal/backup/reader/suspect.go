package reader

import (
	"errors"
	"fmt"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/replay"
)

// reportSuspect records in p whether its replay begins at a suspect full snapshot, and warns of
// that. Such data may well be right, and may be all that is left, so it is refused only on request.
func (a *Archive) reportSuspect(p *Point, plan *archive.Plan) error {
	if p.IsSuspect = plan.IsSuspect(); !p.IsSuspect {
		return nil
	}
	doubt := fmt.Sprintf("this state may have wrong data: it builds on the full snapshot of member %x at revision %d, "+
		"and a comparison has put that member's data in doubt", plan.Full.Member, plan.Full.Revision)
	return a.reportDoubt(doubt, "No trusted snapshot leads to this state, so check the keys.")
}

// reportOtherRevision is reportSuspect for a replay that has not ended at the named revision. Segments
// have the revisions of their writer, which are wrong if it lacked a write.
func (a *Archive) reportOtherRevision(p *Point, restored *replay.Point) error {
	if !p.isByRevision || restored.Revision == p.Revision {
		return nil
	}
	p.IsSuspect = true
	doubt := fmt.Sprintf("this state has revision %d instead of %d, because the members that wrote the archive "+
		"had different revisions", restored.Revision, p.Revision)
	return a.reportDoubt(doubt, "Check the keys, or give a time instead.")
}

// reportDoubt prints a warning, or returns an error if the user would not see that.
func (a *Archive) reportDoubt(doubt, advice string) error {
	if a.RefusesSuspect {
		return errors.New(doubt + "; to read it anyway, use the command line")
	}
	fmt.Fprintf(a.Warnings, "Warning: %s. %s\n", doubt, advice)
	return nil
}

// fallBackOnAvoided reports whether a plan has failed with err at an object that a replay from the
// newer, suspect full snapshot may do without. If so, later plans begin no earlier than that one.
func (a *Archive) fallBackOnAvoided(plan *archive.Plan, err error) bool {
	var damaged *replay.ObjectError
	lacksSegment := errors.As(err, &damaged) && !damaged.Full && damaged.Before.Index < plan.Avoided
	if plan.Avoided == 0 || !lacksSegment && !errors.Is(err, archive.ErrOtherKey) {
		return false
	}
	fmt.Fprintf(a.Warnings, "Warning: %v; trying a later full snapshot\n", err)
	return a.skip(plan.Timeline, func(f archive.Full) bool { return f.Index < plan.Avoided })
}

// explainWriters completes the error for a replay from one member's full snapshot that differs from
// another member's newer one. The archive does not tell which of the two was right.
func explainWriters(p *Point, older, newer *archive.Full, err error) error {
	before := p.ID
	before.Index = newer.Index - 1
	return fmt.Errorf("%w\nThe full snapshots of two members disagree, so one of them probably had wrong data.\n"+
		"If that was member %x, the states from revision %d on are not affected: restore this one with --at=%s\n"+
		"If it was member %x, replace it and run \"dolmen backup now\". The last state before its snapshot is --at=%s",
		err, older.Member, newer.Revision, p.ID, newer.Member, before)
}
