// Package chans coordinates goroutines: it uses channels as signals without blocking, and runs
// calls side by side.
package chans

import "sync"

// IsClosed reports whether a channel is closed. No values may be sent on the channel.
func IsClosed(ch <-chan struct{}) bool {
	select {
	case <-ch:
		return true
	default:
		return false
	}
}

// Wake wakes the goroutine that receives from ch, which must have capacity 1. It does not block,
// and does nothing for a nil channel.
func Wake(ch chan<- struct{}) {
	select {
	case ch <- struct{}{}:
	default: // an earlier value already wakes the goroutine
	}
}

// Gather calls ask for all items at once, waits for the calls, and returns their results in the
// order of the items.
func Gather[T, R any](items []T, ask func(T) R) []R {
	results := make([]R, len(items))
	Each(items, func(i int, item T) { results[i] = ask(item) })
	return results
}

// Each calls do for all items at once, and waits for the calls.
func Each[T any](items []T, do func(i int, item T)) {
	var running sync.WaitGroup
	for i, item := range items {
		running.Go(func() { do(i, item) })
	}
	running.Wait()
}
