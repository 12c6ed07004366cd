package pebble

import (
	"time"

	"github.com/cockroachdb/pebble/v2"
)

const (
	// pausePerWork is the pause after a step of a compaction, as a multiple of the step's duration.
	pausePerWork = 3

	// minStep is the shortest step. Go's timers would round the pause after a shorter one up.
	minStep = time.Millisecond

	// maxPause limits one pause, because a compaction does not notice meanwhile that it has become
	// urgent.
	maxPause = 200 * time.Millisecond
)

// pacer is the permission for one compaction to run. It makes the compaction work in steps, with
// pauses in between.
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

	// commitsSeen is the value of scheduler.commits when the compaction or its last pause began.
	commitsSeen uint64
}

// Started implements pebble.CompactionGrantHandle.
func (p *pacer) Started() {
	p.stepBegan, p.commitsSeen = time.Now(), p.scheduler.commits.Load()
}

// CumulativeStats implements pebble.CompactionGrantHandle. It throttles the compaction by sleeping
// in proportion to the time worked since the last pause. An urgent compaction is not throttled.
// Pebble calls it whenever the compaction has written 128 keys or a table (v2.1.7,
// internal/compact/run.go), and allows it to block.
func (p *pacer) CumulativeStats(pebble.CompactionGrantHandleStats) {
	worked := time.Since(p.stepBegan)
	if worked < minStep {
		return
	}

	// Pause only if there was a commit since the last pause began. Otherwise a pause helps no
	// write: either the member is idle, or something waits for this compaction (a stalled commit,
	// Engine.Close, or writes that a full disk refuses).
	if p.scheduler.commits.Load() == p.commitsSeen {
		return
	}
	// This check comes last, because it takes the scheduler's lock.
	if p.scheduler.isUrgent() {
		return
	}

	p.commitsSeen = p.scheduler.commits.Load()
	time.Sleep(min(pausePerWork*worked, maxPause))
	p.stepBegan = time.Now()
}

// MeasureCPU implements pebble.CompactionGrantHandle. It does nothing.
func (*pacer) MeasureCPU(pebble.CompactionGoroutineKind) {}

// Done implements pebble.CompactionGrantHandle.
func (p *pacer) Done() {
	p.scheduler.releaseSlot()
	p.scheduler.UpdateGetAllowedWithoutPermission()
}
