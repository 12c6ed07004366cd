// Package strangers finds callers that have this cluster's ID, but are none of its members. A
// restore with the old names leaves such callers behind: it keeps the IDs of the cluster and of the
// initial members, and forgets all other members without removing them.
package strangers

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

const (
	// interval is how often the callers are compared with the member list. It is also how long a
	// verdict lasts, during which a member calls ten times.
	interval = time.Second

	// maxCallers bounds the unknown callers of one interval. Further ones call again.
	maxCallers = 1024
)

// Finder decides which callers are no members. Its methods may be called from any goroutine.
type Finder struct {
	// Members returns the members that this one has applied.
	Members func() []membership.Member

	mu        sync.Mutex
	callers   map[uint64]bool // the unknown callers since the last check
	strangers map[uint64]bool // the result of the last check
}

// IsStranger reports whether a caller is known to be no member. It is called for callers that the
// applied member list lacks. They may have been added just now, so a first call returns false.
func (f *Finder) IsStranger(id uint64) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.callers == nil {
		f.callers = map[uint64]bool{}
	}
	if len(f.callers) < maxCallers {
		f.callers[id] = true
	}
	return f.strangers[id]
}

// Run checks the callers until ctx ends. readIndex waits until this member has applied all entries
// that were committed before the call.
func (f *Finder) Run(ctx context.Context, readIndex func(context.Context) error) error {
	deadline.Every(ctx, interval, func(time.Time) { f.check(ctx, readIndex) })
	return nil
}

// check compares the callers so far with a linearizable member list. A member is added before it
// calls, so that list has every legitimate caller.
func (f *Finder) check(ctx context.Context, readIndex func(context.Context) error) {
	f.mu.Lock()
	callers := f.callers
	f.callers, f.strangers = nil, nil
	f.mu.Unlock()
	if len(callers) == 0 || readIndex(ctx) != nil {
		return
	}

	members := f.Members()
	voters := len(members) - membership.CountLearners(members)
	maps.DeleteFunc(callers, func(id uint64, _ bool) bool {
		// A lone voter may be the first member of a grown cluster, restored or founded anew by
		// mistake. It must not stop the voters that still run that cluster.
		maySpeakForOthers := voters < 2 && !membership.HasReplicaMark(id)
		return maySpeakForOthers || slices.ContainsFunc(members, func(m membership.Member) bool { return m.ID == id })
	})

	f.mu.Lock()
	defer f.mu.Unlock()
	f.strangers = callers
}
