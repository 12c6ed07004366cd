package concurrency

import (
	"context"
	"fmt"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/lockqueue"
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
	first, err := s.session.acquire(ctx, s.queuePrefix, s.queuePrefix, "")
	if err != nil {
		return nil, describe(err, "acquire %s", s.slotPrefix)
	}

	// first is only the place in the queue. The caller gets a hold for the slot instead.
	defer first.cancel(ErrReleased)

	// Move from the queue into a slot as soon as one is free. moveToSlot fills in slot.
	waiter, slot := first.ticket, &ticket{session: s.session}
	watches := lockqueue.NewWatches(s.session.client)
	err = s.session.runInSession(ctx, prefixChecked, func(ctx context.Context) error {
		err := repeatUntilTaken(ctx, slot, func() error { return s.moveToSlot(ctx, watches, waiter, slot) })
		if err != nil {
			// Leave the queue. A request of moveToSlot may still be in flight, but it creates a
			// slot's key only while the waiter's key exists. leaveQueue deletes the waiter's key,
			// so no key can appear afterwards (noLateKey).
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

// repeatUntilTaken calls attempt until it has taken a slot, which it shows by setting
// slot.Revision. Temporary errors are retried until ctx ends.
func repeatUntilTaken(ctx context.Context, slot *ticket, attempt func() error) error {
	for slot.Revision == 0 {
		if _, err := lockqueue.Retry(ctx, func() (struct{}, error) { return struct{}{}, attempt() }); err != nil {
			return err
		}
	}
	return nil
}

// moveToSlot makes one attempt to move t, the first waiter of the queue, into a free slot. On
// success, slot has the key and the create revision of that slot.
//
// If slot.Revision is still 0 and the error is nil, the caller must try again: either all slots
// were taken and moveToSlot has waited until one was released, or the keys have changed between the
// read and the move. The caller may also retry after an error: the waiter is then still in the
// queue, or already in its slot. The error is ErrNotHeld if the waiter is in neither.
func (s *Semaphore) moveToSlot(ctx context.Context, watches *lockqueue.Watches, t, slot *ticket) error {
	client := s.session.client

	// Read the keys of the taken slots. If the waiter's key is gone, slotOf needs their values too.
	resp, err := client.Txn(ctx).If(t.ExistsCmp()).Then(s.takenSlotsOp()).Else(s.slotOwnersOp()).Commit()
	if err != nil {
		return err
	}

	slots := resp.Responses[0].GetResponseRange().Kvs
	if !resp.Succeeded {
		// The waiter's key is gone. An earlier request without an answer may have moved the waiter.
		got, found := slotOf(t, slots)
		if !found {
			return ErrNotHeld
		}
		slot.QueueKey = got
		return nil
	}

	slot.Key = s.freeSlot(slots)
	if slot.Key == "" { // all slots are taken, so wait until the key of one is deleted
		return watches.AwaitEvent(ctx, s.slotPrefix, resp.Header.Revision+1, clientv3.WithPrefix(),
			clientv3.WithFilterPut())
	}

	// Create the slot's key and delete the waiter's key in one transaction. slot.Revision is still
	// 0, so slot.ExistsCmp requires that the slot's key does not exist. The value is t.Key, by
	// which slotOf finds the slot if the response is lost.
	moved, err := client.Txn(ctx).If(t.ExistsCmp(), slot.ExistsCmp()).
		Then(clientv3.OpPut(slot.Key, t.Key, clientv3.WithLease(s.session.Lease())), clientv3.OpDelete(t.Key)).Commit()
	if err == nil && moved.Succeeded {
		slot.Revision = moved.Header.Revision
	}
	return err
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
	slot := &ticket{session: s.session}
	err := s.session.runInSession(ctx, prefixChecked, func(ctx context.Context) error {
		return repeatUntilTaken(ctx, slot, func() error { return s.trySlot(ctx, slot) })
	})
	if err != nil {
		return nil, describe(err, "try to acquire %s", s.slotPrefix)
	}
	return newHold(slot), nil
}

// trySlot acquires a free slot. If another client was faster, it leaves slot.Revision at 0, and the
// caller tries again. The error is ErrLocked if no slot is free or the semaphore has waiters.
func (s *Semaphore) trySlot(ctx context.Context, slot *ticket) error {
	// Waiters come first, so the queue must be empty.
	idle := clientv3.Compare(clientv3.CreateRevision(s.queuePrefix), "=", 0).WithPrefix()
	resp, err := s.session.client.Txn(ctx).If(idle).Then(s.takenSlotsOp()).Commit()
	if err != nil {
		return err
	}
	if !resp.Succeeded {
		return ErrLocked
	}

	slot.Key = s.freeSlot(resp.Responses[0].GetResponseRange().Kvs)
	if slot.Key == "" {
		return ErrLocked
	}

	// If the outcome of take is unknown, createKey calls removeOwn. Another call may hold the slot
	// by then. So the slot's key gets a unique value, owner, by which removeOwn recognizes it.
	key, owner := slot.Key, s.session.newKey(s.queuePrefix)
	take := func(ctx context.Context) clientv3.Txn {
		// slot.Revision is still 0, so slot.ExistsCmp requires that the slot's key does not exist.
		return s.session.client.Txn(ctx).If(idle, slot.ExistsCmp()).
			Then(clientv3.OpPut(key, owner, clientv3.WithLease(s.session.Lease())))
	}
	removeOwn := func(ctx context.Context) (bool, error) {
		resp, err := s.session.client.Txn(ctx).If(clientv3.Compare(clientv3.Value(key), "=", owner)).
			Then(clientv3.OpDelete(key)).Commit()
		return err == nil && resp.Succeeded, err
	}

	taken, err := s.session.createKey(ctx, key, take, removeOwn)
	if err == nil && taken.Succeeded {
		slot.Revision = taken.Header.Revision
	}
	return err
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
