package locks

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/concurrency"
	"github.com/dolmen-io/dolmen/tests/harness"
)

var (
	calls = flag.Int("calls", 50, "how many calls of each kind are given up")
	// Calls of some kinds mostly wait for each other, so more workers give up more of them in the
	// same time.
	workers = flag.Int("workers", 6, "workers of each kind, on half as many sessions")
)

const (
	// testTimeout is the timeout for everything that must happen.
	testTimeout = 2 * time.Minute
	// ttl is the time to live of the sessions. It is longer than any fault.
	ttl = time.Minute
	// names is the number of names for which the workers of a kind contend.
	names = 3
)

// hold is the result of a successful call.
type hold interface {
	Token() int64
	Release(ctx context.Context) error
}

// entry adapts an entry of a double barrier to the interface hold.
type entry struct{ *concurrency.Entry }

func (e entry) Release(ctx context.Context) error { return e.Leave(ctx) }

// kind is one kind of call, such as the Lock of a Mutex.
type kind struct {
	name   string
	shared bool // whether several callers can hold it at once
	take   func(ctx context.Context, s *concurrency.Session, name string) (hold, error)
}

func kinds() []kind {
	return []kind{
		{"lock", false, func(ctx context.Context, s *concurrency.Session, name string) (hold, error) {
			return concurrency.NewMutex(s, name).Lock(ctx)
		}},
		{"trylock", false, func(ctx context.Context, s *concurrency.Session, name string) (hold, error) {
			return concurrency.NewMutex(s, name).TryLock(ctx)
		}},
		{"write", false, func(ctx context.Context, s *concurrency.Session, name string) (hold, error) {
			return concurrency.NewRWMutex(s, name).Lock(ctx)
		}},
		{"read", true, func(ctx context.Context, s *concurrency.Session, name string) (hold, error) {
			if rand.IntN(2) == 0 {
				return concurrency.NewRWMutex(s, name).Lock(ctx)
			}
			return concurrency.NewRWMutex(s, name).RLock(ctx)
		}},
		{"acquire", false, func(ctx context.Context, s *concurrency.Session, name string) (hold, error) {
			sem, err := concurrency.NewSemaphore(s, name, 1)
			if err != nil {
				return nil, err
			}
			return sem.Acquire(ctx)
		}},
		{"tryacquire", false, func(ctx context.Context, s *concurrency.Session, name string) (hold, error) {
			sem, err := concurrency.NewSemaphore(s, name, 1)
			if err != nil {
				return nil, err
			}
			return sem.TryAcquire(ctx)
		}},
		{"campaign", false, func(ctx context.Context, s *concurrency.Session, name string) (hold, error) {
			return concurrency.NewElection(s, name).Campaign(ctx, "me")
		}},
		{"raise", true, func(ctx context.Context, s *concurrency.Session, name string) (hold, error) {
			return concurrency.NewBarrier(s, name).Raise(ctx)
		}},
		{"enter", true, func(ctx context.Context, s *concurrency.Session, name string) (hold, error) {
			b, err := concurrency.NewDoubleBarrier(s, name, 2)
			if err != nil {
				return nil, err
			}
			e, err := b.Enter(ctx)
			return entry{e}, err
		}},
	}
}

// TestGivenUp gives up calls of the package concurrency.
func TestGivenUp(t *testing.T) {
	t.Parallel()
	c := startCluster(t, harness.SubjectKind())
	var sessions []*concurrency.Session
	c.runWorkers(allFaults(), kinds(), func(i int) *concurrency.Session {
		if i%2 == 0 {
			sessions = append(sessions, c.session())
		}
		return sessions[len(sessions)-1]
	})
	c.checkFree(sessions)
	for _, k := range kinds() {
		for i := range names {
			ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
			h, err := concurrency.NewMutex(sessions[0], name(k, i)).TryLock(ctx)
			require.NoError(t, err)
			require.NoError(t, h.Release(ctx))
			cancel()
		}
	}
}

