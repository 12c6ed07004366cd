// Package concurrency provides locks, elections and barriers between processes. Their state is kept
// in Dolmen or in etcd.
//
// A [Session] is a lease that is kept alive. Everything acquired through a session is released when
// its lease ends. So if a process dies, other processes can acquire what it held after the
// session's time to live. [Mutex], [RWMutex], [Semaphore] and [Election] return a [Hold], which has
// a context. The context ends when the hold is released or the session is lost, and context.Cause
// says which of the two happened. Pass this context to the work that the hold protects.
//
// # Waiting
//
// Waiters queue in arrival order. Each waiter owns one key under the lock's name, bound to the
// lease of its session, and watches one other key: the one that it waits for. So a release wakes
// one waiter, or several if they can all continue, such as readers or the waiters of a [Barrier],
// which own no keys. No lock is re-entrant: a second Lock waits for the first one, even on the same
// session. All types are safe for concurrent use.
//
// While no server answers, the cluster has no leader, or Dolmen limits the rate of requests, calls
// retry their requests until their context or the session ends, and waiters keep their place in the
// queue. A call that fails removes its key from the queue. It returns at most two seconds after its
// context has ended. If the key may still exist by then, the session continues to remove it in the
// background.
//
// A server refuses watches with an old token, for example after users or roles have changed. Etcd's
// client (3.7.3) may then stop serving some of its watches. Waiters and observers notice that, and
// continue with new watches. But the client's Close may block from then on, so a process that exits
// must not wait for it.
//
// Mutex and Election share their queue with the types of go.etcd.io/etcd/client/v3/concurrency,
// with "etcdctl lock" and "etcdctl elect", and with the Lock and Election services, if these use
// the same name. Each lock, election or barrier needs its own name. A name must not be another name
// followed by a slash and more: the keys of "a/b" would be in the queue of "a".
//
// # Fencing
//
// A lock across machines does not protect a resource on its own. A process can be paused for longer
// than its time to live, by the garbage collector, a debugger or a suspended machine. When it
// resumes, it can write before it notices that it lost the lock. A client that is cut off from the
// servers may notice seconds after the server has given the lock to another client: it counts the
// time to live from the last response that it received, and waits for the first response for five
// seconds, or for its dial timeout plus one second. The fencing token, [Hold.Token], closes this
// gap. It is the create revision of the key that represents the hold, so it is greater than the
// token of every earlier holder under the same name:
//
//   - Send the token with each write to the protected resource. The resource remembers the greatest
//     token it has seen, and refuses a write with a smaller one.
//   - If the resource is a key in the same store, add [Hold.Guard] to the transaction instead. The
//     store then refuses the write if the hold is over.
//   - Readers of an RWMutex overlap, and their tokens are not in the order of their reads. The
//     resource must compare a reader's token only with the tokens of writers.
//   - Tokens are revisions. Restoring a backup sets revisions back, unless the restore raises them,
//     as with --bump-revision. Holders from before the restore can then have greater tokens than
//     new holders. The resource refuses the new holders until its greatest token is reset.
//
// # Errors
//
// Errors wrap one of the sentinel errors of this package, the error of the caller's context, or an
// error of the client. If a call fails because the session has ended, its error wraps
// [ErrSessionLost] or [ErrSessionClosed].
package concurrency

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	etcd "go.etcd.io/etcd/client/v3/concurrency"

	"github.com/dolmen-io/dolmen/internal/client/lockqueue"
)

var (
	// ErrSessionLost says that the session's lease has expired or was revoked, or that the client
	// could not keep it alive. Other clients can acquire what the session held. To continue, open a
	// new session.
	ErrSessionLost = errors.New("the session is lost: its lease has ended or was not kept alive")
	// ErrSessionClosed says that Session.Close was called.
	ErrSessionClosed = errors.New("the session is closed")
	// ErrLocked is returned by a Try method that would have had to wait.
	ErrLocked = errors.New("held by another")
	// ErrReleased is the cause with which the context of a Hold ends when the hold is released.
	ErrReleased = errors.New("released")
	// ErrNotHeld says that the key of a hold or of a waiter no longer exists: it was released,
	// another client deleted it, or the session's lease has ended.
	ErrNotHeld = lockqueue.ErrGone
	// ErrNoLeader says that the election has no leader.
	ErrNoLeader = errors.New("nobody is elected")
	// ErrInvalid says that an argument cannot be used, for example a name that is too long.
	ErrInvalid = errors.New("invalid argument")
)

