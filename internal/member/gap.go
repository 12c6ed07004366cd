package member

import (
	"context"

	"github.com/dolmen-io/dolmen/internal/base/slots"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// NewGapOpener returns the function with which a leader reads the entries that another member has
// missed. It refuses if they are larger than a snapshot of the state.
func NewGapOpener(find func(context.Context, wal.Wanted) (*wal.Excerpt, error), s *state.State) consensus.OpenGap {
	return func(ctx context.Context, gap consensus.Gap) (consensus.GapReader, error) {
		slots.Widen()
		v := s.AcquireView()
		snapshotBytes := max(v.KV.StoredBytes(), MinSnapshotBytes)
		v.Release()

		excerpt, err := find(ctx, wal.Wanted{
			After: gap.After, UpTo: gap.UpTo, Proof: wal.Checkpoint(gap.Last), MaxBytes: snapshotBytes,
		})
		if err != nil {
			return nil, err // not excerpt: a nil pointer in an interface is not nil
		}
		return excerpt, nil
	}
}

// MinSnapshotBytes is what a snapshot costs at least, because its receiver builds a new engine.
const MinSnapshotBytes = 1 << 20
