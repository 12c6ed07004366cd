package prefixes

import (
	"bytes"
	"context"
	"flag"
	"fmt"
	"io"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/config/live"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/engine/memory"
	"github.com/dolmen-io/dolmen/internal/engine/pebble"
	"github.com/dolmen-io/dolmen/internal/member"
	"github.com/dolmen-io/dolmen/internal/prefix"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

var seeds = flag.Uint64("seeds", 20, "the number of random histories of TestCountsEqualTheData")

// replaceable is an engine whose content a snapshot replaces. It counts the reads.
type replaceable struct {
	engine.Engine
	reads atomic.Int64
}

func (e *replaceable) Get(key []byte) ([]byte, error) {
	e.reads.Add(1)
	return e.Engine.Get(key)
}

func (e *replaceable) Snapshot() (engine.Snapshot, error) {
	e.reads.Add(1)
	return e.Engine.Snapshot()
}

// testMember is a state with a tracker. The test takes the place of the applier.
type testMember struct {
	*Tracker
	t    testing.TB
	eng  *replaceable
	logs *observer.ObservedLogs
	now  time.Duration
}

func newMemoryEngine(t testing.TB) *replaceable {
	eng, err := memory.Open(t.TempDir(), memory.Options{})
	require.NoError(t, err)
	t.Cleanup(func() { eng.Close() })
	return &replaceable{Engine: eng}
}

func newPebbleEngine(t testing.TB) *replaceable {
	eng, err := pebble.Open(t.TempDir(), pebble.Options{})
	require.NoError(t, err)
	t.Cleanup(func() { eng.Close() })
	return &replaceable{Engine: eng}
}

// newMember returns a member with rules, which has counted its keys.
func newMember(t testing.TB, rules string) *testMember {
	m := &testMember{t: t, eng: newMemoryEngine(t)}
	m.start(live.New(live.Settings{}), mvcc.LoadOptions{})
	m.setRules(rules)
	m.finishCount()
	return m
}

// start loads the state from the engine, with a new tracker.
func (m *testMember) start(settings *live.Current, o mvcc.LoadOptions) {
	s, err := state.Open(m.eng, state.Config{MinTTL: 1, LoadOptions: o})
	require.NoError(m.t, err)
	core, logs := observer.New(zap.InfoLevel)
	m.Tracker, m.logs = NewTracker(member.Config{
		Logger: zap.New(core), Live: settings, State: s, RequestTimeout: time.Minute,
	}), logs
	m.uptime = func() time.Duration { return m.now }
}

func (m *testMember) setRules(text string) {
	rules, err := config.ParsePrefixLimits(text)
	require.NoError(m.t, err)
	m.live.Store(&live.Settings{PrefixLimits: rules, MaxRequestBytes: 1 << 20})
	m.LoadRules()
}

// stepIfDue does what the applier does, and reports whether a step was due.
func (m *testMember) stepIfDue() bool {
	select {
	case <-m.Due():
		reads := m.eng.reads.Load()
		m.CountStep()
		require.Equal(m.t, reads, m.eng.reads.Load(), "counting must not read the engine")
		return true
	default:
		return false
	}
}

func (m *testMember) finishCount() {
	for m.stepIfDue() {
	}
}

// apply applies requests in one turn.
func (m *testMember) apply(requests ...*pb.InternalRaftRequest) {
	var entries []state.Entry
	for i, req := range requests {
		req.Header = &pb.RequestHeader{ID: 1}
		data, err := proto.Marshal(req)
		require.NoError(m.t, err)
		entries = append(entries, state.Entry{Index: m.state.Applied().Index + uint64(i) + 1, Term: 1, Data: data})
	}
	_, err := m.state.Apply(entries)
	require.NoError(m.t, err)
}

// nonBlocking is the context of a request that must not wait.
type nonBlocking struct{ context.Context }

func (nonBlocking) MustNotBlock() {}

// check returns the error of Admit for a request that must not wait, and ends at once.
func (m *testMember) check(req *pb.InternalRaftRequest, who auth.Identity) error {
	flight, err := m.Admit(nonBlocking{context.Background()}, req, who, m.state.Users(), 0)
	flight.End(Settled)
	return err
}

// write applies a request unless the tracker refuses it.
func (m *testMember) write(req *pb.InternalRaftRequest) error {
	reads := m.eng.reads.Load()
	err := m.check(req, m.state.Users().Identity(""))
	require.Equal(m.t, reads, m.eng.reads.Load(), "the check must not read the engine")
	if err == nil {
		m.apply(req)
	}
	return err
}

// compact removes all old revisions.
func (m *testMember) compact() {
	current, _ := m.state.Revisions()
	m.apply(&pb.InternalRaftRequest{Compaction: &pb.CompactionRequest{Revision: current}})
	m.finishRemoval()
}

func (m *testMember) finishRemoval() {
	for m.state.RemovalDue() {
		_, err := m.state.RemoveCompacted(1000, true)
		require.NoError(m.t, err)
	}
}

// row returns the row of the page for a prefix.
func (m *testMember) row(name string) protocol.PrefixUsage {
	page := m.Page()
	for _, u := range page.Prefixes {
		if u.Prefix == name {
			return u
		}
	}
	require.Failf(m.t, "no such prefix", "%s: %+v", name, page.Prefixes)
	return protocol.PrefixUsage{}
}

func (m *testMember) labels() (all []string) {
	for _, u := range m.Page().Prefixes {
		all = append(all, u.Label())
	}
	return all
}

func put(key string, size int) *pb.InternalRaftRequest {
	return &pb.InternalRaftRequest{Put: &pb.PutRequest{Key: []byte(key), Value: make([]byte, size)}}
}

// remove returns the delete of all keys that begin with a text.
func remove(beginning string) *pb.InternalRaftRequest {
	return &pb.InternalRaftRequest{
		DeleteRange: &pb.DeleteRangeRequest{Key: []byte(beginning), RangeEnd: []byte(beginning + "\xff")},
	}
}

// txn returns a transaction with two branches.
func txn(success, failure []*pb.InternalRaftRequest) *pb.InternalRaftRequest {
	branch := func(requests []*pb.InternalRaftRequest) (ops []*pb.RequestOp) {
		for _, r := range requests {
			op := &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: r.Put}}
			if r.DeleteRange != nil {
				op.Request = &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: r.DeleteRange}
			} else if r.Txn != nil {
				op.Request = &pb.RequestOp_RequestTxn{RequestTxn: r.Txn}
			}
			ops = append(ops, op)
		}
		return ops
	}
	return &pb.InternalRaftRequest{Txn: &pb.TxnRequest{Success: branch(success), Failure: branch(failure)}}
}

