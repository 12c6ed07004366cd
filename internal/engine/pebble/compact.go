package pebble

import (
	"bytes"
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"github.com/dolmen-io/dolmen/internal/base/chans"
)

// Compact implements engine.Compactor. It compacts all data to reclaim space, and blocks until that
// is done, or the engine fails or is closed. Overlapping calls share one compaction.
//
// If any compaction fails meanwhile, even one that Pebble has started itself, Compact returns that
// error at once. Pebble retries the failed compaction later.
func (e *Engine) Compact() error {
	if err := e.enter("compact"); err != nil {
		return err
	}
	defer e.gate.Leave()

	// Get the channel before the compaction starts, so that its failure cannot be missed.
	failing := e.events.compactionFailed()
	c := e.startCompaction()
	select {
	case <-c.done:
		if errors.Is(c.err, context.Canceled) { // only Close cancels a compaction
			return e.wrapError("compact", pebble.ErrClosed)
		}
		return e.wrapError("compact", c.err)
	case <-failing:
		return e.wrapError("compact", e.events.lastCompactionError())
	case <-e.events.failure.Failed():
		return e.wrapError("compact", e.events.failure.Err())
	case <-e.ctx.Done():
		return e.wrapError("compact", pebble.ErrClosed)
	}
}

// compaction is a compaction of all data.
type compaction struct {
	cancel context.CancelFunc // must not be called before the scheduler is stopped
	done   chan struct{}      // closed when it has ended
	err    error              // may be read after done is closed
}

// startCompaction starts a compaction of all data and returns it without waiting. If one is
// running, it returns that one.
func (e *Engine) startCompaction() *compaction {
	e.mu.Lock()
	defer e.mu.Unlock()

	if c := e.mu.compact; c != nil && !chans.IsClosed(c.done) {
		return c
	}

	// Pebble panics if the scheduler starts a compaction that is already cancelled. Close cancels
	// e.ctx before it stops the scheduler, so the compaction needs a context of its own.
	ctx, cancel := context.WithCancel(context.Background())
	c := &compaction{cancel: cancel, done: make(chan struct{})}
	e.mu.compact = c
	go func() {
		defer close(c.done)

		// While requested is set, compactions run without pauses, see scheduler.isUrgent.
		e.events.scheduler.requested.Store(true)
		defer e.events.scheduler.requested.Store(false)

		// The range covers all keys. nonEmptyKey(nil) is the lowest possible key, and no key of a
		// member begins with 0xff (see the key space at engine.TableMeta).
		end := bytes.Repeat([]byte{0xff}, 64)
		const parallelize = false
		c.err = e.db.Compact(ctx, nonEmptyKey(nil), end, parallelize)
	}()
	return c
}

// cancelCompaction prevents further compactions, cancels the one that startCompaction has begun, if
// any, and waits for its end. It does not wait for a Pebble that is marked as stuck (see
// eventHandler.stuck). If the engine has failed, it waits at most failedCloseTimeout more, and then
// marks Pebble as stuck itself.
func (e *Engine) cancelCompaction() {
	// Stop the scheduler first: Pebble panics if it starts a compaction that is already cancelled.
	e.events.scheduler.stopCompactions()

	e.mu.Lock()
	c := e.mu.compact
	e.mu.Unlock()
	if c == nil {
		return
	}

	c.cancel()
	select {
	case <-c.done:
		return
	case <-e.events.stuck:
		return
	case <-e.events.failure.Failed():
	}

	// The engine has failed. While commits are stalled, Pebble's Compact waits too and ignores its
	// context (v2.1.7, db.go: maybeInduceWriteStall). After a failure, the stall may never end.
	select {
	case <-c.done:
	case <-time.After(failedCloseTimeout):
		e.events.markStuck() // Close must not close the database while Pebble's Compact waits
	}
}

// scheduler starts compactions only after the engine is open. Pebble's own scheduler starts them
// while Open runs. If Open then fails, it closes files that a compaction still uses, and the
// process ends with a panic that hides the reason. Both schedulers run as many compactions at a
// time as the database allows. This one gives each compaction a pacer.
type scheduler struct {
	db pebble.DBForCompaction

	// wake tells run that a compaction may be able to start. It buffers one signal.
	wake chan struct{}

	// Unregister closes closed to stop run. run closes done when it returns.
	closed, done chan struct{}

	// requested is true while the compaction of Engine.Compact runs or waits for its turn.
	requested atomic.Bool

	// commits counts the engine's completed commits, for the pacers.
	commits atomic.Uint64

	// granting is held while grantCompactions starts compactions.
	granting sync.Mutex

	mu struct {
		sync.Mutex

		// allowed is true from allowCompactions until stopCompactions.
		allowed bool

		// running is the number of slots that are taken.
		running int

		// until is the end of the pause after a failed compaction: no compaction begins before.
		// pause is the length of the last pause, 0 after a success.
		until time.Time
		pause time.Duration
	}
}

