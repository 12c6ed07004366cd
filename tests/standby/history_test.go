//go:build outages

package standby

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/testkit/clientcheck"
)

// history records what clients of both sites see: each site has a watcher, two writers, and a
// linearizable reader at each member. The writers try all the time, whatever the site's role.
type history struct {
	w           *world
	began       time.Time
	clients     sync.WaitGroup
	stopClients context.CancelFunc

	mu       sync.Mutex
	seen     int64 // the highest revision in an answer
	attempts []*attempt
	events   map[*cluster][]string
	// The following are from the watcher of site a.
	store     *clientcheck.History
	appliedBy map[string]time.Duration // by value
}

// attempt is an operation at a site.
type attempt struct {
	clientcheck.Operation
	site      *cluster
	isRefused bool
}

// recordHistory starts the clients. The store must be empty.
func recordHistory(w *world) *history {
	h := &history{
		w: w, began: time.Now(), events: map[*cluster][]string{},
		store: clientcheck.NewHistory(), appliedBy: map[string]time.Duration{},
	}
	ctx, cancel := context.WithCancel(w.t.Context())
	h.stopClients = cancel

	var watchers sync.WaitGroup
	started := 0
	start := func(c *cluster, client *clientv3.Client, kind clientcheck.Kind) {
		id := started
		started++
		h.clients.Go(func() { h.runClient(ctx, c, client, id, kind) })
	}
	for _, c := range []*cluster{w.a, w.b} {
		client := c.connect()
		watchers.Go(func() { h.watch(c, client) })
		start(c, client, clientcheck.Put)
		start(c, client, clientcheck.Swap)
		for _, m := range c.members {
			start(c, m.client(), clientcheck.Get)
		}
	}
	w.t.Cleanup(watchers.Wait)
	w.t.Cleanup(h.clients.Wait)
	return h
}

// watch records the events of a site until the test ends. Each revision must have one.
func (h *history) watch(c *cluster, client *clientv3.Client) {
	t, next := h.w.t, int64(2)
	for response := range client.Watch(t.Context(), "", clientv3.WithPrefix(), clientv3.WithRev(next)) {
		if t.Context().Err() == nil {
			assert.NoError(t, response.Err(), "the watch at %s", c.name)
		}

		h.mu.Lock()
		for _, e := range response.Events {
			assert.Equal(t, next, e.Kv.ModRevision, "the watch at %s", c.name)
			next = e.Kv.ModRevision + 1
			h.events[c] = append(h.events[c], describeKey(e.Kv))
			if c == h.w.a && e.Type == clientv3.EventTypePut {
				h.store.Put(e.Kv.ModRevision, string(e.Kv.Key), string(e.Kv.Value))
				h.appliedBy[string(e.Kv.Value)] = time.Since(h.began)
			}
		}
		h.mu.Unlock()
	}
}

func (h *history) runClient(ctx context.Context, c *cluster, client *clientv3.Client, id int, kind clientcheck.Kind) {
	for n := 0; deadline.Sleep(ctx, rand.N(roundTrip)); n++ {
		a := &attempt{site: c, Operation: clientcheck.Operation{
			Client: id, Kind: kind, Key: fmt.Sprint("/register/", rand.N(3)), Value: fmt.Sprint(id, "-", n),
		}}
		h.mu.Lock()
		a.Expect, _ = h.store.ValueAt(a.Key, h.store.NewestRevision())
		a.Seen, a.Called = h.seen, time.Since(h.began)
		h.mu.Unlock()

		err := a.send(ctx, client)
		a.Returned, a.Answered = time.Since(h.began), err == nil
		a.isRefused = err != nil && strings.Contains(err.Error(), "read-only standby")

		h.mu.Lock()
		h.attempts, h.seen = append(h.attempts, a), max(h.seen, a.Revision)
		h.mu.Unlock()
	}
}

// send sends the request, and fills in the answer.
func (a *attempt) send(ctx context.Context, client *clientv3.Client) error {
	ctx, cancel := context.WithTimeout(ctx, 3*time.Second)
	defer cancel()

	switch a.Kind {
	case clientcheck.Get:
		response, err := client.Get(ctx, a.Key)
		if err != nil {
			return err
		}
		a.Revision = response.Header.Revision
		for _, kv := range response.Kvs {
			a.Found, a.Mod = string(kv.Value), kv.ModRevision
		}

	case clientcheck.Put:
		response, err := client.Put(ctx, a.Key, a.Value)
		if err != nil {
			return err
		}
		a.Revision = response.Header.Revision

	default:
		guard := clientv3.Compare(clientv3.Value(a.Key), "=", a.Expect)
		if a.Expect == "" {
			guard = clientv3.Compare(clientv3.Version(a.Key), "=", 0)
		}
		response, err := client.Txn(ctx).If(guard).Then(clientv3.OpPut(a.Key, a.Value)).Commit()
		if err != nil {
			return err
		}
		a.Revision, a.Swapped = response.Header.Revision, response.Succeeded
	}
	return nil
}

// awaitAnswer waits until a site has answered a new request of a kind.
func (h *history) awaitAnswer(c *cluster, kind clientcheck.Kind) {
	h.w.t.Helper()
	since := time.Since(h.began)
	isWanted := func(a *attempt) bool { return a.Called > since && a.site == c && a.Kind == kind && a.Answered }
	h.w.await(fmt.Sprint(c.name, " answers a ", kind), func(context.Context) error {
		h.mu.Lock()
		defer h.mu.Unlock()
		if !slices.ContainsFunc(h.attempts, isWanted) {
			return errors.New("all requests have failed")
		}
		return nil
	})
}

// check stops the clients, and checks that one store explains all answers of both sites.
func (h *history) check(primary *cluster, switches int) {
	t := h.w.t
	h.stopClients()
	h.clients.Wait()
	events := int(primary.put("/end", "end") - 1)
	h.w.await("both watchers have all events", func(context.Context) error {
		h.mu.Lock()
		defer h.mu.Unlock()
		if a, b := len(h.events[h.w.a]), len(h.events[h.w.b]); min(a, b) < events {
			return fmt.Errorf("they have %d and %d of %d", a, b, events)
		}
		return nil
	})

	h.mu.Lock()
	defer h.mu.Unlock()
	require.Equal(t, h.events[h.w.a][:events], h.events[h.w.b][:events])

	var operations []*clientcheck.Operation
	writers := make([]*cluster, h.store.NewestRevision()+1) // by revision
	for _, a := range h.attempts {
		require.Nil(t, h.store.CheckResponse(&a.Operation), "at %s", a.site.name)
		appliedBy, isApplied := h.appliedBy[a.Value]
		require.False(t, a.isRefused && isApplied, "%s has refused and applied %v", a.site.name, a)
		switch {
		case isApplied && a.Answered:
			writers[a.Revision] = a.site
		case isApplied:
			a.Returned = appliedBy
		case !a.Answered:
			continue
		}
		operations = append(operations, &a.Operation)
	}

	turns := slices.Compact(slices.DeleteFunc(writers, func(c *cluster) bool { return c == nil }))
	require.Equal(t, switches+1, len(turns), "the writing site must change only at a switch")
	violations, givenUp := clientcheck.CheckLinearizable(operations)
	require.Empty(t, violations)
	require.Zero(t, givenUp)
	t.Logf("checked %d operations and %d revisions through %d switches", len(operations), events, switches)
}
