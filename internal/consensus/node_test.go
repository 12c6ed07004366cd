package consensus

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"
	"weak"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/state/confchange"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// fakeLog is a Log in memory. Append waits for gate if there is one, and fails with err if there is
// one.
type fakeLog struct {
	mu struct {
		sync.Mutex
		hs      *raftpb.HardState
		ents    []*raftpb.Entry
		appends int
		mark    position
		release uint64
		closed  bool
		synced  *raftpb.HardState // by Sync
		err     error             // of Append
		markErr error

		base      uint64 // where ents begin
		installed []position
	}
	gate chan struct{}
}

func (l *fakeLog) Append(hs *raftpb.HardState, ents []*raftpb.Entry) error {
	if l.gate != nil {
		<-l.gate
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.mu.err != nil {
		return l.mu.err
	}
	l.mu.appends++
	if hs != nil {
		l.mu.hs = hs
	}
	if len(ents) > 0 {
		keep := ents[0].GetIndex() - 1 - l.mu.base
		l.mu.ents = append(l.mu.ents[:keep:keep], ents...)
	}
	return nil
}

func (l *fakeLog) Sync() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.mu.synced = l.mu.hs
	return l.mu.err
}

func (l *fakeLog) Checkpoint(index, term uint64, _ *raftpb.ConfState) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.mu.mark = position{index, term}
	return l.mu.markErr
}

func (l *fakeLog) Install(index, term uint64, _ *raftpb.ConfState) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.mu.installed = append(l.mu.installed, position{index, term})
	l.mu.base, l.mu.ents = index, nil
	return l.mu.markErr
}

func (l *fakeLog) Release(index uint64) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.mu.release = index
	return nil
}

func (l *fakeLog) Close() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.mu.closed = true
	return nil
}

func (l *fakeLog) fail(err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.mu.err = err
}

// applier applies what a node commits, as internal/server does.
type applier struct {
	mu struct {
		sync.Mutex
		entries []*raftpb.Entry
		conf    *raftpb.ConfState

		installed int
	}
	grown chan struct{} // of capacity 1
	// fetch returns what another member has applied up to an index.
	fetch func(index uint64) []*raftpb.Entry
	// applied is called for each entry with data, if it is set.
	applied func()
}

func (a *applier) run(t testing.TB, n *Node) {
	for b := range n.Committed() {
		if b.Snapshot != nil {
			a.install(n, b)
			continue
		}
		for _, e := range b.Entries {
			if a.applied != nil && e.GetType() == raftpb.EntryNormal && len(e.GetData()) > 0 {
				a.applied()
			}
		}
		conf, changes := b.ConfState, changesIn(t, b)
		for _, cc := range changes {
			next, err := confchange.NextConfState(conf, cc)
			if err != nil {
				t.Error(err)
			}
			conf = next
		}
		a.mu.Lock()
		a.mu.entries = append(a.mu.entries, b.Entries...)
		a.mu.conf = conf
		a.mu.Unlock()
		n.BatchApplied(b, changes)
		select {
		case a.grown <- struct{}{}:
		default:
		}
	}
}

// changesIn returns the decisions of an applier that takes all conf changes in a batch.
func changesIn(t testing.TB, b Batch) (changes []confchange.Change) {
	for _, e := range b.Entries {
		if e.GetType() == raftpb.EntryConfChange {
			cc := confchange.Change{ConfChange: &raftpb.ConfChange{}}
			if err := proto.Unmarshal(e.GetData(), cc.ConfChange); err != nil {
				t.Error(err)
			}
			changes = append(changes, cc)
		}
	}
	return changes
}

// newConfChange returns the data of a conf change.
func newConfChange(t testing.TB, kind raftpb.ConfChangeType, member uint64) []byte {
	t.Helper()
	data, err := proto.Marshal(&raftpb.ConfChange{Type: &kind, NodeId: &member})
	require.NoError(t, err)
	return data
}

// install takes the entries of the member whose snapshot it is.
func (a *applier) install(n *Node, b Batch) {
	a.mu.Lock()
	a.mu.entries, a.mu.conf = a.fetch(b.Snapshot.GetIndex()), b.Snapshot.GetConfState()
	a.mu.installed++
	a.mu.Unlock()
	n.BatchApplied(b, nil)
}

