package selfrepair

import (
	"context"
	"errors"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
)

// searchPauseFactor is the pause after a search for lost values, as a multiple of its duration. So
// the searches take a twentieth of a core, and of what the disk delivers.
const searchPauseFactor = 20

// FindLostValues keeps the list of lost values current while the engine is damaged and gets no copy,
// until ctx ends.
func (r *Repairer) FindLostValues(ctx context.Context, s *state.State) error {
	var due time.Time
	deadline.Every(ctx, checkInterval, func(now time.Time) {
		r.mu.Lock()
		isWanted := lacksCopy(r.mu.state)
		r.mu.hasSearched = r.mu.hasSearched && isWanted
		r.mu.Unlock()
		if !isWanted || now.Before(due) {
			return
		}

		err := checkValues(ctx, s)
		due = time.Now().Add(searchPauseFactor * time.Since(now))
		lost, isLost := errors.AsType[*mvcc.LostValues](err)
		r.mu.Lock()
		defer r.mu.Unlock()
		r.mu.lost, r.mu.hasSearched = lost, isLost || err == nil
	})
	return nil
}

// lacksCopy reports whether a repair in a state gets no files of another member.
func lacksCopy(state protocol.RepairState) bool {
	return state == protocol.RepairIsAlone || state == protocol.RepairLacksSource || state == protocol.RepairRefused
}

// checkValues is mvcc.IndexedSnapshot.CheckValues for the present state. It delays no compaction.
func checkValues(ctx context.Context, s *state.State) error {
	v := s.AcquireView()
	sn, err := v.IndexSnapshot()
	v.Release()
	if err != nil {
		return err
	}
	return errors.Join(sn.CheckValues(ctx), sn.Close())
}

// describeLost returns the result of a search for the status page. lost may be nil.
func describeLost(lost *mvcc.LostValues, isAdministrator bool) *protocol.LostValues {
	if lost == nil {
		return &protocol.LostValues{}
	}
	described := &protocol.LostValues{Keys: lost.Keys, OldVersions: lost.OldVersions}
	if isAdministrator {
		described.Names = lost.Names
	}
	return described
}
