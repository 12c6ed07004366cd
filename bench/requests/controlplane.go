package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/bench/load"
	"github.com/dolmen-io/dolmen/bench/measure"
)

const (
	// compactionInterval is a thirtieth of kube-apiserver's, so that a short run has a compaction.
	compactionInterval = 10 * time.Second
	// steadyCompactions is the number of compactions in the steady state.
	steadyCompactions = 3
	// progressInterval is how often kube-apiserver requests progress while a read waits.
	progressInterval = 100 * time.Millisecond
	// listInterval is the time between two lists of a namespace.
	listInterval = time.Second
	// concurrentUpdates is kube-apiserver's default of --max-mutating-requests-inflight.
	concurrentUpdates = 200
	// concurrentCreates is the number of objects that each client creates at a time.
	concurrentCreates = 32
)

// controlPlane imitates one kube-apiserver at each member of a target.
type controlPlane struct {
	target  *target
	objects *inventory
	updates *load.Load // has a connection to each member, which also carries the watches
	caches  []*watchCache
	lists   *listLoad
	client  *clientv3.Client // compacts
	control *control
	// filled is the time when the last object was created.
	filled time.Time
	// compacted is the revision of the last compaction.
	compacted int64
	// listed is a revision at or before that of the list in progress, 0 if there is none.
	listed atomic.Int64
}

// trafficResult has the latencies of a run. All count from the time when a request was due; those
// of events from the time when their update was due.
type trafficResult struct {
	updates                 load.Result
	events, progress, lists measure.Histogram
	// answered is the number of updates that were answered before the run ended.
	answered float64
}

// newControlPlane creates the objects, and starts the watches.
func newControlPlane(ctx context.Context, t *target, pods int) (_ *controlPlane, err error) {
	c := &controlPlane{target: t, objects: newInventory(pods)}
	defer func() {
		if err != nil {
			err = errors.Join(err, c.close())
		}
	}()
	if err := c.createObjects(ctx); err != nil {
		return nil, fmt.Errorf("create the objects: %w", err)
	}
	c.filled = time.Now()

	// An update needs an object that no other update has.
	config := c.configureClients(min(concurrentUpdates, len(c.objects.leases.all)/len(t.servers)), c.objects.nextUpdate)
	config.Independent = true
	if c.updates, err = load.Dial(ctx, config); err != nil {
		return nil, err
	}
	for i := range t.servers {
		cache := &watchCache{}
		cache.stream = c.updates.NewStream(i, methodWatch, cache.receive)
		c.caches = append(c.caches, cache)
		if err := cache.startWatches(c.updates, c.objects.revision); err != nil {
			return nil, err
		}
	}

	if c.lists, err = dialLists(ctx, t, pods); err != nil {
		return nil, err
	}
	c.client, err = t.newClient("")
	return c, err
}

// configureClients returns a connection to each member, with callers that write the objects that
// next returns.
func (c *controlPlane) configureClients(callers int, next func() *object) load.Config {
	t := c.target
	config := load.Config{Addresses: t.tlsAddresses, Roots: t.certificate.Roots}
	if t.subject == measure.Reference {
		config.Refusable = methodTxn
	}
	for range t.servers {
		writers := make([]load.Caller, callers)
		for i := range writers {
			writers[i] = &objectWriter{inventory: c.objects, next: next}
		}
		config.Callers = append(config.Callers, writers)
	}
	return config
}

// replaceClients closes the clients and their watches, and connects independent ones without
// watches. The method run must not be called afterwards.
func (c *controlPlane) replaceClients(ctx context.Context, config load.Config) (err error) {
	closed := c.updates.Close()
	config.Independent = true
	c.updates, err = load.Dial(ctx, config)
	return errors.Join(closed, err)
}

// createObjects creates each object with a transaction of its own. Large transactions would inflate
// the memory of the members, which keep a number of entries of the raft log.
func (c *controlPlane) createObjects(ctx context.Context) error {
	l, err := load.Dial(ctx, c.configureClients(concurrentCreates, c.objects.nextCreation))
	if err != nil {
		return err
	}
	const limit = 10 * time.Minute
	_, err = l.Run(limit, 0)
	return errors.Join(err, l.Close())
}