func ops(requests ...*pb.InternalRaftRequest) []*pb.InternalRaftRequest { return requests }

// history is a member with a random history.
type history struct {
	*testMember
	newEngine func(testing.TB) *replaceable
	random    *rand.Rand
	bounds    bounds
	index     []byte // a saved key index
}

func (h *history) key() string {
	names := []string{"a", "b", "c", "d", "", "a long name"}
	key := []string{"/", "/", "/", ""}[h.random.IntN(4)]
	for range h.random.IntN(4) {
		key += names[h.random.IntN(len(names))] + "/"
	}
	return key + fmt.Sprint(h.random.IntN(3))
}

func (h *history) change() *pb.InternalRaftRequest {
	key := h.key()
	switch n := h.random.IntN(20); {
	case n < 2:
		return remove(key)
	case n < 4:
		return remove(key[:1+h.random.IntN(len(key))])
	case n < 6:
		return txn(ops(remove(key), put(key, 1), txn(ops(put(h.key()+"x", 7)), nil)), ops(put(h.key(), 9)))
	case n < 8:
		return &pb.InternalRaftRequest{LeaseGrant: &pb.LeaseGrantRequest{ID: 1 + h.random.Int64N(3), TTL: 10}}
	case n < 9: // the leader proposes the same if a lease expires
		return &pb.InternalRaftRequest{LeaseRevoke: &pb.LeaseRevokeRequest{ID: 1 + h.random.Int64N(3)}}
	}
	req := put(key, h.random.IntN(300))
	req.Put.Lease = h.random.Int64N(4) * h.random.Int64N(2)
	return req
}

// restart starts the member again, with the saved key index if it still fits. The member keeps no
// values in memory.
func (h *history) restart() {
	o := mvcc.LoadOptions{MaxValueBytes: 1}
	if h.index != nil {
		o.IndexFile = io.NewSectionReader(bytes.NewReader(h.index), 0, int64(len(h.index)))
	}
	h.start(h.live, o)
	h.Tracker.bounds, h.stepLimit = h.bounds, 1+h.random.IntN(20)
}

// installSnapshot replaces the engine by that of a member that is ahead.
func (h *history) installSnapshot() {
	other := &testMember{t: h.t, eng: h.newEngine(h.t)}
	var batch engine.Batch
	h.scan(nil, func(key, value []byte) { batch.Put(bytes.Clone(key), bytes.Clone(value)) })
	require.NoError(h.t, other.eng.Commit(&batch))
	other.start(h.live, mvcc.LoadOptions{})
	other.apply(h.change(), h.change(), h.change())

	h.eng.Engine = other.eng.Engine
	_, err := h.state.Reload()
	require.NoError(h.t, err)
	h.StateReplaced()
}

