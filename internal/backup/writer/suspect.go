package writer

import (
	"context"
	"slices"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
)

// storeSuspicions notes the CORRUPT alarms that the entries of the next segment raise or end.
func (a *Archiver) storeSuspicions(ctx context.Context, entries []archive.Entry) error {
	for i := range entries {
		s, ok := archive.FindSuspicion(a.line.end.Line, &entries[i])
		if !ok {
			continue
		}
		if err := createNote(ctx, a.target, s.Name(), ""); err != nil {
			return err
		}
		a.line.suspicions = append(a.line.suspicions, s)
	}
	return nil
}

// doubtsFull reports whether this member should follow the newest full snapshot with one of its
// own, because the writer of that snapshot may have had wrong data.
//
// Any removed member may have, since not every difference raises an alarm. An alarm counts only
// after its end, when the operator has decided which members are right.
func (a *Archiver) doubtsFull() bool {
	full, self := a.line.full, a.Header.Member
	if full == nil || full.Index >= a.line.end.Index || a.WasRemoved(self) {
		return false
	}
	return a.WasRemoved(full.Member) || slices.ContainsFunc(a.line.suspicions, func(s archive.Suspicion) bool {
		return s.HasEnded && s.Member != self && s.Covers(full.Member, full.Index)
	})
}
