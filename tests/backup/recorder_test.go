package backup

import (
	"context"
	"fmt"
	"maps"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
)

// change is one change of a key. A deletion has only the key and the revision.
type change struct {
	key, value                        string
	created, revision, version, lease int64
	isDeletion                        bool
}

func changeOf(e *clientv3.Event) change {
	if e.Type == clientv3.EventTypeDelete {
		return change{key: string(e.Kv.Key), revision: e.Kv.ModRevision, isDeletion: true}
	}
	return change{
		key:      string(e.Kv.Key),
		value:    string(e.Kv.Value),
		created:  e.Kv.CreateRevision,
		revision: e.Kv.ModRevision,
		version:  e.Kv.Version,
		lease:    e.Kv.Lease,
	}
}

// findKeys returns the keys that changes have left after a revision.
func findKeys(changes []change, revision int64) map[string]change {
	keys := map[string]change{}
	for _, c := range changes {
		switch {
		case c.revision > revision:
			return keys
		case c.isDeletion:
			delete(keys, c.key)
		default:
			keys[c.key] = c
		}
	}
	return keys
}

// recorder watches all keys from the first revision on.
type recorder struct {
	client *clientv3.Client
	last   atomic.Int64 // the newest revision that it has received

	mu struct {
		sync.Mutex
		changes []change
		problem error // why the record is not complete, nil if it is
	}
}

func newRecorder(client *clientv3.Client) *recorder {
	r := &recorder{client: client}
	r.last.Store(1) // a store begins at revision 1, without a key
	return r
}

// run watches until ctx ends.
func (r *recorder) run(ctx context.Context) {
	for ctx.Err() == nil {
		r.watch(ctx)
		deadline.Sleep(ctx, 50*time.Millisecond)
	}
}

// watch watches until the watch is cancelled, as by a member that has lost its leader.
func (r *recorder) watch(ctx context.Context) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	for resp := range r.client.Watch(clientv3.WithRequireLeader(ctx), "\x00", clientv3.WithFromKey(),
		clientv3.WithRev(r.last.Load()+1)) {
		if resp.CompactRevision > 0 {
			r.recordProblem(fmt.Errorf("the watch from revision %d is compacted at %d", r.last.Load()+1,
				resp.CompactRevision))
		}
		if resp.Err() != nil {
			return
		}
		r.record(resp.Events)
	}
}

func (r *recorder) recordProblem(err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.mu.problem == nil {
		r.mu.problem = err
	}
}

func (r *recorder) record(events []*clientv3.Event) {
	for _, e := range events {
		c := changeOf(e)
		if last := r.last.Load(); c.revision != last && c.revision != last+1 {
			r.recordProblem(fmt.Errorf("revision %d came after %d", c.revision, last))
		}
		r.mu.Lock()
		r.mu.changes = append(r.mu.changes, c)
		r.mu.Unlock()
		r.last.Store(c.revision)
	}
}

// compare compares a restored state with what was recorded up to its revision.
func (r *recorder) compare(restored *contents, revision int64) error {
	r.mu.Lock()
	changes, problem := r.mu.changes, r.mu.problem
	r.mu.Unlock()
	if problem != nil {
		return fmt.Errorf("the record is not complete: %w", problem)
	}
	if err := compareKeys(findKeys(changes, revision), restored.keys()); err != nil {
		return err
	}
	// The history after the last compaction is whole, and nothing is in it that did not happen.
	recorded, kept := map[change]bool{}, map[change]bool{}
	for _, c := range restored.changes {
		kept[c] = true
	}
	for _, c := range changes {
		recorded[c] = true
		if c.revision > restored.compacted && c.revision <= revision && !kept[c] {
			return fmt.Errorf("the history lacks %+v", c)
		}
	}
	for _, c := range restored.changes {
		if !recorded[c] || c.revision > revision {
			return fmt.Errorf("the history has %+v, which did not happen up to revision %d", c, revision)
		}
	}
	return nil
}

func compareKeys(want, got map[string]change) error {
	if maps.Equal(want, got) {
		return nil
	}
	for key, c := range want {
		if got[key] != c {
			return fmt.Errorf("of %d keys, %q is restored as %+v and was %+v", len(want), key, got[key], c)
		}
	}
	for key, c := range got {
		if _, exists := want[key]; !exists {
			return fmt.Errorf("besides %d keys, %+v is restored, which did not exist", len(want), c)
		}
	}
	return nil
}
