package concurrency

import (
	"context"
	"slices"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/client/lockqueue"
	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
)

const (
	// gracePeriod is how long a request continues after its caller has given up. By then its
	// outcome is usually known, and the key that it created can be removed at once.
	gracePeriod = time.Second
	// lateWriteWindow is how long after a failed request its write may still be applied. Servers
	// give up on a write after seconds. The rest allows for a member that was suspended while it
	// held the write.
	lateWriteWindow = 10 * time.Minute
	// removalTimeout ends a background request to a server that does not respond, so that the next
	// request is sent to another server.
	removalTimeout = 5 * time.Second
	// unansweredPause is the pause before the next background request if no server has answered the
	// last one.
	unansweredPause = 250 * time.Millisecond
	// shortestPause is the shortest pause before the session looks again for a key that did not
	// exist.
	shortestPause = 20 * time.Millisecond
)

// noLateKey is the argument late of removeKey if no request can create the key any more.
const noLateKey = ""

// removeFunc deletes the key that a call has created, and reports whether the key existed. It may
// be repeated.
type removeFunc func(ctx context.Context) (found bool, err error)

// leftover is a key that a call may have created and that has no holder.
//
// Each key is created by exactly one request. So once the key was found and deleted, it cannot come
// back. If the key is not found and the outcome of that request is unknown, the request may still
// be applied, and the session has to look for the key again.
type leftover struct {
	remove  removeFunc
	lateKey string    // the key, if the request that creates it may still be applied, else ""
	since   time.Time // when the removal began

	// nextTry is when to look for the key again. It is zero once the key is certainly gone. After
	// removeLater, only the goroutine of removeLeftovers uses it.
	nextTry time.Time
}

// leftovers are the keys that a session removes in the background.
type leftovers struct {
	mu sync.Mutex

	// keys is guarded by mu. removeLater starts a goroutine when keys stops being empty. That
	// goroutine ends when dueKeys has emptied keys, or with the session.
	keys []*leftover

	// wake wakes the goroutine when keys are added. Its capacity is 1.
	wake chan struct{}
}

// createKey commits the transaction that txn builds, which creates key with the session's lease. A
// transaction whose conditions fail is no error: the caller must check Succeeded. After an error,
// the caller must not use the response.
//
// A failed call must not leave the key behind. So createKey deletes it with remove if the commit
// fails but may have taken effect, or if it succeeds after ctx has ended. In both cases it returns
// an error, and the deletion may continue in the background.
func (s *Session) createKey(
	ctx context.Context, key string, txn func(context.Context) clientv3.Txn, remove removeFunc,
) (*clientv3.TxnResponse, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}

	// The request outlives ctx by gracePeriod, so that its outcome is usually known.
	graceCtx, done := s.graceContext(ctx)
	resp, err := txn(graceCtx).Commit()
	done()

	switch {
	case rpcerr.IsRefused(err): // the key was certainly not created
		return resp, err
	case err != nil: // the request may have created the key in spite of the error
		late := noLateKey
		if !rpcerr.IsDecided(err) {
			late = key // the servers may still apply the request
		}
		s.removeKey(ctx, late, remove)
		return nil, err
	case resp.Succeeded && ctx.Err() != nil: // the key was created, but the caller has given up
		s.removeKey(ctx, noLateKey, remove)
		return nil, ctx.Err()
	}
	return resp, nil
}

// graceContext returns a context that ends with the session, or gracePeriod after ctx has ended.
func (s *Session) graceContext(ctx context.Context) (context.Context, context.CancelFunc) {
	graceCtx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	stopSession := context.AfterFunc(s.ctx, cancel)
	stopCaller := context.AfterFunc(ctx, func() { time.AfterFunc(gracePeriod, cancel) })
	return graceCtx, func() {
		stopSession()
		stopCaller()
		cancel()
	}
}

// removeKey calls remove to delete a key that is no longer needed, such as that of a failed call.
// late is that key if the request that creates it may still be applied, else noLateKey. removeKey
// returns when the key is removed, or gracePeriod after ctx has ended. If the key may still exist
// or appear, the session continues to remove it in the background.
func (s *Session) removeKey(ctx context.Context, late string, remove removeFunc) {
	since := time.Now()
	graceCtx, done := s.graceContext(ctx)
	defer done()
	found, err := lockqueue.Retry(graceCtx, func() (bool, error) { return remove(graceCtx) })
	if err != nil || !found && late != noLateKey {
		s.removeLater(&leftover{remove: remove, lateKey: late, since: since, nextTry: time.Now()})
	}
}