// maxPrefix limits the length of a name. Each request contains the name at least twice, and by
// default servers accept messages of up to 2 MiB.
const maxPrefix = 1 << 20

// minTTL is the smallest ttl that NewSession takes as a duration. A smaller one is a number of
// seconds. The limit is low, because the time that is left until a deadline may be any duration. It
// is high enough for 10,000 seconds (2.7 hours).
const minTTL = 10 * time.Microsecond

// Session is a lease that is kept alive until Close is called or the client cannot keep it alive.
type Session struct {
	client *lockqueue.Client
	inner  *etcd.Session // keeps the lease alive
	ttl    time.Duration // as the server has granted it

	// ctx ends with the session. Its cause is ErrSessionClosed or ErrSessionLost, whichever came
	// first.
	ctx context.Context

	cancel context.CancelCauseFunc

	// keyCount is the number of keys that newKey has named so far.
	keyCount atomic.Uint64

	leftovers leftovers
}

// NewSession opens a session. If its process dies, other clients wait for ttl until they can
// acquire what the session held. The ttl is rounded up to seconds, and a server may grant a longer
// one. With a short ttl other clients wait less, but the session tolerates only shorter
// interruptions: it is lost when no keep-alive succeeds for that long. A ttl below 10 microseconds
// is a number of seconds, as in etcd's clients: 60 is a minute. ctx limits only the call itself.
// The error is ErrInvalid, the error of ctx, or an error of the client.
func NewSession(ctx context.Context, client *clientv3.Client, ttl time.Duration) (*Session, error) {
	if ttl > 0 && ttl < minTTL {
		ttl *= time.Second // the caller has given a number of seconds
	}
	if ttl <= 0 {
		return nil, fmt.Errorf("open session: %w: a time to live of %v; give at least a second", ErrInvalid, ttl)
	}
	seconds := int64(ttl / time.Second)
	if ttl%time.Second != 0 {
		seconds++
	}

	lease, err := lockqueue.RetryAtRate(ctx, func() (*clientv3.LeaseGrantResponse, error) {
		return client.Grant(ctx, seconds)
	})
	if err != nil {
		return nil, fmt.Errorf("open session: grant lease: %w", err)
	}
	inner, err := etcd.NewSession(client, etcd.WithLease(lease.ID))
	if err == nil && inner == nil {
		err = ErrSessionLost // the client was closed meanwhile
	}
	if err != nil {
		return nil, fmt.Errorf("open session: keep lease alive: %w", err)
	}

	s := &Session{client: lockqueue.NewClient(client), inner: inner, ttl: time.Duration(lease.TTL) * time.Second}
	s.leftovers.wake = make(chan struct{}, 1)
	s.ctx, s.cancel = context.WithCancelCause(context.Background())

	// The context of inner ends when the keep-alive stops. The session is then lost, unless it was
	// closed.
	context.AfterFunc(inner.Ctx(), func() {
		s.cancel(ErrSessionLost) // no effect if Close has already set the cause ErrSessionClosed
		if s.lost() {
			s.revokeLost() // the servers may still have the lease
		}
	})
	return s, nil
}

// Context returns a context that ends with the session. Its context.Cause is then ErrSessionLost or
// ErrSessionClosed. If another client revokes the lease, the session notices at its next
// keep-alive, after a third of the time to live. The lease of a lost session is revoked in the
// background.
func (s *Session) Context() context.Context { return s.ctx }

// Client returns the client that the session uses.
func (s *Session) Client() *clientv3.Client { return s.client.Client }

// Lease returns the id of the lease to which the session's keys are bound.
func (s *Session) Lease() clientv3.LeaseID { return s.inner.Lease() }

// TTL returns the time to live that the server granted.
func (s *Session) TTL() time.Duration { return s.ttl }

