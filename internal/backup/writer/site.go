package writer

import (
	"context"
	"errors"
	"time"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
)

// A replay cannot apply the entry that replaces a standby's data by a copy of its source. So no
// segment has that entry: a timeline ends before it, and the next one begins after it.

var (
	errNoCopy = errors.New("this standby has no copy of its source yet, and so nothing to archive")
	errCopied = errors.New("a copy of the source has replaced the data meanwhile")
)

// awaitFirstCopy takes the place of a round while a standby is empty.
func (a *Archiver) awaitFirstCopy(now time.Time) {
	a.round.firstBegan = now // the wait does not count as lag
	answerAll(a.fulls.waiting, fullResult{err: errNoCopy})
	a.fulls.waiting = nil
}

// beforeCopy returns the part of a run before the first entry that installs a copy.
func (r Run) beforeCopy() Run {
	for i := range r.Entries {
		if r.Entries[i].InstallsCopy() {
			return r.Before(r.Entries[i].Index)
		}
	}
	return r
}

// hasOtherLineage reports whether the member's data is of another history than the timeline.
func (a *Archiver) hasOtherLineage() bool { return a.Member.Site().Lineage != a.timeline.site.Lineage }

// endsAtCopy reports whether the timeline cannot go on, because a copy comes next. If the spool
// lacks the next entries, only the record tells. A copy of the same history is then an ordinary
// gap.
func (a *Archiver) endsAtCopy() (bool, error) {
	if !a.Member.Site().Exists() {
		return false, nil
	}
	if a.lacksNextEntries() && a.hasOtherLineage() {
		return true, nil
	}
	next, err := a.readSpooled(max(a.timeline.end.Index+1, a.Spool.Extent().First))
	return next != nil && next.InstallsCopy(), err
}

// followCopy begins a new timeline if the current one ends at a copy.
func (a *Archiver) followCopy(ctx context.Context, now time.Time) error {
	if ends, err := a.endsAtCopy(); err != nil || !ends {
		return err
	}

	// An upload would delay the first snapshot of the new timeline, which serves its callers too.
	if job := a.fulls.job; job != nil {
		a.fulls.waiting, job.waiting = append(a.fulls.waiting, job.waiting...), nil
	}
	a.dropFull(errCopied)

	a.Spool.Sync()
	return a.beginTimeline(ctx, a.Spool.Extent().Last.Index, now)
}

// storeSiteNote notes a new role of the site in the timeline.
func (a *Archiver) storeSiteNote(ctx context.Context) error {
	n := archive.NewSiteNote(a.timeline.end.Timeline, a.Member.Site())
	isForNextTimeline := a.timeline.end.Index != 0 && n.Lineage != a.timeline.site.Lineage
	if isForNextTimeline || !n.Updates(a.timeline.site) {
		return nil
	}
	err := createNote(ctx, a.target, n.Name(), "")
	if err == nil {
		a.timeline.site = n
	}
	return err
}

// upToFull returns the part of a run without changes that is worth a segment: a standby's notes up
// to the newest full snapshot, which a test restore must reach.
func (l *timeline) upToFull(r Run) Run {
	if l.full == nil || l.site.Role == "" {
		return Run{}
	}
	return r.Before(l.full.Index + 1)
}