// upTo returns a copy of what is applied up to an index.
func (a *applier) upTo(index uint64) (entries []*raftpb.Entry) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, e := range a.mu.entries {
		if e.GetIndex() <= index {
			entries = append(entries, e)
		}
	}
	return entries
}

// has reports whether a proposal with this data is applied.
func (a *applier) has(data string) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return slices.ContainsFunc(a.mu.entries, func(e *raftpb.Entry) bool { return string(e.GetData()) == data })
}

// wait waits until a proposal with this data is applied.
func (a *applier) wait(t testing.TB, data string) {
	t.Helper()
	deadline := time.After(10 * time.Second)
	for !a.has(data) {
		select {
		case <-a.grown:
		case <-deadline:
			t.Fatalf("%q was not applied", data)
		}
	}
}

// runningNode is a node with its log and applier.
type runningNode struct {
	*Node
	log     *fakeLog
	applier *applier
	ended   chan struct{} // closed when Run has returned
	stop    func() error
}

// open opens a node with a configuration in which only what matters to the test is set.
func open(t testing.TB, cfg Config) *Node {
	t.Helper()
	cfg.ID, cfg.TickInterval, cfg.HeartbeatTicks = 1, time.Second, 1
	cfg.ElectionTicks = cmp.Or(cfg.ElectionTicks, 10)
	if cfg.Log == nil {
		cfg.Log = &fakeLog{}
	}
	if cfg.Logger == nil {
		cfg.Logger = zap.NewNop()
	}
	n, err := Open(cfg)
	require.NoError(t, err)
	return n
}

// openStepped is open for a node that the test takes through its steps.
func openStepped(t testing.TB, cfg Config) (*Node, *Stepper) {
	t.Helper()
	n := open(t, cfg)
	s, err := n.NewStepper()
	require.NoError(t, err)
	return n, s
}

// start runs a node until stop is called, or until the test ends: then it must not have failed.
func start(t testing.TB, change func(*Config)) *runningNode {
	t.Helper()
	log := &fakeLog{}
	cfg := Config{
		ID:             1,
		Log:            log,
		Bootstrap:      []raft.Peer{{ID: 1, Context: []byte("one")}},
		TickInterval:   100 * time.Millisecond,
		ElectionTicks:  10,
		HeartbeatTicks: 1,
		PreVote:        true,
		Logger:         zaptest.NewLogger(t),
	}
	if change != nil {
		change(&cfg)
	}
	if l, ok := cfg.Log.(*fakeLog); ok {
		log = l
	}
	n, err := Open(cfg)
	require.NoError(t, err)
	m := &runningNode{Node: n, log: log, applier: &applier{grown: make(chan struct{}, 1)}, ended: make(chan struct{})}
	ctx, cancel := context.WithCancel(context.Background())
	ran, drained := make(chan error, 1), make(chan struct{})
	go func() { ran <- n.Run(ctx); close(m.ended) }()
	go func() { m.applier.run(t, n); close(drained) }()
	stop, stopped := sync.OnceValue(func() error {
		cancel()
		err := <-ran
		<-drained
		return err
	}), false
	m.stop = func() error {
		stopped = true
		return stop()
	}
	t.Cleanup(func() {
		if err := stop(); err != nil && !stopped {
			t.Error(err)
		}
	})
	return m
}

func (n *runningNode) read(t testing.TB) (uint64, error) {
	t.Helper()
	type answer struct {
		index uint64
		err   error
	}
	c := make(chan answer, 1)
	n.ReadIndex(func(index uint64, err error) { c <- answer{index, err} })
	a := <-c
	return a.index, a.err
}

func TestSingleVoterProposesReadsAndStops(t *testing.T) {
	m := start(t, nil)
	require.NoError(t, m.Propose(Proposal{Data: []byte("a")}))
	m.applier.wait(t, "a")
	index, err := m.read(t)
	require.NoError(t, err)
	require.Equal(t, uint64(3), index) // the bootstrap, the leader's empty entry, a

	require.NoError(t, m.stop())
	require.ErrorIs(t, m.Propose(Proposal{}), ErrStopped)
	_, err = m.read(t)
	require.ErrorIs(t, err, ErrStopped)
	require.True(t, m.log.mu.closed)

	ents := m.log.mu.ents
	require.Len(t, ents, 3)
	require.Equal(t, raftpb.EntryConfChange, ents[0].GetType())
	require.Equal(t, uint64(1), ents[0].GetTerm())
	require.Equal(t, []uint64{1}, m.applier.mu.conf.GetVoters())
	require.Equal(t, uint64(3), m.log.mu.hs.GetCommit(), "the commit index is written at the end")
}

