// Package chans coordinates goroutines: it uses channels as signals without blocking, and runs
// calls side by side.
package chans

import (
	"context"
	"iter"
	"sync"
)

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

// AskEach calls ask for all items at once, and yields the results as they arrive. The remaining
// calls are canceled and awaited when the loop ends.
func AskEach[T, R any](ctx context.Context, items []T, ask func(context.Context, T) (R, error)) iter.Seq2[R, error] {
	type result struct {
		answer R
		err    error
	}
	return func(yield func(R, error) bool) {
		ctx, cancel := context.WithCancel(ctx)
		var asking sync.WaitGroup
		defer asking.Wait()
		defer cancel()

		results := make(chan result, len(items))
		for _, item := range items {
			asking.Go(func() {
				answer, err := ask(ctx, item)
				results <- result{answer, err}
			})
		}
		for range items {
			if r := <-results; !yield(r.answer, r.err) {
				return
			}
		}
	}
}

// Start calls run on a goroutine. stop cancels its context and waits for it, and may be repeated.
func Start(ctx context.Context, run func(context.Context)) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup
	running.Go(func() { run(ctx) })
	return func() {
		cancel()
		running.Wait()
	}
}