func (h *history) step() {
	switch n := h.random.IntN(100); {
	case n < 40:
		h.apply(h.change(), h.change(), h.change())
	case n < 45:
		_ = h.write(h.change()) // the rules may refuse it
	case n < 70:
		h.stepIfDue()
	case n < 75:
		current, _ := h.state.Revisions()
		h.apply(&pb.InternalRaftRequest{Compaction: &pb.CompactionRequest{Revision: current - h.random.Int64N(5)}})
	case n < 88:
		_, err := h.state.RemoveCompacted(1+h.random.IntN(30), true)
		require.NoError(h.t, err)
	case n < 90:
		h.setRules([]string{"", "/*/=1G", "/a/*/=5keys, /a/b/=unlimited, */=1K", "/=1G, /*/*/=9/s"}[h.random.IntN(4)])
	case n < 91:
		h.restart()
	case n < 92:
		h.installSnapshot()
	case n < 94:
		v := h.state.AcquireView()
		defer v.Release()
		if index := (&bytes.Buffer{}); v.KV.WriteIndex(index) == nil {
			h.index = index.Bytes()
		}
	case n < 96:
		h.mark()
	default:
		h.finishRemoval()
		h.finishCount()
		h.compare()
	}
}

func (h *history) scan(end []byte, visit func(key, value []byte)) {
	sn, err := h.eng.Snapshot()
	require.NoError(h.t, err)
	defer sn.Close()
	require.NoError(h.t, sn.Scan(nil, end, false, func(key, value []byte) bool {
		visit(key, value)
		return true
	}))
}

// rowOf returns the row that must have a key: that of its prefix, or else the next more general
// one.
func (h *history) rowOf(key string, rows map[string]mvcc.Usage) string {
	var candidates []string
	rules := h.live.Load().PrefixLimits
	if rule, length := rules.Match([]byte(key)); rule != prefix.NoRule {
		candidates = []string{prefix.Escape(key[:length]), rules.List()[rule].Pattern}
	} else {
		candidates = []string{""}
		for i := 1; i < len(key) && len(candidates) < 3; i++ {
			if key[i] == '/' {
				candidates = append([]string{prefix.Escape(key[:i+1])}, candidates...)
			}
		}
	}

	for _, name := range candidates {
		if _, found := rows[name]; found || h.bounds == defaultBounds() {
			return name
		}
	}
	return "no row for " + key
}

// compare compares the page with a walk over all revisions in the engine.
func (h *history) compare() {
	page := h.Page()
	require.False(h.t, page.Counting)
	counted := map[string]mvcc.Usage{}
	for _, u := range page.Prefixes {
		counted[u.Prefix] = mvcc.Usage{Bytes: u.Bytes, OldBytes: u.OldBytes, Keys: u.Keys}
	}
	require.Len(h.t, counted, page.Tracked)

	walked, newest := map[string]mvcc.Usage{}, map[string]int64{}
	h.scan(engine.RevisionsEnd, func(key, value []byte) {
		_, isDelete, err := mvcc.ParseEngineKey(key)
		require.NoError(h.t, err)
		kv, err := mvcc.DecodeKeyValue(value)
		require.NoError(h.t, err)

		name, size := h.rowOf(string(kv.Key), counted), int64(len(key)+len(value))
		u := walked[name]
		u.Bytes += size
		if replaced, exists := newest[string(kv.Key)]; exists {
			u.OldBytes += replaced
			u.Keys--
			delete(newest, string(kv.Key))
		}
		if !isDelete {
			u.Keys++
			newest[string(kv.Key)] = size
		}
		walked[name] = u
	})
	require.Equal(h.t, walked, counted)
}

// TestCountsEqualTheData compares the counts with the revisions in the engine, after random puts,
// deletes, transactions, ends of leases, compactions, restarts, snapshots and changes of the rules.
// Counts and removals are interrupted by all of these. Every other history has room for only a few
// prefixes, and half of both kinds run on Pebble.
func TestCountsEqualTheData(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	for seed := range *seeds {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			t.Parallel()
			h := &history{newEngine: newMemoryEngine, random: rand.New(rand.NewPCG(seed, 0)), bounds: defaultBounds()}
			if seed%2 == 1 {
				h.bounds = bounds{matched: 4, first: 4, second: 6, siblings: 3, name: 12}
			}
			if seed%4 >= 2 {
				h.newEngine = newPebbleEngine
			}
			h.testMember = &testMember{t: t, eng: h.newEngine(t)}
			h.start(live.New(live.Settings{}), mvcc.LoadOptions{})

			h.restart()
			for range 1000 {
				h.step()
			}
		})
	}
}

