package console

import (
	"context"
	"crypto/rand"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/dolmen-io/dolmen/internal/kubernetes"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/undelete"
)

const (
	// undeleteTimeout bounds the return of deleted objects. It leaves the user time to remove a
	// finalizer that holds their deletion.
	undeleteTimeout = 30 * time.Minute
	// maxResults is how many undeletions are kept after their end.
	maxResults = 32
)

// undeletion is the return of deleted objects of Kubernetes. It runs apart from any request,
// because it may wait for Kubernetes longer than a browser or a proxy waits for a page.
type undeletion struct {
	id, owner string
	selection kubernetes.Selection
	revision  int64 // of the state that has the objects
	cancel    context.CancelFunc

	Preview string // the address
	command string

	// undeletions.mu guards the following fields. Before the end, the report has only its Holds.
	objectReport
	advice   []kubernetes.Advice
	HasEnded bool
	Error    string // in English
}

// undeletions has the running undeletions of a console, and the last results. The zero value is
// ready to use, and safe for concurrent use.
type undeletions struct {
	turns   turns
	writers sync.WaitGroup

	mu             sync.Mutex
	running, ended []*undeletion // oldest first
	isClosed       bool
}

// start runs write in the background, and returns the ID for find. If the owner already brings back
// the same objects, as after a double click, it returns the ID of that undeletion instead.
func (all *undeletions) start(
	u *undeletion, write func(context.Context, undelete.Options) (undelete.Result, error),
) (id string, err error) {
	all.mu.Lock()
	defer all.mu.Unlock()
	for _, other := range all.running {
		if other.owner == u.owner && other.selection == u.selection && other.revision == u.revision &&
			other.command == u.command {
			return other.id, nil
		}
	}
	if all.isClosed {
		return "", errSessionEnded
	}
	if !all.turns.tryAcquire(u.owner) {
		return "", errManyWaiting
	}

	ctx, cancel := context.WithTimeout(context.Background(), undeleteTimeout)
	u.id, u.cancel = rand.Text(), cancel
	all.running = append(all.running, u)
	all.writers.Go(func() {
		defer cancel()
		result, err := write(ctx, undelete.Options{OnWait: func(holds []kubernetes.Remark) {
			all.mu.Lock()
			defer all.mu.Unlock()
			u.Holds = newRemarkList(holds)
		}})
		if err != nil && errors.Is(ctx.Err(), context.DeadlineExceeded) {
			err = errors.New("the console has given up after 30 minutes")
		}
		all.finish(u, result, err)
	})
	return u.id, nil
}

// finish records the result of an undeletion, and frees its turn.
func (all *undeletions) finish(u *undeletion, result undelete.Result, err error) {
	report := newObjectReport(result.Restored, result.Skipped, result.Notes)
	if isDenied(err) {
		err = errWriteDenied
	}

	all.mu.Lock()
	defer all.mu.Unlock()
	u.objectReport, u.advice, u.HasEnded = report, result.Advice, true
	if err != nil {
		u.Error = explain(err)
	}

	all.turns.release(u.owner)
	all.running = slices.DeleteFunc(all.running, func(other *undeletion) bool { return other == u })
	if all.ended = append(all.ended, u); len(all.ended) > maxResults {
		at := chooseEvicted(all.ended, func(u *undeletion) string { return u.owner })
		all.ended = slices.Delete(all.ended, at, at+1)
	}
}

// find returns a copy of an owner's undeletion.
func (all *undeletions) find(owner, id string) (_ undeletion, ok bool) {
	all.mu.Lock()
	defer all.mu.Unlock()
	for _, u := range slices.Concat(all.running, all.ended) {
		if u.owner == owner && u.id == id {
			return *u, true
		}
	}
	return undeletion{}, false
}

// close stops the running undeletions, awaits their end, and refuses new ones.
func (all *undeletions) close() {
	all.mu.Lock()
	all.isClosed = true
	for _, u := range all.running {
		u.cancel()
	}
	all.mu.Unlock()
	all.writers.Wait()
}