// panickingLog is a log that cannot be written.
type panickingLog struct{ *fakeLog }

func (panickingLog) Append(*raftpb.HardState, []*raftpb.Entry) error { panic("by the test") }

// TestLogWriterPanics: a panic of the log's writer ends Run, and not the program.
func TestLogWriterPanics(t *testing.T) {
	n := start(t, func(cfg *Config) { cfg.Log = panickingLog{&fakeLog{}} })
	<-n.ended
	err := n.stop()
	require.ErrorIs(t, err, ErrImpossible)
	require.ErrorContains(t, err, "by the test")
}

// matchesAnswer is what Matches has answered.
type matchesAnswer struct {
	matches map[uint64]uint64
	err     error
}

func (n *runningNode) matches() matchesAnswer {
	c := make(chan matchesAnswer, 1)
	n.Matches(func(matches map[uint64]uint64, err error) { c <- matchesAnswer{matches, err} })
	return <-c
}

func TestMatches(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := start(t, nil)
		synctest.Wait()
		require.Equal(t, matchesAnswer{matches: map[uint64]uint64{1: m.Status().Commit}}, m.matches())

		learner := newConfChange(t, raftpb.ConfChangeAddLearnerNode, 2)
		require.NoError(t, m.Propose(Proposal{Type: raftpb.EntryConfChange, Data: learner}))
		m.applier.wait(t, string(learner))
		// The applier has just handed the change over; a request for progress from now on sees raft
		// with it.
		synctest.Wait()
		got := m.matches()
		require.NoError(t, got.err)
		require.Equal(t, uint64(0), got.matches[2], "it has never answered")
		require.Contains(t, got.matches, uint64(2))

		require.NoError(t, m.stop())
		require.ErrorIs(t, m.matches().err, ErrStopped)
	})
}

func TestMatchesOfAFollower(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, nodes := startThree(t)
		first := leader(t, nodes, 0)
		synctest.Wait()
		require.Len(t, nodes[first].matches().matches, 3)
		require.Nil(t, nodes[first%3+1].matches().matches)
	})
}

func TestMatchesIsBoundedAndEndsWithTheLoop(t *testing.T) {
	n := &Node{inbox: newInbox(maxQueuedProposals, 0)} // nothing takes from it
	for range maxQueuedCommands {
		n.Matches(func(map[uint64]uint64, error) {})
	}
	var refused error
	n.Matches(func(_ map[uint64]uint64, err error) { refused = err })
	require.ErrorIs(t, refused, ErrBusy)

	ended := 0
	l := &loop{node: n}
	l.queueRequests(&arrivals{commands: []command{{kind: queryMatches, done: func(_ map[uint64]uint64, err error) {
		require.ErrorIs(t, err, ErrStopped)
		ended++
	}}}})
	n.inbox.mu.commands = nil
	l.stop()
	require.Equal(t, 1, ended, "what a failed turn had taken is answered too")
}

