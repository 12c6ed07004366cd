package mirror

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/client/feed"
	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
)

const (
	// readAhead is how many batches are buffered while a transaction is in flight. Most have one
	// revision, and each ends after batchBytes. The rest waits in the old cluster.
	readAhead, batchBytes = 64, 2 << 20
	// retryPause is the time between two attempts to reach a cluster.
	retryPause = 500 * time.Millisecond
)

// watchBatch has revisions from a watch, the error that interrupted it, or both. The watch goes on
// unless the error is final, see isFinal.
type watchBatch struct {
	revisions []feed.Revision
	err       error
}

// appendPending adds the batches that already wait in the channel, up to the number of revisions
// that can be in flight together.
func (b watchBatch) appendPending(more <-chan watchBatch) watchBatch {
	for b.err == nil && len(b.revisions) < maxPipeline {
		select {
		case next, open := <-more:
			if !open {
				return b
			}
			b.revisions, b.err = append(b.revisions, next.revisions...), next.err
		default:
			return b
		}
	}
	return b
}

// watchChanges watches all keys of the old cluster from revision g.Next on, and sends complete
// revisions on the returned channel. If the watch fails, it sends the error too, and then resumes
// the watch. It closes the channel when ctx ends, or after an error that no retry would change.
func watchChanges(ctx context.Context, client *clientv3.Client, g feed.Gatherer) <-chan watchBatch {
	out := make(chan watchBatch, readAhead)
	go func() {
		defer close(out)
		for {
			err := readStream(ctx, client, &g, out)
			select {
			case out <- watchBatch{err: err}:
			case <-ctx.Done():
				return
			}
			if isFinal(err) {
				return
			}
			deadline.Sleep(ctx, retryPause)
		}
	}()
	return out
}

// countBatch returns how many of the revisions make the next batch.
func countBatch(revisions []feed.Revision) (n int) {
	for bytes := 0; n < len(revisions) && bytes < batchBytes; n++ {
		bytes += revisions[n].Size()
	}
	return n
}

// readStream opens one watch stream and sends its revisions to out until the stream fails. It
// returns the reason.
func readStream(ctx context.Context, client *clientv3.Client, g *feed.Gatherer, out chan<- watchBatch) error {
	err := g.Watch(ctx, client.ActiveConnection(), func(revisions []feed.Revision) error {
		for len(revisions) > 0 {
			n := countBatch(revisions)
			select {
			case out <- watchBatch{revisions: slices.Clone(revisions[:n])}: // or it would retain the others
				revisions = revisions[n:]
			case <-ctx.Done():
				return ctx.Err()
			}
		}
		return nil
	})

	canceled, isCanceled := errors.AsType[*feed.CanceledError](err)
	switch {
	case errors.Is(err, feed.ErrUnusable):
		return rpcerr.Final(fmt.Errorf("%w; restore a snapshot that was saved after it", err))
	case !isCanceled:
		return err
	case canceled.Compacted != 0:
		return compactedError(g.Next, canceled.Compacted)
	case errors.Is(rpcerr.Mentioned(canceled.Reason), rpctypes.ErrPermissionDenied):
		return rpcerr.Final(errors.Join(err, errors.New("--from-user needs the role root")))
	}
	return err
}
