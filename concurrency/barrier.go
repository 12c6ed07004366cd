package concurrency

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/client/lockqueue"
)

// Barrier makes its waiters wait while at least one participant holds it up. Any number of
// participants can raise it, each with its own [Hold]. The barrier is down when all of these are
// released or their sessions have ended.
type Barrier struct {
	session *Session
	prefix  string
}

// NewBarrier returns the barrier called name. Its keys are below name and a slash.
func NewBarrier(s *Session, name string) *Barrier { return &Barrier{session: s, prefix: name + "/"} }

// Raise holds the barrier up until the returned Hold is released or the session ends. It does not
// wait for other participants.
func (b *Barrier) Raise(ctx context.Context) (h *Hold, err error) {
	err = b.session.runInSession(ctx, b.prefix, func(ctx context.Context) error {
		// createTicket requires a read operation. Raise does not use its response.
		t, _, err := b.session.createTicket(ctx, b.prefix, "", nil, clientv3.OpGet(b.prefix, clientv3.WithCountOnly()))
		if err == nil {
			h = newHold(t)
		}
		return err
	})
	return h, describe(err, "raise barrier %s", b.prefix)
}

// Wait returns when every Hold that kept the barrier up at the time of the call has ended. It does
// not wait for a Hold that is taken later, and returns at once if the barrier is down. If ctx or
// the session ends first, the error says which.
func (b *Barrier) Wait(ctx context.Context) error {
	err := b.session.runInSession(ctx, b.prefix, func(ctx context.Context) error {
		return lockqueue.AwaitDeletes(ctx, b.session.client, b.prefix, 0, 0)
	})
	return describe(err, "wait for barrier %s", b.prefix)
}

// MaxParticipants is the largest number of participants of a DoubleBarrier. It is limited because
// each participant reads the keys of all others when it enters.
const MaxParticipants = 1024

// DoubleBarrier lets a fixed number of participants begin together and end together. It can be used
// for any number of rounds.
//
// Each participant owns a key. The participant that completes the number writes the door's key, and
// the modification revision of that key is the end of a round. A round consists of the participants
// that arrived after the end of the previous round. The door's value lists the ends of earlier
// rounds while any of their participants remain. So a participant that reads the door late still
// finds its own round, and a door left behind by participants that died admits no others.
type DoubleBarrier struct {
	session                    *Session
	participantPrefix, doorKey string
	n                          int
}

// NewDoubleBarrier returns the barrier called name for n participants. All participants must pass
// the same n. The error is ErrInvalid if n is not between 1 and MaxParticipants. The barrier's keys
// are below name and a slash.
func NewDoubleBarrier(s *Session, name string, n int) (*DoubleBarrier, error) {
	if n < 1 || n > MaxParticipants {
		return nil, fmt.Errorf("double barrier %s: %w: %d participants; give 1 to %d", quotePrefix(name), ErrInvalid, n,
			MaxParticipants)
	}
	if err := checkPrefix(name + "/"); err != nil {
		return nil, fmt.Errorf("double barrier: %w", err)
	}
	return &DoubleBarrier{session: s, participantPrefix: name + "/in/", doorKey: name + "/door", n: n}, nil
}

// Entry represents a participant that has entered a DoubleBarrier.
type Entry struct {
	barrier *DoubleBarrier
	hold    *Hold
	round   round
}

// Context returns a context that ends when the participant leaves or the session ends.
func (e *Entry) Context() context.Context { return e.hold.Context() }

// Token returns the revision at which the barrier opened. It is the same for all participants of a
// round, and greater than the tokens of earlier rounds.
func (e *Entry) Token() int64 { return e.round.end }

