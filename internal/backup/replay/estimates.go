package replay

import (
	"context"
	"errors"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
)

// EndsAtEstimate reports whether the end of a plan for a time depends on an estimate. After a
// crash, a member recovers entries from its raft log, which has neither times nor revisions. It
// archives them with an estimated time and the revision 0. If such an entry is the last one of the
// plan or the first after it, the true state at that time may be another one.
func EndsAtEstimate(ctx context.Context, o Options) (bool, error) {
	if o.Plan.Until.Time.IsZero() {
		return false, nil
	}

	last, isEstimated := o.Plan.Full.Index, false
	for _, s := range o.Plan.Segments {
		if !o.Plan.Until.IsBefore(s.Position) {
			if s.Index > last {
				last, isEstimated = s.Index, s.Revision == 0
			}
			continue
		}

		err := eachEntry(ctx, o.Target, s, func(_ *archive.SegmentHeader, e *archive.Entry) error {
			switch {
			case e.Index <= last:
				return nil
			case o.Plan.Until.IsBefore(e.Position()):
				isEstimated = isEstimated || e.Revision == 0
				return errFound
			}
			last, isEstimated = e.Index, e.Revision == 0
			return nil
		})
		if errors.Is(err, errFound) {
			break
		}
		if err != nil {
			return false, wrapObject(s.Name(), archive.Position{}, err)
		}
	}
	return isEstimated, nil
}