// removeLater queues a key for removal in the background. The attempts stop when the session ends,
// because the key is then removed with the lease.
func (s *Session) removeLater(l *leftover) {
	if s.ctx.Err() != nil {
		return
	}

	s.leftovers.mu.Lock()
	defer s.leftovers.mu.Unlock()
	s.leftovers.keys = append(s.leftovers.keys, l)

	// The goroutine of removeLeftovers runs only while there are keys, so the first key starts it.
	// A further key wakes it, unless a wake-up is already pending.
	if len(s.leftovers.keys) == 1 {
		go s.removeLeftovers()
		return
	}
	select {
	case s.leftovers.wake <- struct{}{}:
	default:
	}
}

// removeLeftovers removes the leftovers as they become due, until none remain or the session ends.
func (s *Session) removeLeftovers() {
	for {
		due, nextTry := s.leftovers.dueKeys(time.Now())
		if nextTry.IsZero() {
			return // no keys remain
		}

		// Wait if no key is due, or if the servers do not answer. Otherwise go on at once to get a
		// new nextTry, because removeDue has rescheduled the keys.
		var pause time.Duration
		if len(due) == 0 {
			pause = time.Until(nextTry)
		} else if answered := s.removeDue(due); !answered {
			pause = unansweredPause
		}

		timer := time.NewTimer(pause)
		select {
		case <-s.ctx.Done():
			timer.Stop()
			return
		case <-s.leftovers.wake:
		case <-timer.C:
		}
		timer.Stop()
	}
}

// dueKeys drops the keys that are certainly gone, and returns the keys to look for now. A key is
// due a little before its nextTry, so that one request can look for keys with similar times.
//
// next is the earliest nextTry of all remaining keys. It is zero if no keys remain, and the
// goroutine of removeLeftovers must then end.
func (l *leftovers) dueKeys(now time.Time) (due []*leftover, next time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()

	kept := l.keys[:0]
	for _, k := range l.keys {
		if k.nextTry.IsZero() { // the key is certainly gone
			continue
		}
		kept = append(kept, k)

		// The pause between two attempts is half of the key's age (see scheduleNext). An attempt
		// may be early by about half of that pause.
		age := now.Sub(k.since)
		maxEarly := age / 4
		if k.nextTry.Sub(now) <= maxEarly {
			due = append(due, k)
		}
		if next.IsZero() || k.nextTry.Before(next) {
			next = k.nextTry
		}
	}

	clear(l.keys[len(kept):])
	l.keys = kept
	return due, next
}

// removeDue tries to delete each key in due, and schedules another attempt if the key may still
// exist or appear. If a request gets no answer, it skips the remaining keys and returns false.
//
// A key is late if the request that creates it may still be applied. An outage can leave thousands
// of late keys that do not exist. To save a delete request for each of them, removeDue first lists
// the keys of the session's lease, and skips the late keys that are not in the list.
func (s *Session) removeDue(due []*leftover) (answered bool) {
	// attached is nil if the keys were not listed: no key needs the list, or the server refuses it.
	var attached map[string]bool
	if slices.ContainsFunc(due, func(l *leftover) bool { return l.lateKey != noLateKey }) {
		if attached, answered = s.attachedKeys(); !answered {
			return false
		}
	}

	for _, l := range due {
		isKnownAbsent := l.lateKey != noLateKey && attached != nil && !attached[l.lateKey]
		if isKnownAbsent {
			l.scheduleNext(false, nil) // as after a removal that has found no key
			continue
		}

		ctx, cancel := context.WithTimeout(s.ctx, removalTimeout)
		found, err := l.remove(ctx)
		isUnanswered := err != nil && (rpcerr.IsTemporary(err) || ctx.Err() != nil)
		cancel()
		if isUnanswered {
			return false
		}
		l.scheduleNext(found, err)
	}
	return true
}

// attachedKeys returns the keys that are bound to the session's lease, or nil if the server refuses
// to list them.
func (s *Session) attachedKeys() (keys map[string]bool, answered bool) {
	ctx, cancel := context.WithTimeout(s.ctx, removalTimeout)
	defer cancel()
	resp, err := s.client.TimeToLive(ctx, s.Lease(), clientv3.WithAttachedKeys())
	if err != nil {
		return nil, !rpcerr.IsTemporary(err) && ctx.Err() == nil
	}

	keys = make(map[string]bool, len(resp.Keys))
	for _, key := range resp.Keys {
		keys[string(key)] = true
	}
	return keys, true
}

// scheduleNext sets when to look for the key again after a removal with this outcome. If the key is
// certainly gone, the time is zero.
func (l *leftover) scheduleNext(found bool, err error) {
	age := time.Since(l.since)
	if err == nil && (found || l.lateKey == noLateKey || age > lateWriteWindow) {
		l.nextTry = time.Time{}
		return
	}

	// The pause grows with the age, so that a key costs few requests. A key that is created late
	// exists for at most half of the time that it took to create.
	l.nextTry = time.Now().Add(max(age/2, shortestPause))
}
