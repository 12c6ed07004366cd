package robustness

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/namespace"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"

	"github.com/dolmen-io/dolmen/internal/testkit/clientcheck"
)

// Door is a way into a cluster, such as gRPC at its voters or a proxy.
type Door struct {
	Name string
	Etcd *clientv3.Client // for keys and leases
	// NewWatcher returns a watcher with a stream of its own.
	NewWatcher func() clientv3.Watcher
	Locks      v3lockpb.LockClient
	// Closed ends when the door is given up for good.
	Closed context.Context
}

// below returns a client of the door whose keys are those below a prefix.
func (d Door) below(prefix string) *clientv3.Client {
	etcd := clientv3.NewCtxClient(d.Closed)
	etcd.KV = namespace.NewKV(d.Etcd.KV, prefix)
	etcd.Lease = namespace.NewLease(d.Etcd.Lease, prefix)
	return etcd
}

// bound returns a context that ends with ctx, or when the door is closed.
func (d Door) bound(ctx context.Context) context.Context {
	ctx, cancel := context.WithCancel(ctx)
	context.AfterFunc(d.Closed, cancel)
	return ctx
}

// sharedPause is the longest pause of an epoch's client. An epoch lasts for minutes, beside many
// members on one machine.
const sharedPause = 250 * time.Millisecond

// Epoch is a load on the keys below a prefix, in a store that others write and compact too. It
// lasts from one break in the cluster's history to the next, and can be checked while it runs.
//
// Only one goroutine may call its methods.
type Epoch struct {
	load   *load
	prefix string
	// began is a revision before the first one of the epoch.
	began int64
	lock  *lockChecker

	// reported has the problems that a check has returned already.
	reported map[string]bool
	// checked is the time of the last call of Check.
	checked time.Duration
	// history is set by End.
	history *storeHistory
}

// NewEpoch returns an epoch without clients. No key has the prefix at the revision began. Clients
// may get the errors of a busy or absent member, and those for whose text tolerates returns true.
func NewEpoch(seed uint64, prefix string, began int64, tolerates func(text string) bool) *Epoch {
	e := &Epoch{
		load: newLoad(seed), prefix: prefix, began: began, reported: map[string]bool{},
		lock: &lockChecker{name: strings.TrimSuffix(prefix, "/") + "-lock"}, // watchers do not see it
	}
	e.load.maxPause = sharedPause
	e.load.journal.tolerates = tolerates
	return e
}

// AddClients starts a client with transactions, a holder of leases, a candidate for the lock and a
// watcher at a door.
func (e *Epoch) AddClients(d Door) {
	l, etcd := e.load, d.below(e.prefix)
	loading := d.bound(l.loading)
	l.addClient(loading, etcd)
	l.addHolder(loading, etcd)
	l.writers.Go(func() { e.lock.compete(loading, d, l.journal) })
	e.AddWatcher(d)
}

// AddWatcher starts only a watcher at a door.
func (e *Epoch) AddWatcher(d Door) {
	etcd := d.below(e.prefix)
	etcd.Watcher = namespace.NewWatcher(d.NewWatcher(), e.prefix)
	w := newWatcher("the watcher at "+d.Name, "", etcd, e.load.journal, e.load.eventLog)
	w.sharesStore, w.listed = true, e.began
	w.next.Store(e.began + 1)
	w.active = func() bool { return d.Closed.Err() == nil }
	e.load.addWatcher(d.bound(e.load.watching), w)
}

// Watched returns the newest revision that a watcher has received.
func (e *Epoch) Watched() int64 { return e.load.eventLog.newestRevision() }

// AwaitWatchers returns an error unless all watchers receive a revision before ctx ends. That
// revision must have changed a key of the epoch.
func (e *Epoch) AwaitWatchers(ctx context.Context, revision int64) error {
	for _, w := range e.load.watchers {
		for w.next.Load() <= revision && w.active() {
			if ctx.Err() != nil {
				return fmt.Errorf("%s has heard up to revision %d of %d; errors so far: %s", w.name,
					w.next.Load()-1, revision, e.load.journal.errorCounts())
			}
			sleepContext(ctx, reopenAfter)
		}
	}
	return nil
}

// Check checks all that clients were told so far, and returns the problems that no earlier call has
// returned. The cluster must work, also at the door d. Clients pause for a moment.
func (e *Epoch) Check(ctx context.Context, d Door) []string {
	l, etcd := e.load, d.below(e.prefix)

	// While no request is in flight, the journal explains every revision up to the mark.
	var mark *clientv3.PutResponse
	l.journal.inFlight.Lock()
	err := retry(ctx, func(ctx context.Context) (err error) {
		mark, err = etcd.Put(ctx, "data/end", ownValue)
		return err
	})
	operations := l.journal.listOperations()
	l.journal.inFlight.Unlock()
	if err != nil {
		return []string{fmt.Sprintf("a put at %s fails: %v", d.Name, err)}
	}

	var wrong []string
	if err := e.AwaitWatchers(ctx, mark.Header.Revision); err != nil {
		return []string{"watches: " + err.Error()}
	}
	if err := retry(ctx, func(ctx context.Context) error { return e.findOverdueLease(ctx, etcd) }); err != nil {
		wrong = append(wrong, "leases: "+err.Error())
	}
	e.checked = l.journal.now()

	return append(wrong, e.checkUpTo(operations, l.eventLog.sparseHistoryUpTo(mark.Header.Revision))...)
}