// After a failed compaction the next one begins after a pause, which doubles with each failure.
// Without a pause, Pebble would try again at once, and use a whole processor as long as the disk is
// full.
const (
	minBackoff = pollInterval
	maxBackoff = 30 * time.Second
)

// pollInterval is the interval at which the scheduler asks the database how many compactions it
// allows, while one may be waiting. The database does not report every change. The interval is that
// of Pebble's own scheduler.
const pollInterval = 100 * time.Millisecond

func newScheduler() *scheduler {
	return &scheduler{wake: make(chan struct{}, 1), closed: make(chan struct{}), done: make(chan struct{})}
}

// Register implements pebble.CompactionScheduler.
func (s *scheduler) Register(_ int, db pebble.DBForCompaction) { s.db = db }

// allowCompactions lets compactions begin. It is called once, after the database was opened.
func (s *scheduler) allowCompactions() {
	s.mu.Lock()
	s.mu.allowed = true
	s.mu.Unlock()
	go s.run()
}

// run starts compactions when the database may need some, until the database is closed.
func (s *scheduler) run() {
	defer close(s.done)
	for {
		// A compaction begins to wait only when TrySchedule refuses it, which wakes this goroutine.
		var poll <-chan time.Time
		if mayWait := s.grantCompactions(); mayWait {
			poll = time.After(pollInterval)
		}

		select {
		case <-s.closed:
			return
		case <-s.wake:
		case <-poll:
		}
	}
}

// stopCompactions prevents further compactions. Only afterwards may the caller cancel a call of
// Pebble's Compact that waits for its turn. Pebble would panic if the scheduler started a cancelled
// compaction.
func (s *scheduler) stopCompactions() {
	s.mu.Lock()
	s.mu.allowed = false
	s.mu.Unlock()
	s.granting.Lock()
	s.granting.Unlock() //nolint:staticcheck // this waits until grantCompactions, if it was running, has returned
}

// grantCompactions starts waiting compactions, as many as the database allows at a time. It
// reports whether one may still be waiting.
func (s *scheduler) grantCompactions() (mayWait bool) {
	s.granting.Lock()
	defer s.granting.Unlock()
	for s.acquireSlot() {
		if waiting, _ := s.db.GetWaitingCompaction(); !waiting || !s.db.Schedule(&pacer{scheduler: s}) {
			s.releaseSlot()
			return waiting
		}
	}
	return true
}

// acquireSlot takes a slot for a compaction, if one is free.
func (s *scheduler) acquireSlot() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.mu.allowed || time.Now().Before(s.mu.until) || s.mu.running >= s.db.GetAllowedWithoutPermission() {
		return false
	}
	s.mu.running++
	return true
}

func (s *scheduler) releaseSlot() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.mu.running--
}

// isIdle reports whether no compaction runs.
func (s *scheduler) isIdle() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.mu.running == 0
}

// isUrgent reports whether compactions must run without pauses although commits arrive. That is so
// if Engine.Compact waits for them, or if they have fallen behind the writes.
func (s *scheduler) isUrgent() bool {
	// Pebble allows a further compaction if L0 has 10 runs that no compaction works on, if a GiB
	// waits for compactions, or if 40% of the data is deleted (v2.1.7, compaction_picker.go:
	// getCompactionConcurrency).
	allowsFurther := s.db.GetAllowedWithoutPermission() > minCompactions

	// Once the further compaction works on those runs, Pebble no longer counts them. But they are
	// still a backlog until it ends.
	s.mu.Lock()
	furtherIsRunning := s.mu.running > minCompactions
	s.mu.Unlock()

	return s.requested.Load() || allowsFurther || furtherIsRunning
}

// compactionEnded records the result of a compaction. If it has failed, a pause begins.
func (s *scheduler) compactionEnded(err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err == nil {
		s.mu.pause = 0
		return
	}
	s.mu.pause = min(max(2*s.mu.pause, minBackoff), maxBackoff)
	s.mu.until = time.Now().Add(s.mu.pause)
}

// TrySchedule implements pebble.CompactionScheduler.
func (s *scheduler) TrySchedule() (bool, pebble.CompactionGrantHandle) {
	if chans.IsClosed(s.closed) {
		return false, nil
	}

	isGranted := s.acquireSlot()
	if !isGranted {
		s.UpdateGetAllowedWithoutPermission()
	}
	return isGranted, &pacer{scheduler: s}
}

// UpdateGetAllowedWithoutPermission implements pebble.CompactionScheduler.
func (s *scheduler) UpdateGetAllowedWithoutPermission() { chans.Wake(s.wake) }

// Unregister implements pebble.CompactionScheduler. Pebble calls it when it closes an open
// database. After it, the scheduler calls no method of the database.
func (s *scheduler) Unregister() {
	close(s.closed)
	<-s.done
}
