package pebble

import (
	"fmt"
	"math"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"github.com/dolmen-io/dolmen/internal/engine"
)

// describeDamage returns the error for a damaged table.
func describeDamage(info *pebble.DataCorruptionInfo) error {
	return fmt.Errorf("%w: file %s: %w", engine.ErrCorrupt, info.Path, info.Details)
}

// reportDamage handles a damaged table. It stops only an engine without engine.Options.Damage.
func (h *eventHandler) reportDamage(info pebble.DataCorruptionInfo) {
	err := fmt.Errorf("pebble: %w", describeDamage(&info))
	if h.onDamage == nil {
		h.failure.RecordError(err)
		return
	}
	h.onDamage(err)
}

// watchStall stops the engine if the commit that waits since began needs a compaction of a damaged
// table. Pebble would repeat that compaction for ever. The next start has no limit for L0.
func (h *eventHandler) watchStall(began int64) {
	time.AfterFunc(maxFailingStall, func() {
		failed := h.lastCompactionError()
		isIdle := h.flushingUntil.Load() != math.MaxInt64 && h.scheduler.isIdle()
		switch {
		case h.stallBegan.Load() != began, h.failure.Err() != nil, h.isStuck():
		case isIdle && pebble.IsCorruptionError(failed):
			h.failure.RecordError(fmt.Errorf("pebble: %w: commits wait for the compaction of a damaged table; "+
				"start the member again, which then does not wait for it", engine.ErrCorrupt))
		default:
			h.watchStall(began)
		}
	})
}
