package revert

import (
	"context"
	"path"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
	"github.com/dolmen-io/dolmen/internal/kubernetes"
)

// kube-apiserver drops a watcher that cannot keep up, and the watcher resumes after the last
// revision that it has seen. It then never learns of the other objects of that revision. So each
// family of Kubernetes objects gets a transaction of its own (WriteInTurns), and each object a
// revision that it shares with no earlier object of its kind (Announce).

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

// Announce follows a transaction that has written a family at a revision. It writes each object
// that follows another of its kind once more, unchanged and alone, and calls onWrite with the new
// revision. It leaves out an object that has changed meanwhile, because watchers see that change.
func (c *Client) Announce(ctx context.Context, family []*mvccpb.KeyValue, revision int64, onWrite func(int64)) error {
	if len(family) < 2 {
		return nil
	}

	isSeen := map[[2]string]bool{}
	for _, kv := range family {
		o := kubernetes.Identify(kv.GetValue())
		if o == nil {
			continue
		}
		if kind := [2]string{path.Dir(o.APIVersion), o.Kind}; !isSeen[kind] {
			isSeen[kind] = true
			continue
		}

		key := string(kv.Key)
		unchanged := clientv3.Compare(clientv3.ModRevision(key), "=", revision)
		res, err := c.Send(ctx, clientv3.OpTxn([]clientv3.Cmp{unchanged}, []clientv3.Op{newWrite(key, kv)}, nil))
		if err != nil {
			return err
		}
		if res.Txn().Succeeded {
			onWrite(res.Txn().Header.Revision)
		}
	}
	return nil
}
