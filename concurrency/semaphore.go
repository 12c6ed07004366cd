package concurrency

import (
	"context"
	"fmt"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/client/lockqueue"
)

// MaxSlots is the largest number of slots of a semaphore. It is limited because the first waiter
// reads one key for each slot that is taken.
const MaxSlots = 4096

// Semaphore is a lock that a limited number of holders share. Waiters acquire its slots in the
// order in which they arrive.
//
// Holders release their slots in any order, so a waiter cannot wait for one particular holder. A
// semaphore therefore has two kinds of keys: a queue, in which each waiter watches the key before
// its own, and one key for each taken slot, which only the first waiter watches. A slot's key can
// exist only once, so there are never more holders than slots.
type Semaphore struct {
	session                 *Session
	queuePrefix, slotPrefix string
	n                       int
}

// NewSemaphore returns the semaphore called name with n slots. All users of the semaphore must pass
// the same n. The error is ErrInvalid if n is not between 1 and MaxSlots. The semaphore's keys are
// below name and a slash.
func NewSemaphore(s *Session, name string, n int) (*Semaphore, error) {
	if n < 1 || n > MaxSlots {
		return nil, fmt.Errorf("semaphore %s: %w: %d slots; give 1 to %d", quotePrefix(name), ErrInvalid, n, MaxSlots)
	}
	if err := checkPrefix(name + "/"); err != nil {
		return nil, fmt.Errorf("semaphore: %w", err)
	}
	return &Semaphore{session: s, queuePrefix: name + "/wait/", slotPrefix: name + "/slot/", n: n}, nil
}

// Acquire waits until it has acquired a slot. If ctx or the session ends first, Acquire leaves the
// queue, and the error says which of the two ended.
func (s *Semaphore) Acquire(ctx context.Context) (*Hold, error) {
	// Wait until the caller is the first in the queue.
	queueHold, err := s.session.acquire(ctx, s.queuePrefix, s.queuePrefix, "")
	if err != nil {
		return nil, describe(err, "acquire %s", s.slotPrefix)
	}

	// queueHold is only the place in the queue. The caller gets a hold for the slot instead.
	defer queueHold.cancel(ErrReleased)

	// Move from the queue into a slot as soon as one is free.
	waiter := queueHold.ticket
	var slot *ticket
	watches := lockqueue.NewWatches(s.session.client)
	err = s.session.runInSession(ctx, prefixChecked, func(ctx context.Context) (err error) {
		slot, err = repeatUntilTaken(ctx, func() (*ticket, error) { return s.moveToSlot(ctx, watches, waiter) })
		if err != nil {
			// Leave the queue, or the slot if a request without a response has taken one. Such a
			// request may still be in flight, but it fails once the waiter's key is gone. So no key
			// can appear after the removal (noLateKey).
			leave := func(ctx context.Context) (bool, error) { return s.leaveQueue(ctx, waiter) }
			s.session.removeKey(ctx, noLateKey, leave)
		}
		return err
	})
	if err != nil {
		return nil, describe(err, "acquire %s", s.slotPrefix)
	}
	return newHold(slot), nil
}

// repeatUntilTaken calls attempt until it returns a slot. Temporary errors are retried until ctx
// ends.
func repeatUntilTaken(ctx context.Context, attempt func() (slot *ticket, err error)) (*ticket, error) {
	for {
		if slot, err := lockqueue.Retry(ctx, attempt); slot != nil || err != nil {
			return slot, err
		}
	}
}

// moveToSlot makes one attempt to move the first waiter of the queue into a free slot, and returns
// that slot. If all slots are taken, it waits until one may be free.
//
// After that wait, or if the keys have changed between the read and the move, it returns nil and
// no error. The caller must then try again. It may also retry after an error: the waiter is then
// still in the queue, or already in its slot. The error is ErrNotHeld if the waiter is in neither.
func (s *Semaphore) moveToSlot(ctx context.Context, watches *lockqueue.Watches, waiter *ticket) (*ticket, error) {
	client := s.session.client

	// Read the keys of the taken slots. If the waiter's key is gone, slotOf needs their values too.
	resp, err := client.Txn(ctx).If(waiter.ExistsCmp()).Then(s.takenSlotsOp()).Else(s.slotOwnersOp()).Commit()
	if err != nil {
		return nil, err
	}

	taken := resp.Responses[0].GetResponseRange().Kvs
	if !resp.Succeeded {
		// The waiter's key is gone. An earlier request without an answer may have moved the waiter.
		own, found := slotOf(waiter, taken)
		if !found {
			return nil, ErrNotHeld
		}
		return s.slotTicket(own.Key, own.Revision), nil
	}

	key := s.freeSlot(taken)
	if key == "" { // all slots are taken, so wait until the key of one is deleted
		return nil, watches.AwaitEvent(ctx, s.slotPrefix, resp.Header.Revision+1, clientv3.WithPrefix(),
			clientv3.WithFilterPut())
	}

	// Create the slot's key and delete the waiter's key in one transaction. The slot's value is the
	// waiter's key, by which slotOf finds the slot if the response is lost.
	isFree := clientv3.Compare(clientv3.CreateRevision(key), "=", 0)
	moved, err := client.Txn(ctx).If(waiter.ExistsCmp(), isFree).Then(
		clientv3.OpPut(key, waiter.Key, clientv3.WithLease(s.session.Lease())),
		clientv3.OpDelete(waiter.Key)).Commit()
	if err != nil || !moved.Succeeded {
		return nil, err
	}
	return s.slotTicket(key, moved.Header.Revision), nil
}