// Enter waits until n participants are waiting, including the caller. Participants whose sessions
// end while they wait do not count. More than n participants may enter if they arrive at the same
// time. If ctx or the session ends first, Enter withdraws the caller, and the error says which of
// the two ended.
func (b *DoubleBarrier) Enter(ctx context.Context) (e *Entry, err error) {
	err = b.session.runInSession(ctx, prefixChecked, func(ctx context.Context) error {
		// Create the caller's key. removeDoor runs when this key is removed, so that the last
		// participant also deletes b.doorKey. The OpGet is there only because createTicket
		// requires a read operation.
		t, _, err := b.session.createTicket(ctx, b.participantPrefix, "", b.removeDoor,
			clientv3.OpGet(b.doorKey, clientv3.WithKeysOnly()))
		if err != nil {
			return err
		}

		entered, err := b.awaitRound(ctx, t)
		if err != nil {
			// Withdraw the caller, so that later participants do not count it.
			b.session.removeKey(ctx, noLateKey, t.remove)
			return err
		}
		e = &Entry{barrier: b, hold: newHold(t), round: entered}
		return nil
	})
	return e, describe(err, "enter barrier %s", b.participantPrefix)
}

// awaitRound blocks until b.n participants are waiting, including the one with the ticket t. It
// returns their round, which identifies the participants that enter together. The last participant
// to arrive "opens the door": it writes the key b.doorKey, which the others watch. The error is
// ErrNotHeld if the key of t is gone.
func (b *DoubleBarrier) awaitRound(ctx context.Context, t *ticket) (round, error) {
	client := b.session.client
	watches := lockqueue.NewWatches(client)
	for {
		resp, err := lockqueue.Retry(ctx, func() (*clientv3.TxnResponse, error) {
			return client.Txn(ctx).If(t.ExistsCmp()).Then(
				clientv3.OpGet(b.doorKey),
				clientv3.OpGet(b.participantPrefix, clientv3.WithPrefix(), clientv3.WithKeysOnly())).Commit()
		})
		if err != nil {
			return round{}, err
		}
		if !resp.Succeeded {
			return round{}, ErrNotHeld
		}

		rounds := parseRounds(resp.Responses[0].GetResponseRange().Kvs)
		if r, found := rounds.roundOf(t.Revision); found {
			return r, nil
		}

		// The door has not opened for t yet. Count t and the participants that wait ahead of it. If
		// they are too few, wait for a later participant to open the door. Otherwise open it.
		// Either way, the next iteration checks whether the door has opened for t.
		participants := resp.Responses[1].GetResponseRange().Kvs
		if countWaiting(participants, rounds.lastEnd(), t.Revision) < b.n {
			err = watches.AwaitEvent(ctx, b.doorKey, resp.Header.Revision+1, clientv3.WithFilterDelete())
		} else {
			err = b.openDoor(ctx, t, rounds, participants)
		}
		if err != nil {
			return round{}, err
		}
	}
}

// openDoor ends the round of the participant t by writing the door's key. ended and participants
// are the results of the last read. openDoor does nothing if t's key is gone, or if another
// participant has opened the door since that read.
func (b *DoubleBarrier) openDoor(ctx context.Context, t *ticket, ended rounds, participants []*mvccpb.KeyValue) error {
	// The last end is the door's modification revision at the read, or 0 if there was no door.
	isUnchanged := clientv3.Compare(clientv3.ModRevision(b.doorKey), "=", ended.lastEnd())

	// The revision of the put becomes the end of t's round. The value keeps the earlier ends that
	// are still needed.
	put := clientv3.OpPut(b.doorKey, ended.pruneEnds(participants).String())
	_, err := lockqueue.Retry(ctx, func() (*clientv3.TxnResponse, error) {
		return b.session.client.Txn(ctx).If(t.ExistsCmp(), isUnchanged).Then(put).Commit()
	})
	return err
}

// countWaiting counts the participants whose keys were created after the revision ended, up to and
// including the revision last. So among the participants that complete the number, the last to
// arrive counts all the others.
func countWaiting(in []*mvccpb.KeyValue, ended, last int64) (n int) {
	for _, kv := range in {
		if kv.CreateRevision > ended && kv.CreateRevision <= last {
			n++
		}
	}
	return n
}

