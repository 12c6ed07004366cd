package concurrency

import (
	"context"
)

// Mutex is an exclusive lock. Waiters acquire it in the order in which they arrive.
type Mutex struct {
	session *Session
	prefix  string
}

// NewMutex returns the lock called name. Its keys are below name and a slash.
func NewMutex(s *Session, name string) *Mutex { return &Mutex{session: s, prefix: name + "/"} }

// Lock waits until it has acquired the lock. If ctx or the session ends first, Lock leaves the
// queue, and the error says which of the two ended.
func (m *Mutex) Lock(ctx context.Context) (*Hold, error) {
	h, err := m.session.acquire(ctx, m.prefix, m.prefix, "")
	return h, describe(err, "lock %s", m.prefix)
}

// TryLock acquires the lock if it is free and has no waiters. Otherwise the error is ErrLocked.
func (m *Mutex) TryLock(ctx context.Context) (*Hold, error) {
	h, err := m.session.tryAcquire(ctx, m.prefix, m.prefix)
	return h, describe(err, "try to lock %s", m.prefix)
}

// RWMutex is a lock that is held by one writer or by any number of readers. Readers and writers
// share one queue: a reader waits for the writers before it, and a writer waits for everything
// before it. So neither can starve the other.
type RWMutex struct {
	session                         *Session
	prefix, readPrefix, writePrefix string
}

// NewRWMutex returns the lock called name. Its keys are below name and a slash.
func NewRWMutex(s *Session, name string) *RWMutex {
	return &RWMutex{session: s, prefix: name + "/", readPrefix: name + "/read/", writePrefix: name + "/write/"}
}

// Lock waits until it has acquired the lock for writing. If ctx or the session ends first, Lock
// leaves the queue, and the error says which of the two ended.
func (r *RWMutex) Lock(ctx context.Context) (*Hold, error) {
	h, err := r.acquire(ctx, r.writePrefix, r.prefix)
	return h, describe(err, "lock %s for writing", r.prefix)
}

// RLock waits until it has acquired the lock for reading. If ctx or the session ends first, RLock
// leaves the queue, and the error says which of the two ended.
func (r *RWMutex) RLock(ctx context.Context) (*Hold, error) {
	h, err := r.acquire(ctx, r.readPrefix, r.writePrefix)
	return h, describe(err, "lock %s for reading", r.prefix)
}

// TryLock acquires the lock for writing if it is free and has no waiters. Otherwise the error is
// ErrLocked.
func (r *RWMutex) TryLock(ctx context.Context) (*Hold, error) {
	h, err := r.tryAcquire(ctx, r.writePrefix, r.prefix)
	return h, describe(err, "try to lock %s for writing", r.prefix)
}

// TryRLock acquires the lock for reading if no writer holds it or waits for it. Otherwise the error
// is ErrLocked.
func (r *RWMutex) TryRLock(ctx context.Context) (*Hold, error) {
	h, err := r.tryAcquire(ctx, r.readPrefix, r.writePrefix)
	return h, describe(err, "try to lock %s for reading", r.prefix)
}

// acquire creates a key below prefix and waits until no key below ahead is older.
func (r *RWMutex) acquire(ctx context.Context, prefix, ahead string) (*Hold, error) {
	if err := checkPrefix(r.prefix); err != nil {
		return nil, err
	}
	return r.session.acquire(ctx, prefix, ahead, "")
}

// tryAcquire creates a key below prefix if there is no key below ahead.
func (r *RWMutex) tryAcquire(ctx context.Context, prefix, ahead string) (*Hold, error) {
	if err := checkPrefix(r.prefix); err != nil {
		return nil, err
	}
	return r.session.tryAcquire(ctx, prefix, ahead)
}
