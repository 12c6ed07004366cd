package robustness

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// reopenAfter is the pause before a watcher creates a new watch after a cancellation.
const reopenAfter = 50 * time.Millisecond

const (
	// probeInterval is the pause between two reads that trigger a progress notification.
	probeInterval = 20 * time.Millisecond
	// resumeEvery says after how many progress notifications a watcher resumes in a new watch.
	resumeEvery = 25
)

// watcher watches all keys, or those with a prefix, from the first revision on, through one member
// or several. It checks that it receives each revision once, complete and in order, also after lost
// connections, and when it resumes from a progress notification.
type watcher struct {
	name     string
	prefix   string // "" = everything
	etcd     *clientv3.Client
	journal  *journal
	eventLog *eventLog
	// active returns false if the watcher cannot receive the last events, because its member was
	// removed. It may be nil.
	active func() bool
	// sharesStore is true if the store has keys that etcd does not see, and may be compacted at any
	// revision.
	sharesStore bool

	next atomic.Int64 // the first revision that it has not received

	mu      sync.Mutex // guards the fields below
	changes []change   // see keepsChanges
	// listed is the revision at which it last had to list the keys. changes begin after it.
	listed int64
}

// keepsChanges reports whether only the store's history can tell if the watcher has missed events.
// Otherwise it must receive every revision.
func (w *watcher) keepsChanges() bool { return w.prefix != "" || w.sharesStore }

// change is an event that a watcher with a prefix has received, with the previous value of the key.
type change struct {
	event
	mod         int64
	before      string
	beforeKnown bool // the event had the previous value
}

func newWatcher(name, prefix string, etcd *clientv3.Client, j *journal, c *eventLog) *watcher {
	w := &watcher{name: name, prefix: prefix, etcd: etcd, journal: j, eventLog: c}
	w.next.Store(2) // a store begins at revision 1, without a key
	return w
}

// run watches until ctx ends.
func (w *watcher) run(ctx context.Context) {
	var probing sync.WaitGroup
	defer probing.Wait()
	if strings.HasSuffix(w.prefix, "/") {
		probing.Go(func() { w.probe(ctx) })
	}

	for ctx.Err() == nil {
		watching, cancel := context.WithCancel(ctx)
		w.watch(watching)
		cancel()
		sleepContext(ctx, reopenAfter)
	}
}

// probe does what kube-apiserver does for consistent reads, until ctx ends: it reads the name of
// the watched directory, and requests progress every 100 ms. Both cause early notifications.
func (w *watcher) probe(ctx context.Context) {
	for n := 0; ctx.Err() == nil; n++ {
		call, cancel := context.WithTimeout(ctx, requestTimeout)
		if readsHere := n/50%2 == 0; readsHere { // otherwise the watch follows the revision
			_, _ = w.etcd.Get(call, strings.TrimSuffix(w.prefix, "/"))
		} else if n%5 == 0 {
			_ = w.etcd.RequestProgress(clientv3.WithRequireLeader(call))
		}
		cancel()
		sleepContext(ctx, probeInterval)
	}
}

// watch watches until the watch is cancelled, or has had resumeEvery progress notifications.
func (w *watcher) watch(ctx context.Context) {
	options := []clientv3.OpOption{clientv3.WithRev(w.next.Load()), clientv3.WithProgressNotify()}
	key := w.prefix
	if w.prefix == "" {
		key = "\x00"
		options = append(options, clientv3.WithFromKey())
	} else {
		options = append(options, clientv3.WithPrefix())
	}
	if w.keepsChanges() {
		options = append(options, clientv3.WithPrevKV())
	}
	notified := 0
	for resp := range w.etcd.Watch(clientv3.WithRequireLeader(ctx), key, options...) {
		if err := resp.Err(); err != nil {
			if resp.CompactRevision > 0 && w.sharesStore {
				w.listAgain(ctx)
			} else if ctx.Err() == nil {
				w.recordCancel(resp, err)
			}
			return
		}
		w.recordEvents(resp)
		if resp.IsProgressNotify() {
			if notified++; notified == resumeEvery {
				return
			}
		}
	}
}

// listAgain does what a client must do after its watch was compacted. After an error, the next
// watch is compacted again.
func (w *watcher) listAgain(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	if resp, err := w.etcd.Get(ctx, "\x00", clientv3.WithFromKey(), clientv3.WithCountOnly()); err == nil {
		w.recordList(resp.Header.Revision)
	}
}

