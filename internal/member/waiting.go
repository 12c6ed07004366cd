package member

import (
	"container/heap"
	"context"
	"sync"
	"time"
)

// watermark is a number that only grows. Goroutines can wait until it reaches a value. A waiter
// uses no CPU time, because a client can make it wait for a value that is never reached.
type watermark struct {
	mu struct {
		sync.Mutex
		reached uint64

		// waiting is a min-heap. Invariant: each waiter's value is greater than reached.
		waiting waiters
	}
}

// waiter is one waiting goroutine. heapIndex is its index in the heap, negative after it was
// removed.
type waiter struct {
	value     uint64
	ch        chan struct{}
	heapIndex int
}

// newWatermark returns a watermark that starts at reached.
func newWatermark(reached uint64) *watermark {
	p := &watermark{}
	p.mu.reached = reached
	return p
}

// Wait returns a channel that is closed once value is reached. cancel must be called when the
// channel is not needed any more.
func (wm *watermark) Wait(value uint64) (reached <-chan struct{}, cancel func()) {
	w := &waiter{value: value, ch: make(chan struct{})}

	wm.mu.Lock()
	defer wm.mu.Unlock()
	if wm.mu.reached >= value {
		close(w.ch)
		return w.ch, func() {}
	}

	heap.Push(&wm.mu.waiting, w)
	return w.ch, func() {
		wm.mu.Lock()
		defer wm.mu.Unlock()
		if w.heapIndex >= 0 {
			heap.Remove(&wm.mu.waiting, w.heapIndex)
		}
	}
}

// Reached reports whether the number has reached a value.
func (wm *watermark) Reached(value uint64) bool {
	wm.mu.Lock()
	defer wm.mu.Unlock()
	return wm.mu.reached >= value
}

// Load returns the number.
func (wm *watermark) Load() uint64 {
	wm.mu.Lock()
	defer wm.mu.Unlock()
	return wm.mu.reached
}

// Advance raises the number to value, if it is lower, and wakes the goroutines that waited for it.
func (wm *watermark) Advance(value uint64) {
	wm.mu.Lock()
	defer wm.mu.Unlock()
	wm.mu.reached = max(wm.mu.reached, value)
	for len(wm.mu.waiting) > 0 && wm.mu.waiting[0].value <= wm.mu.reached {
		close(heap.Pop(&wm.mu.waiting).(*waiter).ch)
	}
}

// waiters is a heap.Interface, the lowest value first.
type waiters []*waiter

func (w waiters) Len() int           { return len(w) }
func (w waiters) Less(i, j int) bool { return w[i].value < w[j].value }

func (w waiters) Swap(i, j int) {
	w[i], w[j] = w[j], w[i]
	w[i].heapIndex, w[j].heapIndex = i, j
}

// Push implements heap.Interface.
func (w *waiters) Push(x any) {
	x.(*waiter).heapIndex = len(*w)
	*w = append(*w, x.(*waiter))
}

// Pop implements heap.Interface.
func (w *waiters) Pop() any {
	last := (*w)[len(*w)-1]
	(*w)[len(*w)-1] = nil
	*w = (*w)[:len(*w)-1]
	last.heapIndex = -1
	return last
}

// lazyTimeout is a context with a timeout whose timer starts when Done or Err is first called. Most
// requests that may have to wait never do, and a timer would cost more than the rest of such a
// request.
type lazyTimeout struct {
	context.Context // the parent
	until           time.Time

	mu struct {
		sync.Mutex

		// inner is the context with the timer. It is nil until the first call of Done or Err.
		inner context.Context

		cancel context.CancelFunc
		ended  bool // end was called
	}
}

// withLazyTimeout returns a context that ends after d at the latest. end cancels the context and
// releases its timer.
func withLazyTimeout(parent context.Context, d time.Duration) (ctx context.Context, end func()) {
	p := &lazyTimeout{Context: parent, until: time.Now().Add(d)}
	return p, p.end
}

// end cancels the context, also if its timer is created later.
func (t *lazyTimeout) end() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.mu.ended = true
	if t.mu.cancel != nil {
		t.mu.cancel()
	}
}

// startTimer returns the context with the timer. The first call creates it.
func (t *lazyTimeout) startTimer() context.Context {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.mu.inner == nil {
		t.mu.inner, t.mu.cancel = context.WithDeadline(t.Context, t.until)
		if t.mu.ended {
			t.mu.cancel()
		}
	}
	return t.mu.inner
}

// Deadline implements context.Context.
func (t *lazyTimeout) Deadline() (time.Time, bool) {
	if d, ok := t.Context.Deadline(); ok && d.Before(t.until) {
		return d, true
	}
	return t.until, true
}

// Done implements context.Context.
func (t *lazyTimeout) Done() <-chan struct{} { return t.startTimer().Done() }

// Err implements context.Context.
func (t *lazyTimeout) Err() error { return t.startTimer().Err() }