// close closes the clients. It may be called again.
func (c *controlPlane) close() (err error) {
	if c.updates != nil {
		err = c.updates.Close()
	}
	if c.lists != nil {
		err = errors.Join(err, c.lists.close())
	}
	if c.client != nil {
		err = errors.Join(err, c.client.Close())
	}
	c.updates, c.lists, c.client = nil, nil, nil
	return err
}

// run generates traffic for some time. It returns when every client has the events of all updates.
func (c *controlPlane) run(ctx context.Context, long time.Duration, t traffic) (*trafficResult, error) {
	r := &trafficResult{}
	var chores []chore
	compact := func(time.Time) error { return c.compact(ctx) }
	switch {
	case t.steady: // late, so that the run removes about as many revisions as it writes
		interval := long / steadyCompactions
		chores = append(chores, chore{interval * 9 / 10, interval, compact})
	case t.compacts: // early, so that the run includes the work that follows the response
		chores = append(chores, chore{min(long, compactionInterval) / 5, compactionInterval, compact})
	}
	if t.reads {
		chores = append(chores, chore{0, listInterval, func(due time.Time) error {
			c.listed.Store(c.caches[0].completeRevision())
			defer c.listed.Store(0)
			err := c.lists.listNamespace()
			r.lists.Add(time.Since(due))
			return err
		}})
		for i, cache := range c.caches {
			chores = append(chores, chore{time.Duration(i) * progressInterval / time.Duration(len(c.caches)),
				progressInterval, cache.requestProgress})
		}
	}

	var running sync.WaitGroup
	failures, began := make([]error, len(chores)), time.Now()
	for i, chore := range chores {
		running.Go(func() { failures[i] = chore.repeat(c.updates.Context(), began, long) })
	}
	updates, err := c.updates.Run(long, t.rate)
	if err == nil {
		err = c.updates.Await(c.hasAllEvents)
	}
	running.Wait()
	if err := errors.Join(err, errors.Join(failures...)); err != nil {
		return nil, err
	}

	r.updates, r.answered = updates, updates.Rate*long.Seconds()
	for _, cache := range c.caches {
		cache.collectDelays(r)
	}
	return r, nil
}

// hasAllEvents reports whether each client has an event for each update.
func (c *controlPlane) hasAllEvents() bool {
	return !slices.ContainsFunc(c.caches, func(w *watchCache) bool { return w.countEvents() != c.objects.updates })
}

// compact compacts to the newest revision that no watch and no list needs any more.
func (c *controlPlane) compact(ctx context.Context) error {
	revision := c.caches[0].completeRevision()
	for _, cache := range c.caches[1:] {
		revision = min(revision, cache.completeRevision())
	}
	if listed := c.listed.Load(); listed != 0 {
		revision = min(revision, listed)
	}
	return c.compactTo(ctx, revision)
}

// compactTo compacts to a revision, unless that was requested before.
func (c *controlPlane) compactTo(ctx context.Context, revision int64) error {
	if revision <= c.compacted {
		return nil
	}

	c.compacted = revision
	ctx, cancel := context.WithTimeout(ctx, rpcLimit)
	defer cancel()
	if _, err := c.client.Compact(ctx, revision); err != nil {
		return fmt.Errorf("compact: %w", err)
	}
	return nil
}

// chore is something that is done at an interval, beside the updates.
type chore struct {
	first, interval time.Duration
	do              func(due time.Time) error
}

// repeat does the chore each time that it is due within a run. It stops early if ctx ends.
func (c chore) repeat(ctx context.Context, began time.Time, long time.Duration) error {
	for at := c.first; at < long; at += c.interval {
		select {
		case <-time.After(time.Until(began.Add(at))):
		case <-ctx.Done():
			return nil
		}
		if err := c.do(began.Add(at)); err != nil {
			return err
		}
	}
	return nil
}