// TestRulesChange: the old rules are in force until the keys are counted by the new ones.
func TestRulesChange(t *testing.T) {
	t.Parallel()
	m := newMember(t, "/a/=2keys")
	m.apply(put("/a/1", 1), put("/a/2", 1), put("/b/1", 1))
	m.stepLimit = 1

	m.setRules("/a=2 keys")
	require.False(t, m.Page().Counting, "the rules are the same")
	m.setRules("/b/=1keys")
	require.True(t, m.stepIfDue())
	require.True(t, m.Page().Counting)
	require.Error(t, m.write(put("/a/3", 1)))

	m.finishCount()
	require.NoError(t, m.write(put("/a/3", 1)))
	require.Error(t, m.write(put("/b/2", 1)))

	m.StateReplaced()
	require.Equal(t, &protocol.PrefixPage{
		Counting: true, Rules: m.live.Load().PrefixLimits.List(), Prefixes: []protocol.PrefixUsage{},
	}, m.Page())
}

// TestTooManyPrefixes: further prefixes share one limit, until half of the room is free again.
func TestTooManyPrefixes(t *testing.T) {
	t.Parallel()
	m := newMember(t, "")
	m.bounds = bounds{matched: 4, first: 2, second: 9, siblings: 2, name: 20}
	m.setRules("/t/*/=2keys, /t/spelled-out-in-a-long-rule/=1keys")
	m.finishCount()

	for _, name := range strings.Fields("old1 old2 old3 a b c spelled-out-in-a-long-rule") {
		require.NoError(t, m.write(put("/t/"+name+"/key", 1)))
	}
	require.ErrorContains(t, m.write(put("/t/d/key", 1)), "the group of further prefixes /t/*/ has no room")
	require.NoError(t, m.write(put("/t/a/other", 1)))
	require.True(t, m.row("/t/*/").Shared)

	m.apply(remove("/t/old"), put("/u/1/k", 1), put("/u/2/k", 1), put("/u/3/k", 1), put("/v/1/k", 1), put("/w/k", 1))
	m.compact()
	m.mark()
	m.finishCount()
	require.NoError(t, m.write(put("/t/d/key", 1)))
	require.ElementsMatch(t, []string{
		"/t/a/", "/t/b/", "/t/c/", "/t/d/", "/t/spelled-out-in-a-long-rule/", "/u/", "/v/1/", "(other keys)",
	}, m.labels())
	require.EqualValues(t, 3, m.row("/u/").Keys)
}

// TestEachRuleHasItsOwnRoom: the many prefixes of one rule do not force those of another one under
// a common limit.
func TestEachRuleHasItsOwnRoom(t *testing.T) {
	t.Parallel()
	m := newMember(t, "")
	m.bounds.matched = 2
	m.apply(put("/a/1/k", 1), put("/a/2/k", 1), put("/a/3/k", 1), put("/b/k", 1), put("/c/k", 1))
	m.setRules("/*/=2keys, /a/*/=unlimited")
	m.finishCount()
	require.NoError(t, m.write(put("/b/new", 1)))
}

// TestCountEndsDuringAFlood: new rules come into force although each turn adds more keys than a
// step counts.
func TestCountEndsDuringAFlood(t *testing.T) {
	t.Parallel()
	m := newMember(t, "")
	m.stepLimit = 2
	m.setRules("/a/=1keys")
	for turn := 0; m.Page().Counting; turn++ {
		require.Less(t, turn, 20, "the count does not end")
		for i := range 10 {
			m.apply(put(fmt.Sprintf("/a/%02d-%d", turn, i), 1))
		}
		m.stepIfDue()
	}
	require.Error(t, m.write(put("/a/new", 1)))
}

// TestReadersBesideTheApplier is for the race detector: checks and pages take no lock that the
// applier holds while it adds and removes groups.
func TestReadersBesideTheApplier(t *testing.T) {
	t.Parallel()
	m := newMember(t, "/*/=1keys")
	m.apply(put("/full/1", 1))
	users := m.state.Users()

	var readers sync.WaitGroup
	defer readers.Wait()
	readers.Go(func() {
		for range 200 {
			if m.check(put("/full/2", 1), users.Identity("")) == nil {
				t.Error("a full prefix has accepted a key")
			}
			m.mark()
			m.Page()
		}
	})
	for i := range 200 {
		m.apply(put(fmt.Sprintf("/t%d/k", i), 1), remove(fmt.Sprintf("/t%d/", i-2)))
		m.compact()
	}
}