// Close ends the session and its context, and releases everything that it holds, so that other
// clients can acquire it at once. After an error the lease may remain until it expires, and Close
// may be called again. Close does nothing if the session is already lost or closed.
func (s *Session) Close(ctx context.Context) error {
	// The cause is set before the keep-alive stops. Otherwise the session would count as lost.
	s.cancel(ErrSessionClosed)
	if s.lost() {
		return nil
	}

	s.inner.Orphan() // stops the keep-alive
	_, err := lockqueue.RetryAtRate(ctx, func() (*clientv3.LeaseRevokeResponse, error) {
		return s.client.Revoke(ctx, s.Lease())
	})
	if err != nil && !errors.Is(err, rpctypes.ErrLeaseNotFound) {
		return fmt.Errorf("close session: revoke lease %x: %w", int64(s.Lease()), err)
	}
	return nil
}

// joinContext returns a context that ends with ctx or with the session.
func (s *Session) joinContext(ctx context.Context) (context.Context, context.CancelFunc) {
	both, cancel := context.WithCancel(ctx)
	stop := context.AfterFunc(s.ctx, cancel)
	return both, func() {
		stop()
		cancel()
	}
}

// revokeLost revokes the lease of a lost session. The servers may not know that the session is
// lost, because a new leader gives each lease its full time to live again after an outage.
// revokeLost retries for the time to live, or until the client is closed.
func (s *Session) revokeLost() {
	ctx, cancel := context.WithTimeout(s.client.Ctx(), s.ttl)
	defer cancel()
	_, _ = lockqueue.Retry(ctx, func() (*clientv3.LeaseRevokeResponse, error) {
		once, cancel := context.WithTimeout(ctx, removalTimeout)
		defer cancel()
		resp, err := s.client.Revoke(once, s.Lease())
		if once.Err() != nil {
			err = rpctypes.ErrTimeout // the next request is sent to another server
		}
		return resp, err
	})
}

// lost reports whether the session has ended without a call to Close.
func (s *Session) lost() bool { return errors.Is(context.Cause(s.ctx), ErrSessionLost) }

// prefixChecked is the argument prefix of runInSession if the prefix was checked earlier.
const prefixChecked = ""

// runInSession calls f with a context that ends with ctx or with the session. If f fails and the
// session has ended, the error is ErrSessionLost or ErrSessionClosed. A missing lease or a closed
// client also counts as a lost session. If f fails and only ctx has ended, the error matches that
// of ctx.
//
// f is not called if the session has already ended, or if prefix is too long for a request. prefix
// is the key prefix that f works on, or prefixChecked to skip that check.
func (s *Session) runInSession(ctx context.Context, prefix string, f func(context.Context) error) error {
	if err := checkPrefix(prefix); err != nil {
		return err
	}

	// Without this check, f could succeed in a session that has already ended, because joinContext
	// cancels its context asynchronously.
	if s.ctx.Err() != nil {
		return context.Cause(s.ctx)
	}

	joinedCtx, done := s.joinContext(ctx)
	defer done()
	err := f(joinedCtx)

	switch {
	case err == nil:
		return nil
	case s.ctx.Err() != nil:
		return context.Cause(s.ctx)
	case errors.Is(err, rpctypes.ErrLeaseNotFound), s.client.Ctx().Err() != nil:
		return ErrSessionLost // the lease is gone or the client is closed, and s.ctx has not ended yet
	case ctx.Err() != nil && !errors.Is(err, ctx.Err()): // ctx has ended, but err does not say so
		return fmt.Errorf("%w: %w", ctx.Err(), err)
	default:
		return err
	}
}

// checkPrefix refuses a prefix that is too long for any request to a server with the default limit.
func checkPrefix(prefix string) error {
	if len(prefix) >= maxPrefix {
		return fmt.Errorf("%w: the name has %d bytes; give less than 1 MiB", ErrInvalid, len(prefix)-1)
	}
	return nil
}

// describe wraps an error with text, a format that names the failed operation and has one %s for
// the prefix. It returns nil if err is nil.
func describe(err error, text, prefix string) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf(text+": %w", quotePrefix(prefix), err)
}

// quotePrefix returns a prefix for the text of an error, shortened if it is long.
func quotePrefix(prefix string) string {
	const maxBytes = 200
	if len(prefix) > maxBytes {
		return strconv.Quote(prefix[:maxBytes]) + "..."
	}
	return strconv.Quote(prefix)
}
