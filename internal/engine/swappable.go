package engine

import (
	"errors"
	"sync"
	"sync/atomic"
	"time"
)

// Observer is notified of the operations on an engine, for metrics.
type Observer interface {
	// Committed is called after each commit.
	Committed(took time.Duration)
	// SnapshotOpened is called when a snapshot is opened, and SnapshotClosed when it is closed.
	SnapshotOpened()
	SnapshotClosed()
	// CompactionStarted is called before Compact, and done after it.
	CompactionStarted() (done func())
}

// Swappable is an Engine that passes all calls on to the current engine, which Replace can replace.
// Users of an engine are running calls, open snapshots and callers of PinCurrent. A replaced engine
// stays open until its last user has ended.
type Swappable struct {
	observer Observer

	// current is never nil. It holds one reference to its engine, which Replace releases.
	current atomic.Pointer[refCounted]

	replaced sync.WaitGroup // the replaced engines that are not closed yet

	mu struct {
		sync.Mutex
		closed bool
	}
}

// refCounted is an engine with a count of its users. Being the current engine counts as one user.
type refCounted struct {
	Engine
	observer Observer

	// refs is the number of users. It never rises again after it has reached 0, and unused is
	// closed at that moment.
	refs   atomic.Int64
	unused chan struct{}
}

// NopObserver is an Observer that does nothing.
type NopObserver struct{}

// Committed implements Observer.
func (NopObserver) Committed(time.Duration) {}

// SnapshotOpened implements Observer.
func (NopObserver) SnapshotOpened() {}

// SnapshotClosed implements Observer.
func (NopObserver) SnapshotClosed() {}

// CompactionStarted implements Observer.
func (NopObserver) CompactionStarted() func() { return func() {} }

// NewSwappable returns an Engine that begins with eng, which Replace can replace later.
func NewSwappable(eng Engine, o Observer) *Swappable {
	e := &Swappable{observer: o}
	e.current.Store(newRefCounted(eng, o))
	return e
}

// newRefCounted returns an engine with one user: it is the current engine.
func newRefCounted(eng Engine, o Observer) *refCounted {
	h := &refCounted{Engine: eng, observer: o, unused: make(chan struct{})}
	h.refs.Store(1)
	return h
}

// acquireCurrent returns the current engine, which stays open until release. If that engine is
// replaced and loses its last user meanwhile, acquireCurrent retries with the new one.
func (e *Swappable) acquireCurrent() *refCounted {
	for {
		h := e.current.Load()
		if n := h.refs.Load(); n > 0 && h.refs.CompareAndSwap(n, n+1) {
			return h
		}
	}
}

func (h *refCounted) release() {
	if h.refs.Add(-1) == 0 {
		close(h.unused)
	}
}

// PinCurrent implements engine.Replaceable.
func (e *Swappable) PinCurrent() (current Engine, release func()) {
	h := e.acquireCurrent()
	return h, sync.OnceFunc(h.release)
}

// Replace makes another engine the current one, and does not wait for the users of the previous
// engine. closed is called when the previous engine was closed, with the error of Close.
func (e *Swappable) Replace(next Engine, closed func(error)) {
	// Publish the new engine before the old one is released. acquireCurrent spins while the current
	// engine has no users.
	old := e.current.Swap(newRefCounted(next, e.observer))
	old.release()
	e.replaced.Go(func() {
		<-old.unused
		closed(old.Close())
	})
}

// Commit implements engine.Engine. The caller must not replace the engine meanwhile.
func (e *Swappable) Commit(b *Batch) error {
	h, begun := e.acquireCurrent(), time.Now()
	defer h.release()
	err := h.Commit(b)
	e.observer.Committed(time.Since(begun))
	return err
}

// Get implements engine.Engine.
func (e *Swappable) Get(key []byte) ([]byte, error) {
	h := e.acquireCurrent()
	defer h.release()
	return h.Get(key)
}

// Snapshot implements engine.Engine.
func (e *Swappable) Snapshot() (Snapshot, error) {
	h := e.acquireCurrent()
	defer h.release()
	return h.Snapshot()
}

// Snapshot implements engine.Engine. The snapshot is a further user of the engine. The caller must
// be a user too, so that the engine is not closed meanwhile.
func (h *refCounted) Snapshot() (Snapshot, error) {
	sn, err := h.Engine.Snapshot()
	if err != nil {
		return nil, err
	}

	h.refs.Add(1)
	h.observer.SnapshotOpened()
	return &snapshot{Snapshot: sn, release: sync.OnceFunc(func() {
		h.observer.SnapshotClosed()
		h.release()
	})}, nil
}

// StableScan implements engine.StableScanner.
func (h *refCounted) StableScan() bool {
	stable, able := h.Engine.(StableScanner)
	return able && stable.StableScan()
}

// snapshot keeps its engine open.
type snapshot struct {
	Snapshot
	release func()
}

// Close implements engine.Snapshot.
func (s *snapshot) Close() error {
	err := s.Snapshot.Close()
	s.release()
	return err
}

// Flush implements engine.Engine.
func (e *Swappable) Flush() error {
	h := e.acquireCurrent()
	defer h.release()
	return h.Flush()
}

// GetDurable implements engine.Engine.
func (e *Swappable) GetDurable(key []byte) ([]byte, error) {
	h := e.acquireCurrent()
	defer h.release()
	return h.GetDurable(key)
}

// Stats implements engine.Engine.
func (e *Swappable) Stats() Stats {
	h := e.acquireCurrent()
	defer h.release()
	return h.Stats()
}

// errNoCompactor says that the engine does not support compaction on request.
var errNoCompactor = errors.New("the engine reclaims space by itself")

// Compact implements engine.Compactor.
func (e *Swappable) Compact() error {
	h := e.acquireCurrent()

	// Release at once, so that a long compaction does not keep a replaced engine open. Closing the
	// engine ends the compaction.
	h.release()

	c, ok := h.Engine.(Compactor)
	if !ok {
		return errNoCompactor
	}
	defer e.observer.CompactionStarted()()
	return c.Compact()
}

// StableScan implements engine.StableScanner. The result does not change when the engine is
// replaced, because a member has engines of one kind only.
func (e *Swappable) StableScan() bool { return e.current.Load().StableScan() }

// Metrics implements engine.Monitored.
func (e *Swappable) Metrics() []Metric {
	h := e.acquireCurrent()
	defer h.release()
	if m, ok := h.Engine.(Monitored); ok {
		return m.Metrics()
	}
	return nil
}

// Close implements engine.Engine. It also waits until the engines that were replaced are unused and
// closed.
func (e *Swappable) Close() error {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.mu.closed {
		return ErrClosed
	}
	e.mu.closed = true
	err := e.current.Load().Close()
	e.replaced.Wait()
	return err
}
