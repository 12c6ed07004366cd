package pebble

import (
	"time"

	"github.com/cockroachdb/pebble/v2"
)

const (
	// pausePerWork is the pause after a step of a compaction, as a multiple of the step's duration.
	// So a compaction takes about a quarter of a processor.
	pausePerWork = 3

	// maxPause limits one pause, because a compaction does not notice meanwhile that it has become
	// urgent.
	maxPause = 50 * time.Millisecond
)

// pacer is the permission for one compaction to run. It makes the compaction pause between its
// steps, unless it is urgent.
//
// A compaction of the key space can delete revisions in nearly all tables. Pebble then rewrites
// these tables, on all members at the same time. Without pauses, this takes a whole processor of
// each member away from the requests until it is done.
//
// Pebble calls the methods from the compaction's goroutine, except MeasureCPU.
type pacer struct {
	scheduler *scheduler

	// stepBegan is the time at which the compaction began, or its last pause ended.
	stepBegan time.Time
}

// Started implements pebble.CompactionGrantHandle.
func (p *pacer) Started() { p.stepBegan = time.Now() }

// CumulativeStats implements pebble.CompactionGrantHandle. Pebble calls it after every 128 keys and
// at the end of each table (v2.1.7, internal/compact/run.go), and allows it to block.
func (p *pacer) CumulativeStats(pebble.CompactionGrantHandleStats) {
	if !p.scheduler.isUrgent() {
		time.Sleep(min(pausePerWork*time.Since(p.stepBegan), maxPause))
	}
	p.stepBegan = time.Now()
}

// MeasureCPU implements pebble.CompactionGrantHandle. It does nothing.
func (*pacer) MeasureCPU(pebble.CompactionGoroutineKind) {}

// Done implements pebble.CompactionGrantHandle.
func (p *pacer) Done() {
	p.scheduler.releaseSlot()
	p.scheduler.UpdateGetAllowedWithoutPermission()
}
