// Package sim runs a whole cluster in one goroutine, from one seed, and checks that it behaves
// correctly.
//
// Its members run the code of real ones: internal/datadir, internal/wal, internal/engine/memory,
// internal/state, and internal/consensus, driven by hand. Each has a volume of its own, a
// crashfs.FS, which knows what a power cut leaves. The rest of the world is simulated. A scheduler
// runs all events in the order of simulated time, and all random numbers come from the seed:
//
//	        clients, watchers, operator              nemesis
//	                 │ requests                         │ crashes, partitions, slow disks, skewed clocks
//	                 v                                  v
//	member: state <── batches ── consensus ── messages ──> network: loss, delay, duplicates, order
//	                 │               │
//	                 v               v
//	volume:        engine           log: what was not synced may be gone after a crash
//
// The operator replaces members. In some seeds the operator also shrinks the cluster to one member,
// or all members but one are lost and that one is made the only member, as --force-new-cluster
// does; then the cluster grows again. In others a member loses its data while some lag, and starts
// under its old ID, or a member has wrong data and must leave.
//
// Checkers observe the cluster from outside. Those in internal/testkit/sim/check follow the
// members, internal/testkit/clientcheck checks the responses to clients, and watchers compare their
// events with the history. The first violation ends the run with a Failure, which names the seed,
// the step and the last events. The same seed fails in the same way.
//
// raft takes its election timeouts from crypto/rand.Reader, which is global to the process. While
// Run runs, it replaces that reader by one that depends on the seed, and holds a lock. Seeds of one
// process therefore run one after the other; several processes can run more of them at a time. A
// program that runs simulations must do nothing else that needs randomness at the same time.
package sim