func TestOpenRefuses(t *testing.T) {
	hs := func(commit uint64) *raftpb.HardState {
		return &raftpb.HardState{Term: proto.Uint64(1), Vote: proto.Uint64(1), Commit: &commit}
	}
	for want, change := range map[string]func(*Config){
		"0 cannot be a member id":       func(c *Config) { c.ID = 0 },
		"a log and a logger are needed": func(c *Config) { c.Log = nil },
		"tick interval is 0s":           func(c *Config) { c.TickInterval = 0 },
		"election tick must be greater": func(c *Config) { c.ElectionTicks = 1 },
		"has entry 3 where 2 is expected": func(c *Config) {
			c.HardState, c.Entries = hs(0), append(newEntries(1, 1, 1), newEntries(1, 3, 3)...)
		},
		"up to 4: the engine is older": func(c *Config) {
			c.HardState, c.PrevEntry, c.Applied = hs(5), PrevEntry{5, 1}, 4
		},
		"ends at index 3 but the engine": func(c *Config) {
			c.HardState, c.Entries, c.Applied = hs(3), newEntries(1, 1, 3), 4
		},
		"says that it is committed up to 4": func(c *Config) {
			c.HardState, c.Entries, c.Applied = hs(4), newEntries(1, 1, 3), 3
		},
		"the log was lost":     func(c *Config) { c.Applied = 3 },
		"entries but no state": func(c *Config) { c.Entries = newEntries(1, 1, 1) },
		"open consensus: start raft: consen": func(c *Config) {
			c.ConfState = &raftpb.ConfState{LearnersNext: []uint64{4}}
		},
	} {
		cfg := Config{
			ID:             1,
			Log:            &fakeLog{},
			TickInterval:   time.Second,
			ElectionTicks:  10,
			HeartbeatTicks: 1,
			Logger:         zap.NewNop(),
		}
		change(&cfg)
		_, err := Open(cfg)
		require.ErrorContains(t, err, want)
	}
}

// TestTornBootstrapIsRepeated starts with the entries of a first write whose hard state a crash has
// lost.
func TestTornBootstrapIsRepeated(t *testing.T) {
	log := &fakeLog{}
	log.mu.ents = newEntries(1, 1, 1)
	m := start(t, func(cfg *Config) { cfg.Log, cfg.Entries = log, log.mu.ents })
	require.NoError(t, m.Propose(Proposal{Data: []byte("a")}))
	m.applier.wait(t, "a")
	require.NoError(t, m.stop())
	require.Equal(t, raftpb.EntryConfChange, log.mu.ents[0].GetType())
}

// TestAppendTornBeforeItsHardState restarts from entries of a term that the hard state does not
// know.
func TestAppendTornBeforeItsHardState(t *testing.T) {
	cfg := Config{ID: 1, Log: &fakeLog{}, Logger: zap.NewNop(), TickInterval: 1, Restored: Restored{
		Entries:   newEntries(5, 1, 3),
		HardState: &raftpb.HardState{Term: new(uint64(4)), Vote: new(uint64(2)), Commit: new(uint64(1))},
	}}
	hs, err := cfg.validate()
	require.NoError(t, err)
	require.Equal(t, []uint64{5, 0, 1}, []uint64{hs.GetTerm(), hs.GetVote(), hs.GetCommit()})
	cfg.Entries = newEntries(4, 1, 3)
	hs, err = cfg.validate()
	require.NoError(t, err)
	require.Equal(t, []uint64{4, 2, 1}, []uint64{hs.GetTerm(), hs.GetVote(), hs.GetCommit()})
}

// TestRestoredEntriesAreFreed: a node does not retain the entries of its start once its storage has
// dropped them.
func TestRestoredEntriesAreFreed(t *testing.T) {
	entries := newEntries(1, 1, 10)
	first := weak.Make(entries[0])
	n := open(t, Config{Restored: Restored{
		Entries: entries, Applied: 10, ConfState: &raftpb.ConfState{Voters: []uint64{1}},
		HardState: &raftpb.HardState{Term: new(uint64(1)), Commit: new(uint64(10))},
	}})

	n.loop.core.storage.dropUpTo(10)
	runtime.GC()
	require.Nil(t, first.Value())
	runtime.KeepAlive(n)
}

// TestMemberWithoutItsNewestEntries starts a member on an older copy of its log. The leader has its
// acknowledgements.
func TestMemberWithoutItsNewestEntries(t *testing.T) {
	m := start(t, func(cfg *Config) {
		cfg.HardState = &raftpb.HardState{Term: proto.Uint64(1), Vote: proto.Uint64(0), Commit: proto.Uint64(0)}
		cfg.Entries = []*raftpb.Entry{
			{Index: proto.Uint64(1), Term: proto.Uint64(1)},
			{Index: proto.Uint64(2), Term: proto.Uint64(1)},
		}
		cfg.ConfState = &raftpb.ConfState{Voters: []uint64{1, 2}}
	})
	require.NoError(t, m.Step(context.Background(), &raftpb.Message{
		Type:   raftpb.MsgHeartbeat.Enum(),
		From:   proto.Uint64(2),
		To:     proto.Uint64(1),
		Term:   proto.Uint64(5),
		Commit: proto.Uint64(99),
	}))
	<-m.ended
	err := m.stop()
	require.ErrorIs(t, err, ErrLostEntries)
	require.ErrorContains(t, err, "its raft log ends at index 2, the leader has its acknowledgement for 99")
	require.ErrorContains(t, err, "remove it from the cluster and add it again empty")
	require.NotContains(t, err.Error(), "tocommit")
}

