package mvcc

import (
	"context"
	"math"

	"github.com/dolmen-io/dolmen/internal/base/slots"
)

// HistoryBytes returns the size of the stored revisions that are not the value of an existing key.
// It includes those that an accepted compaction has yet to remove.
func (v *View) HistoryBytes() int64 { return v.historyBytes }

// valueBytes returns the size of a version in the engine, 0 if it is nil or has no value.
func valueBytes(v *version) int64 {
	if v == nil || !v.hasValue() {
		return 0
	}
	return revisionLen + v.size()
}

// sumCurrentBytes returns Store.currentBytes for a loaded tree.
func (s *Store) sumCurrentBytes() (sum int64) {
	s.tree.root.ascend(span{open: true}, skipDeleted, func(it *item) bool {
		sum += valueBytes(s.log.newest(it))
		return true
	})
	return sum
}

// Saving is the number of bytes that a compaction to a revision would free.
type Saving struct{ Revision, Bytes int64 }

// maxSavings bounds the memory of MeasureSavings. A longer history is measured in steps of several
// revisions.
const maxSavings = 16 << 10

// MeasureSavings returns what further compactions would free, ascending in both fields. It leaves
// out the work of compactions that are already accepted. It reads all versions in the index, and no
// values. Its only error is that of ctx.
func (v *View) MeasureSavings(ctx context.Context) ([]Saving, error) {
	return v.MeasureSavingsOf(ctx, nil, []byte{0}, func([]byte) bool { return true })
}

// MeasureSavingsOf is MeasureSavings for those keys of a range that the function includes accepts.
func (v *View) MeasureSavingsOf(ctx context.Context, key, end []byte, includes func([]byte) bool) ([]Saving, error) {
	first := max(v.compacted, 0) + 1
	if first > v.current {
		return nil, nil
	}
	slots.Widen()

	width := (v.current-first)/maxSavings + 1
	freed := make([]int64, (v.current-first)/width+1) // by step of width revisions
	seen := 0
	v.root.ascend(newSpan(key, end), includeDeleted, func(it *item) bool {
		if !includes(it.key()) {
			return true
		}

		// As in compactionFilter, a version goes with the compaction to its successor. A delete goes
		// one revision after its own at the latest.
		goesAt := int64(math.MaxInt64)
		for ver := range v.log.versionsUpTo(it, v.current) {
			if ver.tombstone() {
				goesAt = min(goesAt, ver.main()+1)
			}
			if goesAt < first {
				break
			}
			if goesAt <= v.current {
				freed[(goesAt-first)/width] += engineBytes(ver.size(), ver.tombstone())
			}
			goesAt = ver.main()
		}
		seen++
		return seen%keysPerCancelCheck != 0 || ctx.Err() == nil
	})

	var savings []Saving
	var sum int64
	for step, bytes := range freed {
		if bytes > 0 {
			sum += bytes
			savings = append(savings, Saving{Revision: min(first+int64(step+1)*width-1, v.current), Bytes: sum})
		}
	}
	return savings, ctx.Err()
}
