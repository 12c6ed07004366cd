package concurrency

import (
	"context"
	"fmt"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/client/lockqueue"
	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
)

// Hold represents something that is held: a lock, a slot of a semaphore, or a barrier that is up.
type Hold struct {
	ticket *ticket
	ctx    context.Context
	cancel context.CancelCauseFunc
}

// newHold returns the hold for a ticket whose turn has come.
func newHold(t *ticket) *Hold {
	h := &Hold{ticket: t}
	h.ctx, h.cancel = context.WithCancelCause(t.session.ctx)
	return h
}

// Token returns the fencing token. It is greater than the token of every earlier holder, unless a
// backup was restored since. The package comment says how to use it.
func (h *Hold) Token() int64 { return h.ticket.Revision }

// Key returns the key that represents the hold in the store.
func (h *Hold) Key() string { return h.ticket.Key }

// Context returns a context that ends with the hold. Its context.Cause is ErrReleased,
// ErrSessionLost or ErrSessionClosed. Except for a Term, the context does not end if another client
// deletes the key. Guard and Release detect that.
func (h *Hold) Context() context.Context { return h.ctx }

// Guard returns a condition for a transaction that must be committed only while the hold lasts.
func (h *Hold) Guard() clientv3.Cmp { return h.ticket.ExistsCmp() }

// Release ends the hold's context and then deletes its key. If ctx has already ended, Release still
// tries for one second. The error is ErrNotHeld if the hold was already over. After any other error
// the session retries the release in the background until it succeeds or the session ends.
func (h *Hold) Release(ctx context.Context) error {
	// The context ends first, so that the protected work is told to stop before another client can
	// acquire the hold.
	h.cancel(ErrReleased)
	return describe(h.ticket.release(ctx), "release %s", h.ticket.Key)
}

// release deletes the ticket's key. The error is ErrNotHeld if the key was already gone, if the
// session is lost, or if the session ends while release is still trying.
//
// While the session lasts, release retries temporary errors, even for gracePeriod after ctx has
// ended. If the deletion still fails, release returns the error, and the session keeps trying in
// the background. If Session.Close has already ended the session, release makes a single attempt.
func (t *ticket) release(ctx context.Context) error {
	s := t.session
	if s.lost() {
		return fmt.Errorf("%w: %w", ErrNotHeld, ErrSessionLost)
	}

	remove := func(ctx context.Context) (bool, error) { return t.Remove(ctx, s.client) }
	if s.ctx.Err() != nil {
		// The session is closed. If Close has failed to revoke the lease, the key still exists.
		return removalError(remove(ctx))
	}

	graceCtx, done := s.graceContext(ctx)
	defer done()
	mayHaveDeleted := false
	found, err := lockqueue.Retry(graceCtx, func() (bool, error) {
		found, err := remove(graceCtx)
		if err == nil && mayHaveDeleted {
			// The failed attempt may have deleted the key, so a missing key counts as released.
			found = true
		}
		mayHaveDeleted = mayHaveDeleted || err != nil && !rpcerr.IsRefused(err)
		return found, err
	})

	switch {
	case err != nil && s.ctx.Err() != nil: // the session has ended meanwhile, and the hold with it
		return fmt.Errorf("%w: %w", ErrNotHeld, context.Cause(s.ctx))
	case err != nil: // the key may still exist and block other clients
		s.removeLater(&leftover{remove: remove, since: time.Now(), nextTry: time.Now()})
	}
	return removalError(found, err)
}

// removalError returns err, or ErrNotHeld if a removal without an error has found no key.
func removalError(found bool, err error) error {
	if err == nil && !found {
		return ErrNotHeld
	}
	return err
}

