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
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/protocol/refusal"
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

// raftDropped is the text of the error with which a server refuses a write while its leader steps
// down. This error has no code of its own.
const raftDropped = "raft proposal dropped"

// Retry calls f until it succeeds, fails with an error that is not temporary, or ctx ends. It
// returns the last result of f. A call of f may have taken effect even if it failed.
func Retry[T any](ctx context.Context, f func() (T, error)) (T, error) {
	return retryWhile(ctx, IsTemporary, f)
}

// RetryAtRate is like Retry, but retries only while a limit on the rate refuses the request. Such a
// request has had no effect, so any write may be repeated.
func RetryAtRate[T any](ctx context.Context, f func() (T, error)) (T, error) {
	return retryWhile(ctx, exceedsRate, f)
}

func exceedsRate(err error) bool { return refusal.ReasonOf(err) == refusal.Rate }

func retryWhile[T any](ctx context.Context, mayPass func(error) bool, f func() (T, error)) (T, error) {
	for pause := minBackoff; ; pause = min(2*pause, maxBackoff) {
		result, err := f()
		if err == nil || !mayPass(err) {
			return result, err
		}
		if sleep(ctx, pause) != nil {
			return result, err
		}
	}
}

// sleep waits for a random time between half of pause and all of it. If ctx ends first, sleep
// returns its error.
func sleep(ctx context.Context, pause time.Duration) error {
	timer := time.NewTimer(pause/2 + rand.N(pause/2))
	defer timer.Stop()
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-timer.C:
		return nil
	}
}

// IsTemporary reports whether an error is temporary: the server is down or too busy, the cluster
// has no leader, or the request exceeds a rate. The same request may succeed later.
func IsTemporary(err error) bool {
	switch grpcCode(err) {
	case codes.Unavailable, codes.DeadlineExceeded:
		return true
	case codes.ResourceExhausted:
		return errors.Is(err, rpctypes.ErrTooManyRequests) || exceedsRate(err)
	case codes.Unknown:
		return rpctypes.ErrorDesc(err) == raftDropped
	}
	return false
}

// IsRefused reports whether an error says that a write was not applied and will not be applied
// later.
func IsRefused(err error) bool {
	switch grpcCode(err) {
	case codes.InvalidArgument, codes.NotFound, codes.PermissionDenied, codes.Unauthenticated, codes.FailedPrecondition:
		return true
	}
	return exceedsRate(err)
}

// IsFinal reports whether the outcome of a write is final: it was applied or refused, and will not
// be applied later. A server that runs out of space may return an error for a write that it has
// applied.
func IsFinal(err error) bool {
	if err == nil || IsRefused(err) {
		return true
	}
	code := grpcCode(err)
	return code == codes.ResourceExhausted || code == codes.DataLoss
}

// grpcCode returns the gRPC code of an error. It returns OK for errors that come neither from a
// server nor from a connection, such as the error of a context.
func grpcCode(err error) codes.Code {
	var known rpctypes.EtcdError
	if errors.As(err, &known) {
		return known.Code()
	}
	var other interface{ GRPCStatus() *status.Status }
	if errors.As(err, &other) {
		return other.GRPCStatus().Code()
	}
	return codes.OK
}