// slotTicket returns the ticket for a slot that the session has taken.
func (s *Semaphore) slotTicket(key string, createRevision int64) *ticket {
	return &ticket{session: s.session, QueueKey: lockqueue.QueueKey{Key: key, Revision: createRevision}}
}

// slotOf returns the slot that the waiter t has acquired. The value of a slot's key is the key that
// its holder had in the queue.
func slotOf(t *ticket, slots []*mvccpb.KeyValue) (slot lockqueue.QueueKey, found bool) {
	for _, kv := range slots {
		if string(kv.Value) == t.Key {
			return lockqueue.QueueKey{Key: string(kv.Key), Revision: kv.CreateRevision}, true
		}
	}
	return lockqueue.QueueKey{}, false
}

// leaveQueue removes the waiter t from the queue, or from the slot that it acquired if the response
// to that request was lost.
func (s *Semaphore) leaveQueue(ctx context.Context, t *ticket) (found bool, err error) {
	resp, err := s.session.client.Txn(ctx).If(t.ExistsCmp()).Then(clientv3.OpDelete(t.Key)).
		Else(s.slotOwnersOp()).Commit()
	if err != nil || resp.Succeeded {
		return err == nil, err
	}

	slot, found := slotOf(t, resp.Responses[0].GetResponseRange().Kvs)
	if !found {
		return false, nil
	}
	return slot.Remove(ctx, s.session.client)
}

// TryAcquire acquires a slot if one is free and the semaphore has no waiters. Otherwise the error
// is ErrLocked.
func (s *Semaphore) TryAcquire(ctx context.Context) (*Hold, error) {
	var slot *ticket
	err := s.session.runInSession(ctx, prefixChecked, func(ctx context.Context) (err error) {
		slot, err = repeatUntilTaken(ctx, func() (*ticket, error) { return s.trySlot(ctx) })
		return err
	})
	if err != nil {
		return nil, describe(err, "try to acquire %s", s.slotPrefix)
	}
	return newHold(slot), nil
}

// trySlot takes a free slot and returns it. If another client was faster, it returns nil and no
// error, and the caller tries again. The error is ErrLocked if no slot is free or the semaphore has
// waiters.
func (s *Semaphore) trySlot(ctx context.Context) (*ticket, error) {
	// Waiters come first, so the queue must be empty.
	noWaiters := clientv3.Compare(clientv3.CreateRevision(s.queuePrefix), "=", 0).WithPrefix()
	resp, err := s.session.client.Txn(ctx).If(noWaiters).Then(s.takenSlotsOp()).Commit()
	if err != nil {
		return nil, err
	}
	if !resp.Succeeded {
		return nil, ErrLocked
	}

	key := s.freeSlot(resp.Responses[0].GetResponseRange().Kvs)
	if key == "" {
		return nil, ErrLocked
	}

	// If createKey fails although take may have succeeded, it frees the slot with removeOwn. By
	// then the slot may belong to another call. So take stores a unique value, owner, and removeOwn
	// deletes the key only if it has that value. newKey only generates a name, and writes nothing.
	owner := s.session.newKey(s.queuePrefix)
	take := func(ctx context.Context) clientv3.Txn {
		isFree := clientv3.Compare(clientv3.CreateRevision(key), "=", 0)
		return s.session.client.Txn(ctx).If(noWaiters, isFree).
			Then(clientv3.OpPut(key, owner, clientv3.WithLease(s.session.Lease())))
	}
	removeOwn := func(ctx context.Context) (bool, error) {
		resp, err := s.session.client.Txn(ctx).If(clientv3.Compare(clientv3.Value(key), "=", owner)).
			Then(clientv3.OpDelete(key)).Commit()
		return err == nil && resp.Succeeded, err
	}

	taken, err := s.session.createKey(ctx, key, take, removeOwn)
	if err != nil || !taken.Succeeded {
		return nil, err
	}
	return s.slotTicket(key, taken.Header.Revision), nil
}

// takenSlotsOp returns the operation that reads the keys of the taken slots.
func (s *Semaphore) takenSlotsOp() clientv3.Op {
	return clientv3.OpGet(s.slotPrefix, clientv3.WithPrefix(), clientv3.WithKeysOnly())
}

// slotOwnersOp returns the operation that reads the keys of the taken slots with their holders.
func (s *Semaphore) slotOwnersOp() clientv3.Op {
	return clientv3.OpGet(s.slotPrefix, clientv3.WithPrefix())
}

// freeSlot returns the key of a free slot, or "" if all are taken.
func (s *Semaphore) freeSlot(taken []*mvccpb.KeyValue) string {
	used := make(map[string]bool, len(taken))
	for _, kv := range taken {
		used[string(kv.Key)] = true
	}
	for i := range s.n {
		if key := fmt.Sprintf("%s%03x", s.slotPrefix, i); !used[key] {
			return key
		}
	}
	return ""
}