// runWorkers runs workers of each kind, which give up calls, while faults are injected. session
// returns the session for worker i of a kind.
func (c *cluster) runWorkers(faults []fault, kinds []kind, session func(i int) *concurrency.Session) {
	// The sessions are opened before any worker runs. A session is lost if its first keep-alive takes
	// five seconds, as it can while the workers overload the cluster.
	sessions := make([][]*concurrency.Session, len(kinds))
	for k := range kinds {
		for i := range *workers {
			sessions[k] = append(sessions[k], session(i))
		}
	}

	var running sync.WaitGroup
	var loads []*load
	working, stop := context.WithCancel(c.t.Context())
	defer stop()
	for k, kind := range kinds {
		l := &load{t: c.t, kind: kind}
		loads = append(loads, l)
		for _, s := range sessions[k] {
			running.Go(func() { l.callRepeatedly(working, s) })
		}
	}
	c.injectFaults(faults, func() bool { return !slices.ContainsFunc(loads, (*load).needsMore) })
	stop()
	running.Wait()
	for _, l := range loads {
		c.t.Logf("%s: %d calls were given up, %d succeeded", l.kind.name, l.givenUp.Load(), l.succeeded.Load())
	}
}

func name(k kind, i int) string { return fmt.Sprintf("%s-%d", k.name, i) }

func (c *cluster) session() *concurrency.Session {
	ctx, cancel := context.WithTimeout(c.t.Context(), testTimeout)
	defer cancel()
	s, err := concurrency.NewSession(ctx, c.dial(), ttl)
	require.NoError(c.t, err)
	return s
}

// checkFree checks that all keys disappear while the sessions are still alive.
func (c *cluster) checkFree(sessions []*concurrency.Session) {
	client := c.dial()
	var left []string
	assert.Eventually(c.t, func() bool {
		ctx, cancel := context.WithTimeout(c.t.Context(), 5*time.Second)
		defer cancel()
		resp, err := client.Get(ctx, "\x00", clientv3.WithFromKey())
		if err != nil {
			return false
		}
		left = nil
		for _, kv := range resp.Kvs {
			left = append(left, kv.String())
		}
		return len(left) == 0
	}, testTimeout, 100*time.Millisecond)
	require.Empty(c.t, left)
	for _, s := range sessions {
		require.NoError(c.t, context.Cause(s.Context()), "a lost session has removed its keys by itself")
	}
}

// load counts the calls of one kind.
type load struct {
	t       *testing.T
	kind    kind
	holders [names]atomic.Int64
	tokens  [names]atomic.Int64

	givenUp, succeeded atomic.Int64
}

// needsMore reports whether more calls have to be given up.
func (l *load) needsMore() bool { return l.givenUp.Load() < int64(*calls) }

// callTimeout returns the timeout of a call. One call in eight has enough time to succeed. The
// others have 50 µs to 200 ms, with each order of magnitude equally likely.
func callTimeout() time.Duration {
	if rand.IntN(8) == 0 {
		return 5 * time.Second
	}
	return time.Duration(float64(50*time.Microsecond) * math.Pow(4000, rand.Float64()))
}

// callRepeatedly makes calls until enough calls were given up or ctx ends.
func (l *load) callRepeatedly(ctx context.Context, s *concurrency.Session) {
	for l.needsMore() && ctx.Err() == nil && s.Context().Err() == nil {
		i := rand.IntN(names)
		ctx, cancel := context.WithTimeout(context.Background(), callTimeout())
		h, err := l.kind.take(ctx, s, name(l.kind, i))
		switch {
		case err == nil:
			l.succeeded.Add(1)
			l.checkHeld(i, h)
			// The context may have ended. In that case the session may release the hold later, in
			// the background.
			if err := h.Release(ctx); err != nil && ctx.Err() == nil {
				l.t.Errorf("%s: release: %v", l.kind.name, err)
			}
		case errors.Is(err, context.DeadlineExceeded):
			l.givenUp.Add(1)
		case !errors.Is(err, concurrency.ErrLocked) && !errors.Is(err, errUnavailable):
			l.t.Errorf("%s: %v", l.kind.name, err)
		}
		cancel()
	}
}

// checkHeld checks that no other worker holds the same name, and that tokens grow.
func (l *load) checkHeld(i int, h hold) {
	if l.kind.shared {
		return
	}
	if n := l.holders[i].Add(1); n != 1 {
		l.t.Errorf("%d have %s at once", n, name(l.kind, i))
	}
	if last := l.tokens[i].Swap(h.Token()); last >= h.Token() {
		l.t.Errorf("%s: token %d after %d", name(l.kind, i), h.Token(), last)
	}
	l.holders[i].Add(-1)
}