// recordList records that the watcher has replaced all that it knew by the keys at a revision.
func (w *watcher) recordList(revision int64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.listed, w.changes = revision, nil
	w.next.Store(revision + 1)
}

func (w *watcher) recordCancel(resp clientv3.WatchResponse, err error) {
	if resp.CompactRevision > 0 {
		w.eventLog.addProblemf("%s: its watch from %d is compacted at %d; nothing above what all have been told was",
			w.name,
			w.next.Load(), resp.CompactRevision)
	}
	w.journal.recordError(err, w.name)
}

// recordEvents checks and records the events of a response.
func (w *watcher) recordEvents(resp clientv3.WatchResponse) {
	w.mu.Lock()
	defer w.mu.Unlock()
	at := w.journal.now()
	next := w.next.Load()
	first := next
	for from := 0; from < len(resp.Events); {
		revision := resp.Events[from].Kv.ModRevision
		to := from
		var events []event
		for ; to < len(resp.Events) && resp.Events[to].Kv.ModRevision == revision; to++ {
			events = append(events, eventOf(resp.Events[to]))
			if w.keepsChanges() {
				w.addChange(resp.Events[to])
			}
		}
		switch {
		case revision < next:
			w.eventLog.addProblemf("%s was told of revision %d after %d", w.name, revision, next-1)
		case !w.keepsChanges() && revision > next:
			w.eventLog.addProblemf("%s was told of revision %d and not of %d", w.name, revision, next)
		case revision > resp.Header.Revision:
			w.eventLog.addProblemf("%s was told of revision %d from a store at %d", w.name, revision,
				resp.Header.Revision)
		}
		if w.prefix == "" {
			w.eventLog.add(revision, events, at, w.name)
			w.journal.recordRevision(revision)
		}
		next = max(next, revision+1)
		from = to
	}
	// A progress notification promises that there are no more events up to its revision.
	if resp.IsProgressNotify() {
		if !w.keepsChanges() && resp.Header.Revision >= first {
			w.eventLog.addProblemf("%s was told that it knows of revision %d, it has heard up to %d", w.name,
				resp.Header.Revision, first-1)
		}
		next = max(next, resp.Header.Revision+1)
	}
	w.next.Store(next)
}

func (w *watcher) addChange(e *clientv3.Event) {
	c := change{event: eventOf(e), mod: e.Kv.ModRevision, beforeKnown: e.PrevKv != nil}
	if c.beforeKnown {
		c.before = string(e.PrevKv.Value)
	}
	w.changes = append(w.changes, c)
}

// check returns the differences between the events of a watcher that keeps them and the store's
// history, up to the revision that the watcher has reached.
func (w *watcher) check(p *storeHistory) []string {
	w.mu.Lock()
	defer w.mu.Unlock()
	var wrong problems
	at := 0
	for _, revision := range p.order {
		if revision <= w.listed || revision >= w.next.Load() {
			continue
		}
		t := p.revisions[revision]
		for _, e := range t.events {
			if !strings.HasPrefix(e.key, w.prefix) {
				continue
			}
			if at == len(w.changes) || w.changes[at].mod != revision || w.changes[at].event != e {
				wrong.addf("%s was not told of %v at revision %d, its change %d", w.name, e, revision, at)
				return wrong
			}
			before, mod := p.ValueAt(e.key, revision-1)
			got := w.changes[at]
			mayBeCompacted := w.sharesStore && !got.beforeKnown
			if !mayBeCompacted && (got.beforeKnown != (mod != 0) || got.before != before) {
				wrong.addf("%s was told of %v at revision %d that %q was there before, but %q was", w.name, e, revision,
					got.before, before)
			}
			at++
		}
	}
	if at < len(w.changes) && w.changes[at].mod <= p.last {
		wrong = append(wrong, fmt.Sprintf("%s was told of %v at revision %d, which did not happen", w.name,
			w.changes[at].event, w.changes[at].mod))
	}
	return wrong
}

// listMissed returns the revisions of the writes that the watcher has passed without receiving
// them. due has the revisions by key, and each key has a prefix that the watcher does not see.
func (w *watcher) listMissed(prefix string, due map[string]int64) (missed []int64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	received := map[string]int64{}
	for _, c := range w.changes {
		received[prefix+c.key] = c.mod
	}
	for key, revision := range due {
		if w.listed < revision && revision < w.next.Load() && received[key] != revision {
			missed = append(missed, revision)
		}
	}
	return missed
}