func TestIndexTimes(t *testing.T) {
	var p IndexTimes
	begun := time.Unix(1000, 0)
	_, known := p.TimeOf(1)
	require.False(t, known)
	for i := range 3 * maxIndexTimes {
		p.Record(uint64(10*(i+1)), begun.Add(time.Duration(i)*time.Second))
	}
	last := uint64(30 * maxIndexTimes)
	for index, want := range map[uint64]int{
		last:      3*maxIndexTimes - 1,
		last - 9:  3*maxIndexTimes - 1,
		last - 10: 3*maxIndexTimes - 2,
		last - 55: 3*maxIndexTimes - 6,
	} {
		at, known := p.TimeOf(index)
		require.True(t, known)
		require.Equal(t, begun.Add(time.Duration(want)*time.Second), at, index)
	}
	_, known = p.TimeOf(last + 1)
	require.False(t, known, "not yet")
	_, known = p.TimeOf(5)
	require.False(t, known, "not any more")
}

// TestAcknowledgedSurvivesACopyOfTheLog copies the log of a member under load, as it is at that
// moment, and starts a member on the copy with an empty engine: all that was applied before the
// copy began must be applied again, in the same order. It does so again with the copy, so that logs
// with several lives are covered.
func TestAcknowledgedSurvivesACopyOfTheLog(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "wal")
	before := []string{}
	for life := range 6 {
		n, log := openOnLog(t, dir)
		ctx, cancel := context.WithCancel(context.Background())
		var running sync.WaitGroup
		running.Go(func() {
			if err := n.Run(ctx); err != nil {
				t.Error(err)
			}
		})
		a := &appliedData{outstanding: make(chan struct{}, 64)}
		running.Go(func() { a.run(t, n) })
		running.Go(func() {
			for i := 0; ; i++ {
				select {
				case <-ctx.Done():
					return
				case a.outstanding <- struct{}{}:
				}
				if n.Propose(Proposal{Data: fmt.Appendf(nil, "%d/%d %0*d", life, i, i%700, 0)}) != nil {
					return
				}
			}
		})
		require.Eventually(t, func() bool { return len(a.get()) > len(before)+300 }, 20*time.Second, time.Millisecond)
		require.Equal(t, before, a.get()[:len(before)], "life %d", life)
		before = a.get()
		crashed := filepath.Join(t.TempDir(), "wal")
		log.Lock()
		copySegments(t, dir, crashed)
		log.Unlock()
		cancel()
		running.Wait()
		dir = crashed
	}
}

// copySegments copies the segments that there are when it begins.
func copySegments(t *testing.T, from, to string) {
	t.Helper()
	require.NoError(t, os.MkdirAll(to, 0o700))
	names, err := filepath.Glob(filepath.Join(from, "*.wal"))
	require.NoError(t, err)
	for _, name := range names {
		data, err := os.ReadFile(name)
		require.NoError(t, err)
		require.NoError(t, os.WriteFile(filepath.Join(to, filepath.Base(name)), data, 0o600))
	}
}

// betweenAppends is a log that can be copied. A copy made while the file is written could hold the
// end of an append and not its middle, in pieces that no disk leaves behind.
type betweenAppends struct {
	Log
	sync.Mutex
}

func (a *betweenAppends) Append(hs *raftpb.HardState, ents []*raftpb.Entry) error {
	a.Lock()
	defer a.Unlock()
	return a.Log.Append(hs, ents)
}

