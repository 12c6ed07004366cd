package revert

import (
	"context"
	"time"

	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
)

// kube-apiserver drops a watcher that cannot keep up, and the watcher resumes after the last
// revision that it has seen. It then never learns of the other objects of that revision. So each
// family of Kubernetes objects gets a transaction of its own.

const (
	// maxInFlight is how many families are written at once. They share the syncs of the log.
	maxInFlight = 16

	// graceTime is how long the writes in flight may go on after an interruption. The result then
	// has their revisions.
	graceTime = 2 * time.Second
)

// WriteInTurns calls write for the families 0 to n-1. A family begins when all earlier ones are
// written, or at once if it is independent. None begins after an error. WriteInTurns returns when
// all calls have ended. Its error is a refusal only if all errors are.
func WriteInTurns(
	ctx context.Context, n int, isIndependent func(i int) bool, write func(ctx context.Context, i int) error,
) (err error) {
	writeCtx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer cancel()
	defer context.AfterFunc(ctx, func() { time.AfterFunc(graceTime, cancel) })()

	results, inFlight := make(chan error), 0
	awaitAllBut := func(most int) {
		for ; inFlight > most; inFlight-- {
			if result := <-results; result != nil && (err == nil || rpcerr.IsRefused(err)) {
				err = result
			}
		}
	}

	begun := 0
	for ; begun < n; begun++ {
		if awaitAllBut(maxInFlight - 1); !isIndependent(begun) {
			awaitAllBut(0)
		}
		if err != nil || ctx.Err() != nil {
			break
		}
		inFlight++
		go func(i int) { results <- write(writeCtx, i) }(begun)
	}

	if awaitAllBut(0); err == nil && begun < n {
		return ctx.Err()
	}
	return err
}
