package writer

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
)

// errCorrupt is the error of a member whose data may be wrong. It must not archive that data. It
// still archives the raft log, from which restores learn of the alarm.
var errCorrupt = errors.New(
	"the alarm CORRUPT is raised for this member, which therefore does not archive its data; see docs/corruption.md")

// checkData returns an error if the member's data must not become a full snapshot.
func (u *uploader) checkData(ctx context.Context) error {
	if u.Member.IsCorrupt() {
		return errCorrupt
	}
	if err := u.Member.CheckData(ctx); err != nil {
		return fmt.Errorf("compare the data with that of other members: %w", err)
	}
	return nil
}

// storeSuspicions notes the CORRUPT alarms that the entries of the next segment raise or end.
func (a *Archiver) storeSuspicions(ctx context.Context, entries []archive.Entry) error {
	for i := range entries {
		s, ok := a.findSuspicion(&entries[i])
		if !ok {
			continue
		}
		if err := createNote(ctx, a.target, s.Name(), ""); err != nil {
			return err
		}
		a.timeline.suspicions = append(a.timeline.suspicions, s)
	}
	return nil
}

// findSuspicion returns the note that an entry needs. An operator may end an alarm while the wrong
// member still runs, so its removal puts its last snapshots in doubt too.
func (a *Archiver) findSuspicion(e *archive.Entry) (archive.Suspicion, bool) {
	removed := archive.FindRemoved(e)
	if removed == 0 {
		return archive.FindSuspicion(a.timeline.end.Timeline, e)
	}
	hadAlarm := slices.ContainsFunc(a.timeline.suspicions, func(s archive.Suspicion) bool {
		return s.Concerns(removed)
	})
	note := archive.Suspicion{Timeline: a.timeline.end.Timeline, Index: e.Index, Member: removed, HasEnded: true}
	return note, hadAlarm && a.WasRemoved(removed)
}

// doubtsFull reports whether this member should follow the newest full snapshot with one of its
// own, because the writer of that snapshot may have had wrong data.
//
// Any removed member may have, since not every difference raises an alarm. An alarm counts only
// after its end, when the operator has decided which members are right.
func (a *Archiver) doubtsFull() bool {
	full, self := a.timeline.full, a.Header.Member
	if full == nil || full.Index >= a.timeline.end.Index || a.WasRemoved(self) {
		return false
	}
	return a.WasRemoved(full.Member) || slices.ContainsFunc(a.timeline.suspicions, func(s archive.Suspicion) bool {
		return s.HasEnded && s.Member != self && s.Concerns(full.Member) && full.Index < s.Index
	})
}
