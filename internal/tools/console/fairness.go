package console

import (
	"context"
	"errors"
	"net/http"
	"slices"
	"sync"
)

// This file has the two rules by which users share what a console has only a few of. An owner is
// the name of a user. All browsers without a user count as one owner.

// chooseEvicted returns the position of the element to evict: the first one among those of the
// owners with the most. all must begin with the oldest element, and must not be empty. So a user
// cannot push out the elements of users that have fewer.
func chooseEvicted[T any](all []T, ownerOf func(T) string) (chosen int) {
	owned := countOwned(all, ownerOf)
	for i, element := range all {
		if owned[ownerOf(element)] > owned[ownerOf(all[chosen])] {
			chosen = i
		}
	}
	return chosen
}

// countOwned returns the number of elements of each owner.
func countOwned[T any](all []T, ownerOf func(T) string) map[string]int {
	owned := map[string]int{}
	for _, element := range all {
		owned[ownerOf(element)]++
	}
	return owned
}

const (
	// maxTurns is how many requests of one kind run at once. One owner gets half of the turns.
	maxTurns = 8
	// maxWaiting is how many requests of one owner may wait for a turn.
	maxWaiting = 64
)

var errManyWaiting = requestError{
	http.StatusTooManyRequests, errors.New("too many of your requests are waiting; try again in a minute"),
}

// turns shares maxTurns among requests that must not be interrupted. An owner gets a turn only
// while it has fewer turns than are free. So the last turn always goes to an owner that has none.
// The zero value is ready to use, and safe for concurrent use.
type turns struct {
	mu      sync.Mutex
	running []string // the owner of each turn
	waiting []*waiter
}

// waiter is a request that waits for a turn.
type waiter struct {
	owner   string
	granted chan struct{} // is closed when the request has its turn
}

// tryAcquire takes a turn without waiting, and reports whether the owner has got one.
func (t *turns) tryAcquire(owner string) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.acquireLocked(owner)
}

func (t *turns) acquireLocked(owner string) bool {
	held := countOwned(t.running, func(owner string) string { return owner })[owner]
	if held >= maxTurns-len(t.running) {
		return false
	}
	t.running = append(t.running, owner)
	return true
}

// acquire waits for a turn until ctx ends. Unless it fails, the caller must release the turn.
func (t *turns) acquire(ctx context.Context, owner string) error {
	w, err := t.enqueue(owner)
	if err != nil {
		return err
	}
	select {
	case <-w.granted:
		return nil
	case <-ctx.Done():
	}

	t.mu.Lock()
	defer t.mu.Unlock()
	if at := slices.Index(t.waiting, w); at >= 0 {
		t.waiting = slices.Delete(t.waiting, at, at+1)
		return ctx.Err()
	}
	return nil // the turn was granted meanwhile
}

// enqueue adds a waiter, which gets its turn at once if possible.
func (t *turns) enqueue(owner string) (*waiter, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if countOwned(t.waiting, func(w *waiter) string { return w.owner })[owner] >= maxWaiting {
		return nil, errManyWaiting
	}
	w := &waiter{owner, make(chan struct{})}
	t.waiting = append(t.waiting, w)
	t.grantLocked(func(other *waiter) bool { return other == w })
	return w, nil
}

// release ends a turn of an owner. Waiting requests of other owners go before its own.
func (t *turns) release(owner string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	at := slices.Index(t.running, owner)
	t.running = slices.Delete(t.running, at, at+1)
	t.grantLocked(func(w *waiter) bool { return w.owner != owner })
	t.grantLocked(func(w *waiter) bool { return w.owner == owner })
}

// grantLocked gives turns to the waiters that meet a condition, in the order of their arrival.
func (t *turns) grantLocked(condition func(*waiter) bool) {
	var left []*waiter
	for _, w := range t.waiting {
		if condition(w) && t.acquireLocked(w.owner) {
			close(w.granted)
		} else {
			left = append(left, w)
		}
	}
	t.waiting = left
}