// findOverdueLease returns an error if a lease exists whose TTL had run out at the last check.
func (e *Epoch) findOverdueLease(ctx context.Context, etcd *clientv3.Client) error {
	resp, err := etcd.Get(ctx, leasePrefix, clientv3.WithPrefix(), clientv3.WithKeysOnly())
	if err != nil {
		return err
	}
	for _, kv := range resp.Kvs {
		if e.load.leaseChecker.isOverdue(string(kv.Key), e.checked) {
			return fmt.Errorf("%s is still there: its lease has not ended", kv.Key)
		}
	}
	return nil
}

// checkUpTo returns the new problems in a history. It skips the answers from later revisions.
func (e *Epoch) checkUpTo(operations []*clientcheck.Operation, h *storeHistory) []string {
	operations = slices.DeleteFunc(operations, func(op *clientcheck.Operation) bool {
		return op.Answered && op.Revision > h.NewestRevision()
	})
	wrong, _ := e.load.checkHistory(operations, h)
	wrong = append(wrong, e.lock.listProblems()...)
	for _, text := range e.load.journal.takeForbidden() {
		wrong = append(wrong, "errors: a client got "+text)
	}

	return slices.DeleteFunc(wrong, func(text string) bool { return !e.isNew(text) })
}

// isNew reports whether it gets a problem for the first time.
func (e *Epoch) isNew(problem string) bool {
	isKnown := e.reported[problem]
	e.reported[problem] = true
	return !isKnown
}

// End stops the clients. It checks the revisions that the watchers have received, and returns the
// new problems. The cluster need not work.
func (e *Epoch) End() []string {
	e.load.stop()
	e.history = e.load.eventLog.sparseHistoryUpTo(e.Watched())
	return e.checkUpTo(e.load.journal.listOperations(), e.history)
}

// CheckSuccessor returns an error unless the cluster at a door has the keys that the ended epoch
// had at a revision. If that is 0, the keys may be those of any one revision.
func (e *Epoch) CheckSuccessor(ctx context.Context, d Door, revision int64) error {
	var found []clientcheck.Pair
	err := retry(ctx, func(ctx context.Context) error {
		resp, err := d.below(e.prefix).Get(ctx, "\x00", clientv3.WithFromKey())
		if err != nil {
			return err
		}
		for _, kv := range resp.Kvs {
			found = append(found, clientcheck.Pair{Key: string(kv.Key), Value: string(kv.Value), Mod: kv.ModRevision})
		}
		return nil
	})
	if err != nil {
		return err
	}
	return compareState(found, e.history, revision)
}

// compareState returns an error unless a list of keys is a history's state at a revision, or at the
// newest revision in the list if that is 0. It ignores the keys of leases, which expire meanwhile.
func compareState(found []clientcheck.Pair, h *storeHistory, revision int64) error {
	hasLease := func(p clientcheck.Pair) bool { return strings.HasPrefix(p.Key, leasePrefix) }
	found = slices.DeleteFunc(found, hasLease)

	// Each deletion puts a mark, so the newest change is always in the list.
	var newest int64
	for _, p := range found {
		newest = max(newest, p.Mod)
	}
	switch {
	case revision == 0:
		revision = newest
	case newest > revision:
		return fmt.Errorf("the state should be that of revision %d, but has a key of revision %d", revision, newest)
	}

	// The state may have last writes that no watcher has received. These can have replaced or
	// deleted any key, so only the older keys that are left can be compared.
	want := slices.DeleteFunc(h.ListPrefix("", revision), hasLease)
	if newest > h.last {
		found = slices.DeleteFunc(found, func(p clientcheck.Pair) bool { return p.Mod > h.last })
		want = slices.DeleteFunc(want, func(p clientcheck.Pair) bool {
			return !slices.ContainsFunc(found, func(f clientcheck.Pair) bool { return f.Key == p.Key })
		})
	}
	if !slices.Equal(found, want) {
		return fmt.Errorf("the state is not that of revision %d: %s", revision, difference(found, want))
	}
	return nil
}

// FindMissed returns a problem for each watcher that has missed a write, and was not told that its
// watch is compacted. It reports each write once. due has the revisions of writes by their keys.
func (e *Epoch) FindMissed(due map[string]int64) (wrong []string) {
	for _, w := range e.load.watchers {
		missed := slices.DeleteFunc(w.listMissed(e.prefix, due), func(revision int64) bool {
			return !e.isNew(fmt.Sprint(w.name, revision))
		})
		if len(missed) > 0 {
			wrong = append(wrong, fmt.Sprintf("%s has missed %d writes without an error, from revision %d to %d",
				w.name, len(missed), slices.Min(missed), slices.Max(missed)))
		}
	}
	return wrong
}

// Tokens returns the lowest and the highest fencing token of the lock's holders. Both are 0 if the
// lock has had no holder yet.
func (e *Epoch) Tokens() (lowest, highest int64) { return e.lock.tokens() }

// String returns the numbers of the epoch's operations.
func (e *Epoch) String() string {
	all, acknowledged := e.load.journal.counts()
	return fmt.Sprintf("%d operations, %d acknowledged writes, %v, %v; errors: %s", all, acknowledged,
		e.load.leaseChecker, e.lock, e.load.journal.errorCounts())
}

// retry calls f until it returns nil or ctx ends, and returns its last error.
func retry(ctx context.Context, f func(context.Context) error) error {
	for {
		call, cancel := context.WithTimeout(ctx, requestTimeout)
		err := f(call)
		cancel()
		if sleepContext(ctx, reopenAfter); err == nil || ctx.Err() != nil {
			return err
		}
	}
}