// acquire joins a queue and waits for the caller's turn. It creates a key below prefix with the
// given value, and returns when no key below blockingPrefix is older than the new key. If the wait
// fails, acquire removes the new key.
//
// The two prefixes differ only for an RWMutex: a reader waits for writers, and a writer for both
// kinds of keys.
func (s *Session) acquire(ctx context.Context, prefix, blockingPrefix, value string) (h *Hold, err error) {
	err = s.runInSession(ctx, blockingPrefix, func(ctx context.Context) error {
		// The transaction that creates the key also reads the oldest key below blockingPrefix, so
		// that one request is enough if there is no contention.
		t, oldest, err := s.createTicket(ctx, prefix, value, nil,
			clientv3.OpGet(blockingPrefix, append(clientv3.WithFirstCreate(), clientv3.WithKeysOnly())...))
		if err != nil {
			return err
		}

		// The caller's turn has come if its own key is the oldest, or if there is no key below
		// blockingPrefix. The second case occurs for a reader, whose own key has another prefix.
		mustWait := len(oldest.Kvs) > 0 && string(oldest.Kvs[0].Key) != t.Key
		if mustWait {
			if err := t.awaitTurn(ctx, blockingPrefix); err != nil {
				s.removeKey(ctx, noLateKey, t.remove)
				return err
			}
		}
		h = newHold(t)
		return nil
	})
	return h, err
}

// tryAcquire creates a key below prefix if there is no key below blockingPrefix.
func (s *Session) tryAcquire(ctx context.Context, prefix, blockingPrefix string) (h *Hold, err error) {
	err = s.runInSession(ctx, blockingPrefix, func(ctx context.Context) error {
		none := clientv3.Compare(clientv3.CreateRevision(blockingPrefix), "=", 0).WithPrefix()
		// createTicket requires a read operation. tryAcquire does not use its response.
		t, _, err := s.createTicket(ctx, prefix, "", nil, clientv3.OpGet(prefix, clientv3.WithCountOnly()), none)
		if err == nil {
			h = newHold(t)
		}
		return err
	})
	return h, err
}

// ticket is a waiter's place in the queue: a key that is bound to the lease of its session.
type ticket struct {
	session *Session
	lockqueue.QueueKey

	// cleanup removes other keys that may remain after this one is removed. It is nil if there are
	// none.
	cleanup removeFunc
}

// newKey returns a key that was never used before: lease ids are not reused, and a session counts
// its keys.
func (s *Session) newKey(prefix string) string {
	return fmt.Sprintf("%s%x-%x", prefix, int64(s.Lease()), s.keyCount.Add(1))
}

// createTicket creates a key below prefix with the session's lease, and returns its ticket. The
// same transaction then executes read, a Get, whose response is the second result. If one of the
// conditions is false, no key is created and the error is ErrLocked. cleanup is stored in the
// ticket, and may be nil.
//
// After a temporary error, createTicket retries with a new key. The failed request may still create
// the old key, which the session then removes (see createKey).
func (s *Session) createTicket(
	ctx context.Context, prefix, value string, cleanup removeFunc, read clientv3.Op, conditions ...clientv3.Cmp,
) (*ticket, *clientv3.GetResponse, error) {
	var created *ticket // the ticket of the last attempt
	resp, err := lockqueue.Retry(ctx, func() (*clientv3.TxnResponse, error) {
		t := &ticket{session: s, QueueKey: lockqueue.QueueKey{Key: s.newKey(prefix)}, cleanup: cleanup}
		created = t
		put := clientv3.OpPut(t.Key, value, clientv3.WithLease(s.Lease()))
		return s.createKey(ctx, t.Key, func(ctx context.Context) clientv3.Txn {
			return s.client.Txn(ctx).If(conditions...).Then(put, read)
		}, t.remove)
	})

	if err != nil {
		return nil, nil, err
	}
	if !resp.Succeeded {
		return nil, nil, ErrLocked
	}

	// The revision of the transaction is the key's create revision. Responses[0] belongs to put,
	// and Responses[1] to read.
	created.Revision = resp.Header.Revision
	return created, (*clientv3.GetResponse)(resp.Responses[1].GetResponseRange()), nil
}

// remove deletes the ticket's key. Unlike QueueKey.Remove, it does not need to know the key's
// revision.
func (t *ticket) remove(ctx context.Context) (found bool, err error) {
	resp, err := t.session.client.Delete(ctx, t.Key)
	if err == nil && t.cleanup != nil {
		_, err = t.cleanup(ctx)
	}
	return err == nil && resp.Deleted > 0, err
}

// awaitTurn returns when no key below prefix is older than the ticket. The error is ErrNotHeld if
// the ticket's key was deleted meanwhile.
func (t *ticket) awaitTurn(ctx context.Context, prefix string) error {
	_, err := t.AwaitFirst(ctx, t.session.client, prefix)
	return err
}