// Leave waits until all participants of the round have left or their sessions have ended. The
// caller counts as having left as soon as it calls Leave. If ctx or the session ends first, the
// error says which, and Leave may be called again to wait for the others.
func (e *Entry) Leave(ctx context.Context) error {
	b := e.barrier
	err := b.session.runInSession(ctx, prefixChecked, func(ctx context.Context) error {
		// End the entry's context, and then remove the caller's key, for which the other
		// participants wait. If the removal fails, the session repeats it in the background.
		e.hold.cancel(ErrReleased)
		b.session.removeKey(ctx, noLateKey, e.hold.ticket.remove)

		// Wait until the keys of the other participants of this round are gone too.
		if err := lockqueue.AwaitDeletes(ctx, b.session.client, b.participantPrefix, e.round.after,
			e.round.end); err != nil {
			return err
		}

		// Removing the last participant's key also removes the door (ticket.cleanup). That does not
		// happen if the last participant has died, so the door is removed here too.
		b.session.removeKey(ctx, noLateKey, b.removeDoor)
		return nil
	})
	return describe(err, "leave barrier %s", b.participantPrefix)
}

// removeDoor removes the door's key if no participants remain.
func (b *DoubleBarrier) removeDoor(ctx context.Context) (found bool, err error) {
	empty := clientv3.Compare(clientv3.CreateRevision(b.participantPrefix), "=", 0).WithPrefix()
	resp, err := b.session.client.Txn(ctx).If(empty).Then(clientv3.OpDelete(b.doorKey)).Commit()
	return err == nil && resp.Succeeded, err
}

// round is one round of a DoubleBarrier. The keys of its participants were created between the
// revisions after and end. The door opened for them at end.
type round struct{ after, end int64 }

// rounds lists the revisions at which rounds ended, in ascending order. The last element is the end
// of the last round. Earlier ends are kept only if they delimit a round that still has
// participants.
type rounds []int64

// parseRounds reads the rounds from the door's key, if it exists. The key's modification revision
// is the end of the last round, and its value lists the earlier ends.
func parseRounds(door []*mvccpb.KeyValue) rounds {
	var r rounds
	for _, kv := range door {
		for field := range strings.FieldsSeq(string(kv.Value)) {
			if end, err := strconv.ParseInt(field, 16, 64); err == nil {
				r = append(r, end)
			}
		}
		r = append(r, kv.ModRevision)
	}
	return r
}

// lastEnd returns the revision at which the last round ended, or 0 if there was none.
func (r rounds) lastEnd() int64 {
	if len(r) == 0 {
		return 0
	}
	return r[len(r)-1]
}

// roundOf returns the round of a participant whose key was created at the given revision, if that
// round has ended.
func (r rounds) roundOf(created int64) (found round, ended bool) {
	i, _ := slices.BinarySearch(r, created)
	if i == len(r) {
		return round{}, false
	}
	found.end = r[i]
	if i > 0 {
		found.after = r[i-1]
	}
	return found, true
}

// pruneEnds returns the last end and the ends that delimit the rounds of the remaining
// participants.
func (r rounds) pruneEnds(in []*mvccpb.KeyValue) rounds {
	needed := map[int64]bool{r.lastEnd(): true}
	for _, kv := range in {
		if of, ended := r.roundOf(kv.CreateRevision); ended {
			needed[of.after], needed[of.end] = true, true
		}
	}
	return slices.DeleteFunc(slices.Clone(r), func(end int64) bool { return !needed[end] })
}

// String encodes the rounds as the value of the door's key. The last end is included, because
// writing the key ends another round.
func (r rounds) String() string {
	fields := make([]string, len(r))
	for i, end := range r {
		fields[i] = strconv.FormatInt(end, 16)
	}
	return strings.Join(fields, " ")
}
