package state

import "github.com/dolmen-io/dolmen/internal/state/mvcc"

// BeginCount is mvcc.Store.BeginCount. Only the applier may call it. Reload drops all counters.
func (s *State) BeginCount(c mvcc.Counter) { s.store.BeginCount(c) }

// ContinueCount is mvcc.Store.ContinueCount. Only the applier may call it.
func (s *State) ContinueCount(limit int) (done bool) { return s.store.ContinueCount(limit) }