func openOnLog(t *testing.T, dir string) (*Node, *betweenAppends) {
	t.Helper()
	cfg := Config{ID: 1, Bootstrap: []raft.Peer{{ID: 1}}, TickInterval: 10 * time.Millisecond, ElectionTicks: 10,
		HeartbeatTicks: 1, PreVote: true, Logger: zap.NewNop()}
	var log *wal.Log
	var err error
	if wal.Exist(files.OS(), dir) {
		var r *wal.Restored
		log, r, err = wal.Open(zap.NewNop(), dir, 0, wal.Options{SegmentBytes: 1 << 20})
		require.NoError(t, err)
		cfg.HardState, cfg.Entries, cfg.PrevEntry = r.HardState, r.Entries, PrevEntry(r.Checkpoint)
	} else {
		log, err = wal.Create(zap.NewNop(), dir, wal.Metadata{NodeID: 1, ClusterID: 1},
			wal.Options{SegmentBytes: 1 << 20})
		require.NoError(t, err)
	}
	copied := &betweenAppends{Log: log}
	cfg.Log = copied
	n, err := Open(cfg)
	require.NoError(t, err)
	return n, copied
}

// appliedData is an engine that remembers the data of what it applied.
type appliedData struct {
	outstanding chan struct{} // a token for each proposal under way
	mu          struct {
		sync.Mutex
		data []string
	}
}

func (a *appliedData) get() []string {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.mu.data[:len(a.mu.data):len(a.mu.data)]
}

func (a *appliedData) run(t *testing.T, n *Node) {
	for b := range n.Committed() {
		a.mu.Lock()
		for _, e := range b.Entries {
			if e.GetType() == raftpb.EntryNormal && len(e.GetData()) > 0 {
				a.mu.data = append(a.mu.data, string(e.GetData()))
				select {
				case <-a.outstanding:
				default: // proposed in an earlier life
				}
			}
		}
		a.mu.Unlock()
		n.BatchApplied(b, changesIn(t, b))
	}
}

// BenchmarkPropose measures proposals through a single voter and a log on disk, with a number of
// them outstanding.
func BenchmarkPropose(b *testing.B) {
	for _, fsync := range []bool{true, false} {
		for _, outstanding := range []int{1, 16, 512} {
			b.Run(fmt.Sprintf("fsync=%v/outstanding=%d", fsync, outstanding), func(b *testing.B) {
				benchmarkPropose(b, outstanding, wal.Options{UnsafeNoFsync: !fsync, MaxWALs: 2})
			})
		}
	}
}

func benchmarkPropose(b *testing.B, outstanding int, opts wal.Options) {
	log, err := wal.Create(zap.NewNop(), filepath.Join(b.TempDir(), "wal"), wal.Metadata{NodeID: 1, ClusterID: 1}, opts)
	require.NoError(b, err)
	n, err := Open(Config{ID: 1, Log: log, Bootstrap: []raft.Peer{{ID: 1}}, TickInterval: 100 * time.Millisecond,
		ElectionTicks: 10, HeartbeatTicks: 1, PreVote: true, Logger: zap.NewNop()})
	require.NoError(b, err)
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() {
		if err := n.Run(ctx); err != nil {
			b.Error(err)
		}
	})
	tokens := make(chan struct{}, outstanding)
	running.Go(func() { applyAll(b, n, tokens) })
	data := make([]byte, 256)
	propose := func() {
		tokens <- struct{}{}
		if err := n.Propose(Proposal{Data: data}); err != nil {
			b.Fatal(err)
		}
	}
	propose() // waits for the election
	b.ResetTimer()
	for range b.N {
		propose()
	}
	for range outstanding {
		tokens <- struct{}{}
	}
	b.StopTimer()
	b.ReportMetric(float64(n.Counters().Appends.Load())/float64(b.N), "appends/op")
	cancel()
	running.Wait()
}

// applyAll takes a token back for each entry with data, and makes a checkpoint every 100000
// entries.
func applyAll(b *testing.B, n *Node, tokens <-chan struct{}) {
	marked := uint64(0)
	for batch := range n.Committed() {
		for _, e := range batch.Entries {
			if e.GetType() == raftpb.EntryNormal && len(e.GetData()) > 0 {
				<-tokens
			}
		}
		n.BatchApplied(batch, changesIn(b, batch))
		if last := batch.Entries[len(batch.Entries)-1]; last.GetIndex() >= marked+100000 {
			marked = last.GetIndex()
			n.Checkpoint(marked, last.GetTerm(), batch.ConfState, 5000)
		}
	}
}
