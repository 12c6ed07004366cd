package replay

import (
	"context"
	"errors"
	"time"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

// ReadMarks calls fn for the positions of its source that a standby has recorded in a timeline,
// until fn returns false. It begins with the segment that has the time since. A mark gets the time
// of its entry, which is that of the archive.
func ReadMarks(
	ctx context.Context, t archive.Target, l *archive.Timeline, since time.Time, fn func(site.Mark) bool,
) error {
	var next uint64     // segments of two writers may overlap
	var taken time.Time // other changes of the record repeat the last mark
	for {
		s, found, err := l.ReadNext(ctx, t, next, since)
		if !found {
			return err
		}
		err = eachEntry(ctx, t, s, func(_ *archive.SegmentHeader, e *archive.Entry) error {
			mark := e.Mark()
			if e.Index < next || mark.Time.IsZero() || mark.Time.Equal(taken) {
				return nil
			}
			taken, mark.Time = mark.Time, e.Time
			if !fn(mark) {
				return errFound
			}
			return nil
		})
		if errors.Is(err, errFound) {
			return nil
		}
		if err != nil {
			return err
		}
		next = s.Index + 1
	}
}