import (
	"container/heap"
	"crypto/rand"
	"fmt"
	"io"
	prng "math/rand/v2"
	"sync"
	"time"

	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// Options says what to run.
type Options struct {
	Seed uint64
	// Trace keeps the whole trace and not only its end.
	Trace bool
	// Replica adds a read replica to the cluster.
	Replica bool

	bugs bugs
}

// bugs are faults of a member or its disk that a correct one does not have. Tests use them to show
// that a checker notices.
type bugs struct {
	log           Faults
	repair        repairBug
	reorder       bool     // entries are applied in another order than they are in the log
	staleReads    bool     // linearizable reads are served without a read index
	trustLeader   bool     // a leader renews leases without asking whether it still leads
	trustApplier  bool     // a leader renews leases without regard to the entries that it has not applied
	forgetLeases  bool     // a new leader does not know how much time leases have
	forwardLeases bool     // what a leader says about leases may come into the log through the next leader
	oldReader     bool     // the log is read as etcd reads it: replaced entries may come back
	largeBatches  bool     // a turn is one batch, however large
	drainFirst    bool     // a leader that stops refuses renewals and still revokes leases
	without       []string // checkers that do not look, so that others are first
	shortHistory  bool     // watchers that catch up are not given everything
	bitRot        bool     // the engine of one member changes by itself
	trustDisk     bool     // members do not detect that a disk hangs
	singleRenewal bool     // a stream renews one lease after the other, and repeated keep-alives too
	resend        bool     // a request that was passed to a leader is passed to the next one, too
	ignoreTerm    bool     // a member treats a bound proposal like any other
	repeatInDoubt bool     // a request is repeated although it may be in the log
	refuseWhenLow bool     // members refuse writes while their own disk is nearly full
	ignoreBarrier bool     // an engine is flushed although the log lacks entries that it has applied
	ignoreFull    bool     // members with a full disk go on taking entries
	forceKnown    bool     // a forced member keeps only the entries that it knows to be committed, as etcd does
	trustRequests bool     // a member counts as disconnected if the last request to it has failed, as in rafthttp
	forgetVerdict bool     // a member that is outvoted does not record it
	trustSilence  bool     // a member without data takes part if no other one says at its start that it has run before
}

// The run of a seed ends when it has reached these counts.
const (
	wantOperations = 1000 // with a certain outcome
	wantLeaders    = 4    // the first, and three changes
	wantInstalls   = 1
	wantAtReplica  = 50 // with Options.Replica
)

// Times of the simulated world. The first three are etcd's defaults.
const (
	tickInterval    = 100 * time.Millisecond
	electionTicks   = 10
	electionTimeout = electionTicks * tickInterval
	// runTimeout bounds the simulated time of a run, and quiesceTimeout that of coming to rest
	// after all faults have ended. A healthy run mostly takes a twentieth of the former.
	runTimeout     = 40 * time.Minute
	quiesceTimeout = 2 * time.Minute
	// maxSteps is ten times the events of the busiest sound run. Members that are broken on purpose
	// may send each other messages for ever.
	maxSteps = 2_000_000
	// maxSkew is how much faster or slower than time a member's clock may go, in percent.
	maxSkew = 5
)

// Result describes a finished run.
type Result struct {
	Seed           uint64
	Members        int // at the start
	Steps          uint64
	Time           time.Duration // simulated
	Operations     int           // of clients, with a certain outcome
	Unknown        int           // of clients, that timed out or lost their member
	Lost           int           // requests that members have given up because another one leads
	Repeated       int           // requests that members have proposed again, because they were certainly lost
	Leaders        int           // terms that had a leader
	Installs       int           // snapshots installed
	CatchUps       int           // gaps that a leader has found in the files of its log
	Early          int           // batches that were applied while the member's log was behind
	Crashes        int
	Changes        int // of the membership
	Watched        int // events that watchers received
	Notified       int // progress responses that watchers received
	Expired        int // leases
	StallTransfers int // begun because a leader's disk hung
	Forced         int // members that were made the only one
	Interrupted    int // starts that had to do so again
	Shrunk         int // clusters of which the operator has left one member
	Regrown        int // members added to a cluster that was smaller than at the start
	Wiped          int // members that have lost their data
	Outvoted       int // members that have left because of wrong data
	Filled         int // disks that were nearly full, or full, and had room again
	Renewed        int // keep-alives of clients with many leases
	AtReplica      int // answers of a read replica to clients
	Digest         uint64
	Trace          []string
}

// world is everything there is in a run.
type world struct {
	schedule
	trace
	seed       uint64
	rng        *prng.Rand
	scenario   scenario
	options    Options
	failure    *Failure
	result     Result
	quiescing  bool          // no more faults and requests begin
	quietUntil time.Duration // until when clients ask for little

	operating bool   // the membership is being changed
	era       int    // of the operator, which begins anew when most members are lost
	leaving   uint64 // member that is being removed
	changedAt uint64 // the last applied index when the last change of the membership had ended

	operationsAtVerdict int // result.Operations when a member was outvoted

	members []*simMember        // ever
	urls    int                 // ever used
	freed   []membership.Member // have gone for ever
	nextID  uint64              // of requests, members and leases
	net     network
	clients []*client
	watches []*watcher

	checks
}

// Run runs one seed to its end or to the first violation, which it returns as a *Failure.
func Run(opts Options) (*Result, error) {
	defer replaceEntropy(opts.Seed)()
	w := newWorld(opts)
	if err := w.start(); err != nil {
		return nil, fmt.Errorf("sim: seed %d: %w", opts.Seed, err)
	}
	w.runUntil(runTimeout, "a seed's work", w.goalsReached)
	w.quiesce()
	w.runFinalChecks()
	w.result.Steps, w.result.Time, w.result.Digest = w.step, w.now, w.digest
	if opts.Trace {
		w.result.Trace = w.lines
	}
	if w.failure != nil {
		return &w.result, w.failure
	}
	return &w.result, nil
}

func newWorld(opts Options) *world {
	w := &world{seed: opts.Seed, options: opts, rng: prng.New(prng.NewChaCha8(seedBytes(opts.Seed))), nextID: 1}
	w.all = opts.Trace
	w.result.Seed = opts.Seed
	w.checks = newChecks(w)
	w.net = network{world: w, cut: map[link]int{}}
	return w
}

// start creates the first members, the clients, and the faults.
func (w *world) start() error {
	w.scenario = w.drawScenario()
	w.result.Members = w.scenario.members
	var first []membership.Member
	for range w.scenario.members {
		first = append(first, w.newIdentity(false))
	}
	var peers []consensus.Peer
	for _, m := range first {
		context, err := membership.Change{Kind: membership.UpdateNode, Member: m}.EncodeContext()
		if err != nil {
			return err
		}
		peers = append(peers, consensus.Peer{ID: m.ID, Context: context})
	}
	for _, m := range first {
		w.addMember(m, peers)
	}
	w.startClients()
	w.startLeaseHolder()
	w.startWatchers()
	w.startNemesis()
	w.startOperator()
	w.startLoss()
	w.startFilling()
	return nil
}

// newIdentity returns a member that never was: with a URL of its own, or with that of a member that
// has gone, and then with another ID.
func (w *world) newIdentity(learner bool) membership.Member {
	if len(w.freed) > 0 && w.chance(50) {
		old := w.freed[0]
		w.freed = w.freed[1:]
		now := time.Unix(0, 0).Add(w.now)
		return membership.NewMember(old.Name+"'", old.PeerURLs, "", learner, &now)
	}
	w.urls++
	return membership.NewMember(fmt.Sprintf("m%d", w.urls), []string{fmt.Sprintf("http://m%d", w.urls)},
		"sim", learner, nil)
}

// goalsReached reports whether the seed has done all that it has to do.
func (w *world) goalsReached() bool {
	if (w.scenario.forces || w.scenario.shrinks) && w.result.Regrown == 0 || w.scenario.fills && w.result.Filled == 0 ||
		w.scenario.loses && w.result.Wiped == 0 {
		return false
	}
	if w.hasReplica() && w.result.AtReplica < wantAtReplica {
		return false
	}
	if w.scenario.spoils && (w.result.Outvoted == 0 || w.result.Operations < w.operationsAtVerdict+wantOperations/10) {
		return false // the others must go on without the wrong member
	}
	return w.result.Operations >= wantOperations && w.result.Leaders >= wantLeaders && w.result.Installs >= wantInstalls
}

// runUntil runs events until done returns true. It is a violation if that takes too long: a cluster
// must be correct, and it must also make progress.
func (w *world) runUntil(limit time.Duration, what string, done func() bool) {
	end := w.now + limit
	for w.failure == nil && !done() {
		if w.now > end || w.step > maxSteps || !w.runNext() {
			w.reportViolation("progress", "%s: not done after %v: %d operations, %d leaders, %d installs; %s", what,
				limit,
				w.result.Operations, w.result.Leaders, w.result.Installs, w.describe())
			return
		}
	}
}

// describe returns the state of all members.
func (w *world) describe() string {
	var text string
	for _, m := range w.members {
		if !m.gone {
			text += " " + m.describe()
		}
	}
	return text
}

// quiesce ends all faults and requests and waits until all members have the same state.
func (w *world) quiesce() {
	w.quiescing = true
	w.endFaults()
	w.tracef("settling")
	w.runUntil(quiesceTimeout, "settling", func() bool { return w.step%64 == 0 && w.isQuiescent() })
}

// isQuiescent reports whether no request is waiting and all members have applied the same index.
func (w *world) isQuiescent() bool {
	for _, c := range w.clients {
		if c.busy {
			return false
		}
	}
	if w.operating {
		return false
	}
	var applied uint64
	for _, m := range w.members {
		switch {
		case m.gone:
			continue
		case !m.up:
			return false
		}
		st := m.node.Status()
		at := m.state.Applied().Index
		if applied == 0 {
			applied = at
		}
		if st.Lead == 0 || at != applied || st.Commit != at || m.state.RemovalDue() || m.state.Leases().Len() > 0 ||
			len(m.waits) > 0 {
			return false
		}
	}
	for _, x := range w.watches {
		if !x.isComplete() {
			return false
		}
	}
	return true
}

// chance is true in percent of all cases.
func (w *world) chance(percent int) bool { return w.rng.IntN(100) < percent }

// randomDuration returns a time from least to most.
func (w *world) randomDuration(least, most time.Duration) time.Duration {
	return least + time.Duration(w.rng.Int64N(int64(most-least)+1))
}

// pick returns one of several.
func pick[T any](w *world, all []T) T { return all[w.rng.IntN(len(all))] }

// newID returns a number that was not returned before.
func (w *world) newID() uint64 {
	w.nextID++
	return w.nextID
}

// schedule is the queue of future events, ordered by simulated time since the start. Events at the
// same time keep the order in which they were added.
type schedule struct {
	now  time.Duration
	step uint64 // events that have happened
	seq  uint64
	heap eventHeap
}

type event struct {
	at  time.Duration
	seq uint64
	run func()
}

// afterFunc makes run happen when d has passed.
func (s *schedule) afterFunc(d time.Duration, run func()) {
	s.seq++
	heap.Push(&s.heap, event{at: s.now + max(d, 0), seq: s.seq, run: run})
}

// runNext makes the next event happen.
func (s *schedule) runNext() bool {
	if len(s.heap) == 0 {
		return false
	}
	e := heap.Pop(&s.heap).(event)
	s.now = e.at
	s.step++
	e.run()
	return true
}

type eventHeap []event

func (h eventHeap) Len() int      { return len(h) }
func (h eventHeap) Swap(i, j int) { h[i], h[j] = h[j], h[i] }
func (h eventHeap) Less(i, j int) bool {
	return h[i].at < h[j].at || h[i].at == h[j].at && h[i].seq < h[j].seq
}
func (h *eventHeap) Push(e any) { *h = append(*h, e.(event)) }
func (h *eventHeap) Pop() any {
	old := *h
	e := old[len(old)-1]
	old[len(old)-1] = event{}
	*h = old[:len(old)-1]
	return e
}

// entropy is the lock on the process's source of randomness: raft can be given no other one.
var entropy sync.Mutex

// seededReader is bytes from a seed in the place of the system's.
type seededReader struct{ rng *prng.ChaCha8 }

func (r seededReader) Read(p []byte) (int, error) { return r.rng.Read(p) }

// replaceEntropy makes all randomness of this process come from seed until it is restored.
func replaceEntropy(seed uint64) (restore func()) {
	entropy.Lock()
	before := rand.Reader
	rand.Reader = io.Reader(seededReader{prng.NewChaCha8(seedBytes(seed))})
	return func() {
		rand.Reader = before
		entropy.Unlock()
	}
}

// seedBytes spreads a seed over what ChaCha8 takes.
func seedBytes(seed uint64) (b [32]byte) {
	spread := prng.NewPCG(seed, 0x646f6c6d656e)
	for i := 0; i < len(b); i += 8 {
		v := spread.Uint64()
		for j := range 8 {
			b[i+j] = byte(v >> (8 * j))
		}
	}
	return b
}

// scenario describes the world of a seed. Seeds differ in it on purpose: a failure that is rare
// among many other faults is frequent where its fault is the only one.
type scenario struct {
	members int
	clients int
	keys    int // over which clients meet: few, so that they do
	// flushEvery is after how many entries an engine is flushed, keep how many stay in memory for
	// members that lag: little, so that a member that was away for a moment gets a snapshot.
	flushEvery int
	keep       uint64
	// segmentBytes is the size of a segment of the log, and segments how many stay: small ones, as
	// after a long uptime.
	segmentBytes int64
	segments     uint
	ordered      bool          // names survive power cuts in the order in which they were changed
	pace         time.Duration // the longest pause between two faults
	faults       []fault       // each as often as it is likely
	hangs        bool          // disks that are slow may stand still
	forces       bool          // all members but one are lost, and that one goes on alone
	shrinks      bool          // the operator removes all members but one and then adds some
	loses        bool          // members lose their data while others lag
	spoils       bool          // a member has wrong data
	fills        bool          // disks fill up
	manyLeases   bool          // a client has many leases
	legacy       int           // percent of the starts with a release that does not bind proposals
	cancels      int           // percent of the lost requests whose client has given up
}

func (w *world) drawScenario() scenario {
	s := scenario{
		members:      pick(w, []int{3, 3, 5}),
		clients:      3 + w.rng.IntN(10),
		keys:         2 + w.rng.IntN(9),
		flushEvery:   pick(w, []int{20, 60, 150}),
		keep:         pick(w, []uint64{0, 10, 40}),
		segmentBytes: pick(w, []int64{4 << 10, 16 << 10, 64 << 10}),
		segments:     uint(1 + w.rng.IntN(3)),
		ordered:      w.chance(50),
		pace:         w.randomDuration(1500*time.Millisecond, 6*time.Second),
		legacy:       pick(w, []int{0, 0, 40}),
		cancels:      pick(w, []int{0, 30}),
		// Not drawn, so that they change nothing in other seeds.
		hangs:      w.seed%2 == 0,
		forces:     w.seed%7 == 4,
		shrinks:    w.seed%7 == 5,
		loses:      w.seed%7 == 0,
		spoils:     w.seed%7 == 2,
		fills:      w.seed%5 == 0,
		manyLeases: w.seed%5 == 3,
	}
	for f, most := range faultWeights {
		least := 1
		if w.chance(40) && fault(f) != transferring && fault(f) != crashing {
			least, most = 0, 0
		}
		for range least + w.rng.IntN(most+1) {
			s.faults = append(s.faults, fault(f))
		}
	}
	return s
}

// fault is a kind of what goes wrong.
type fault int

const (
	crashing fault = iota
	powerCut
	shuttingDown
	partitioning
	slowing
	pausing
	transferring
	losing
	lagging
	flooding
	misreporting
)

// faultWeights is how much more often than others each may be at most. A seed does without most of
// those that it need not have; changes of the leader and members that fall behind each has.
var faultWeights = [...]int{
	crashing:     25,
	powerCut:     3,
	shuttingDown: 6,
	partitioning: 25,
	slowing:      10,
	pausing:      10,
	transferring: 15,
	losing:       10,
	lagging:      12,
	flooding:     12,
	misreporting: 10,
}
