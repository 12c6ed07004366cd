// Package lockqueue implements the queue on which all locks and elections in the store are built.
// Waiters queue in the order in which they arrive. Each waiter waits for the deletion of an older
// key, and keeps its place while the servers do not answer. The package concurrency and the Lock
// and Election services use it.
package lockqueue

import (
	"context"
	"errors"
	"math/rand/v2"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
)

// ErrGone says that the key of a waiter or holder is no longer in its queue.
var ErrGone = errors.New("not held: its key is gone from the store")

// QueueKey is a key in a queue. All keys of a queue have the same prefix and are ordered by their
// create revisions. No two keys have the same create revision, because each one is created by its
// own transaction.
type QueueKey struct {
	Key      string
	Revision int64 // the key's create revision
}

// ExistsCmp returns the condition that the key still exists. If Revision is 0, it is the condition
// that there is no such key.
func (k QueueKey) ExistsCmp() clientv3.Cmp {
	return clientv3.Compare(clientv3.CreateRevision(k.Key), "=", k.Revision)
}

// Remove deletes the key and reports whether it existed.
func (k QueueKey) Remove(ctx context.Context, client *Client) (found bool, err error) {
	resp, err := client.Txn(ctx).If(k.ExistsCmp()).Then(clientv3.OpDelete(k.Key)).Commit()
	return err == nil && resp.Succeeded, err
}

// AwaitFirst waits until no key below prefix is older than k. It returns the header of the response
// that showed this. The error is ErrGone if k was deleted meanwhile.
func (k QueueKey) AwaitFirst(ctx context.Context, client *Client, prefix string) (*pb.ResponseHeader, error) {
	// These options select the key that was created last before k.
	predecessor := append(clientv3.WithLastCreate(), clientv3.WithMaxCreateRev(k.Revision-1), clientv3.WithKeysOnly())
	watches := NewWatches(client)

	for {
		resp, err := Retry(ctx, func() (*clientv3.TxnResponse, error) {
			return client.Txn(ctx).If(k.ExistsCmp()).Then(clientv3.OpGet(prefix, predecessor...)).Commit()
		})
		if err != nil {
			return nil, err
		}
		if !resp.Succeeded {
			return nil, ErrGone
		}

		older := resp.Responses[0].GetResponseRange().Kvs
		if len(older) == 0 {
			return resp.Header, nil
		}

		// Watch from the revision after the read, so that no deletion is missed. The loop then
		// reads again, because the deleted key may have been a waiter and not the holder.
		if err := watches.AwaitEvent(ctx, string(older[0].Key), resp.Header.Revision+1,
			clientv3.WithFilterPut()); err != nil {
			return nil, err
		}
	}
}

// AwaitDeletes waits until all keys below prefix whose create revision is in the range
// (after, upTo] are deleted. If upTo is 0, it stands for the revision at the time of the call.
func AwaitDeletes(ctx context.Context, client *Client, prefix string, after, upTo int64) error {
	watches := NewWatches(client)
	for {
		// Read the newest of the keys. WithMaxCreateRev(0) sets no limit.
		last := append(clientv3.WithLastCreate(), clientv3.WithMinCreateRev(after+1), clientv3.WithMaxCreateRev(upTo),
			clientv3.WithKeysOnly())
		resp, err := Retry(ctx, func() (*clientv3.GetResponse, error) { return client.Get(ctx, prefix, last...) })
		if err != nil {
			return err
		}

		if len(resp.Kvs) == 0 {
			return nil
		}

		// Fix the limit at the first read, so that keys created later do not prolong the wait.
		if upTo == 0 {
			upTo = resp.Header.Revision
		}

		// Wait until this key is deleted, and then look for remaining ones.
		if err := watches.AwaitEvent(ctx, string(resp.Kvs[0].Key), resp.Header.Revision+1,
			clientv3.WithFilterPut()); err != nil {
			return err
		}
	}
}

// The pause between two attempts grows from minBackoff to maxBackoff. The first pauses are short
// enough to notice a new leader at once. The later ones are long enough that a thousand waiters do
// not overload a cluster that has just recovered.
const (
	minBackoff = 20 * time.Millisecond
	maxBackoff = time.Second
)

// Retry calls f until it succeeds, fails with an error that is not temporary, or ctx ends. It
// returns the last result of f. A call of f may have taken effect even if it failed.
func Retry[T any](ctx context.Context, f func() (T, error)) (T, error) {
	return retryWhile(ctx, rpcerr.IsTemporary, f)
}

// RetryAtRate is like Retry, but retries only while a limit on the rate refuses the request. Such a
// request has had no effect, so any write may be repeated.
func RetryAtRate[T any](ctx context.Context, f func() (T, error)) (T, error) {
	return retryWhile(ctx, rpcerr.ExceedsRate, f)
}

func retryWhile[T any](ctx context.Context, mayPass func(error) bool, f func() (T, error)) (T, error) {
	for pause := minBackoff; ; pause = min(2*pause, maxBackoff) {
		result, err := f()
		if err == nil || !mayPass(err) {
			return result, err
		}
		if !deadline.Sleep(ctx, jitter(pause)) {
			return result, err
		}
	}
}

// jitter returns a random time between half of d and all of it.
func jitter(d time.Duration) time.Duration { return d/2 + rand.N(d/2) }
