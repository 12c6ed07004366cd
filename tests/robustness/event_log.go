package robustness

import (
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/dolmen-io/dolmen/internal/testkit/clientcheck"
)

// event is one change of one key, as watchers received it.
type event struct {
	key, value      string
	deleted         bool
	lease           int64
	created, copies int64 // create revision and version
}

func eventOf(e *mvccpb.Event) event {
	return event{
		string(e.Kv.Key), string(e.Kv.Value), e.Type == mvccpb.Event_DELETE, e.Kv.Lease,
		e.Kv.CreateRevision, e.Kv.Version,
	}
}

func (e event) String() string {
	if e.deleted {
		return "delete " + e.key
	}
	return fmt.Sprintf("put %s=%s", e.key, e.value)
}

// eventLog has each revision once, as the watchers of all keys received it. Any goroutine may call
// its methods.
type eventLog struct {
	mu struct {
		sync.Mutex
		revisions map[int64]*revisionEvents
		newest    int64
		wrong     []string // the first few contradictions
	}
}

// revisionEvents is a revision as the first watcher received it.
type revisionEvents struct {
	events []event
	at     time.Duration
	by     string
}

func newEventLog() *eventLog {
	c := &eventLog{}
	c.mu.revisions = map[int64]*revisionEvents{}
	return c
}

// add records the events of a revision that a watcher of all keys received, and compares them with
// those of other watchers.
func (l *eventLog) add(revision int64, events []event, at time.Duration, by string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	known := l.mu.revisions[revision]
	if known == nil {
		l.mu.revisions[revision] = &revisionEvents{events, at, by}
		l.mu.newest = max(l.mu.newest, revision)
		return
	}
	known.at = min(known.at, at)
	if !slices.Equal(known.events, events) {
		l.addProblemLocked("watchers disagree about revision %d: %s was told %v, %s %v", revision, known.by,
			known.events, by, events)
	}
}

// addProblemf records a contradiction between the events of watchers.
func (l *eventLog) addProblemf(format string, args ...any) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.addProblemLocked(format, args...)
}

// addProblemLocked is addProblemf under the lock.
func (l *eventLog) addProblemLocked(format string, args ...any) {
	if len(l.mu.wrong) < 20 {
		l.mu.wrong = append(l.mu.wrong, fmt.Sprintf(format, args...))
	}
}

func (l *eventLog) newestRevision() int64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.mu.newest
}

// listProblems returns the contradictions so far.
func (l *eventLog) listProblems() []string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.mu.wrong)
}

// historyUpTo returns the store's history up to a revision, and the revisions that are missing in
// it.
func (l *eventLog) historyUpTo(revision int64) (*storeHistory, problems) {
	p := l.sparseHistoryUpTo(revision)
	var missing problems
	for r := int64(2); r <= revision; r++ {
		if p.revisions[r] == nil {
			missing.addf("no watcher was told of revision %d of %d", r, revision)
		}
	}
	return p, missing
}

// sparseHistoryUpTo returns the history up to a revision. It may lack any revision.
func (l *eventLog) sparseHistoryUpTo(revision int64) *storeHistory {
	l.mu.Lock()
	defer l.mu.Unlock()
	h := &storeHistory{History: clientcheck.NewHistory(), last: revision, revisions: map[int64]*revisionEvents{}}
	for _, r := range slices.Sorted(maps.Keys(l.mu.revisions)) {
		if r > revision {
			break
		}
		known := *l.mu.revisions[r] // a running watcher may still change the original
		h.order, h.revisions[r] = append(h.order, r), &known
		for _, e := range known.events {
			if e.deleted {
				h.Delete(r, e.key)
			} else {
				h.Put(r, e.key, e.value)
			}
		}
	}
	return h
}

// storeHistory is the store at each of its revisions, as the event log has it. It does not change.
type storeHistory struct {
	*clientcheck.History
	last      int64
	revisions map[int64]*revisionEvents
	order     []int64 // the keys of revisions, ascending
}
