package robustness

import (
	"context"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/testkit/clientcheck"
)

// load is clients, holders of leases and watchers, with the records of what they were told. Only
// the test's goroutine may call its methods.
type load struct {
	seed uint64
	// maxPause is the longest pause of a client between two operations.
	maxPause time.Duration

	journal      *journal
	eventLog     *eventLog
	leaseChecker *leaseChecker
	watchers     []*watcher
	started      atomic.Int64 // operations of all clients
	clients      int

	// The watchers outlive the other clients, so that they can receive the last writes.
	loading, watching   context.Context
	endLoad, endWatches context.CancelFunc
	writers, watches    sync.WaitGroup
}

// newLoad returns a load without clients.
func newLoad(seed uint64) *load {
	l := &load{
		seed: seed, maxPause: maxPause,
		journal: newJournal(), eventLog: newEventLog(), leaseChecker: newLeaseChecker(),
	}
	l.watching, l.endWatches = context.WithCancel(context.Background())
	l.loading, l.endLoad = context.WithCancel(context.Background())
	return l
}

// addClient starts a client, which runs until ctx ends. ctx must be derived from l.loading.
func (l *load) addClient(ctx context.Context, etcd *clientv3.Client) {
	l.clients++
	c := newClient(l.clients, l.seed, etcd, l.journal, &l.started)
	l.writers.Go(func() { c.run(ctx, l.maxPause) })
}

// addHolder is addClient for a holder of leases.
func (l *load) addHolder(ctx context.Context, etcd *clientv3.Client) {
	l.clients++
	h := &holder{number: l.clients, rng: rand.New(rand.NewPCG(l.seed, uint64(l.clients))), etcd: etcd,
		journal: l.journal, leaseChecker: l.leaseChecker}
	l.writers.Go(func() { h.run(ctx) })
}

// addWatcher starts a watcher. ctx must be derived from l.watching.
func (l *load) addWatcher(ctx context.Context, watcher *watcher) {
	l.watchers = append(l.watchers, watcher)
	l.watches.Go(func() { watcher.run(ctx) })
}

// stopWriters ends all clients except the watchers.
func (l *load) stopWriters() {
	l.endLoad()
	l.writers.Wait()
}

// stop ends all clients.
func (l *load) stop() {
	l.stopWriters()
	l.endWatches()
	l.watches.Wait()
}

// checkHistory compares operations, leases and watchers with the store's history. givenUp is the
// number of keys for which the search for an order took too long.
func (l *load) checkHistory(operations []*clientcheck.Operation, h *storeHistory) (wrong []string, givenUp int) {
	add := func(subject string, texts []string) {
		for _, text := range texts {
			wrong = append(wrong, subject+": "+text)
		}
	}

	add("watches", l.eventLog.listProblems())
	for _, watcher := range l.watchers {
		if watcher.keepsChanges() {
			add("watches", watcher.check(h))
		}
	}

	add("answers", checkAnswers(operations, h))
	add("writes", checkWrites(operations, h, func(_, value string) bool { return value == ownValue }))
	add("refusals", l.journal.checkRefusals(h))
	add("leases", l.leaseChecker.checkEarlyEnds(h))
	order, givenUp := checkLinear(operations, h)
	add("linearizability", order)
	return wrong, givenUp
}

// checkFinished is checkHistory for a load that has stopped, after its watchers have received all
// revisions up to end and its leases have ended.
func (l *load) checkFinished(end int64) (h *storeHistory, wrong []string, givenUp int) {
	h, missing := l.eventLog.historyUpTo(end)
	wrong, givenUp = l.checkHistory(l.journal.listOperations(), h)
	return h, slices.Concat(missing, wrong, l.leaseChecker.checkEnded(h), l.journal.takeForbidden()), givenUp
}
