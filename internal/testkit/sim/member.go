package sim

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"time"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/engine/memory"
	"github.com/dolmen-io/dolmen/internal/member"
	"github.com/dolmen-io/dolmen/internal/member/diskspace"
	"github.com/dolmen-io/dolmen/internal/server/start"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/lease"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
	"github.com/dolmen-io/dolmen/internal/testkit/crashfs"
	"github.com/dolmen-io/dolmen/internal/testkit/sim/check"
	"github.com/dolmen-io/dolmen/internal/wal"
	"github.com/dolmen-io/dolmen/internal/watch"
)

// simMember is a member with its machine, which outlives crashes.
type simMember struct {
	world  *world
	name   string
	id     uint64
	who    membership.Member
	peers  []consensus.Peer // the initial members, if the member is one of them
	volume *crashfs.FS
	lives  int // how often it has begun to run
	up     bool
	gone   bool // for ever: it was removed from the cluster
	wiped  bool // it has lost its data
	// isWrong is true if its data differs, and hasVerdict once it has recorded that.
	isWrong, hasVerdict bool
	// batchBytes is the size from which on a batch for the engine ends a turn. It may differ
	// between members.
	batchBytes int
	// paused is the time until which the whole machine stands still.
	paused time.Duration
	// Until slowDisk writes take long. Writes that begin before hungDisk do not end until then.
	// Until slowLog only the writes of the raft log take long, and until slowApply applying does.
	slowDisk, hungDisk, slowLog, slowApply time.Duration
	space                                  volumeSpace
	// force says that the member is started with --force-new-cluster.
	force bool
	// crash is the planned crash of this life, nil if there is none.
	crash *plannedCrash
	life
}

// life is the memory of a member's process.
type life struct {
	began   time.Duration
	speed   float64 // of its clock
	dir     *datadir.Directory
	node    *consensus.Node
	stepper *consensus.Stepper
	barrier *consensus.LogBarrier // nil if the member applies only written entries
	eng     *summedEngine
	staged  map[uint64]*summedEngine // received snapshots by their index, not installed
	state   *state.State
	hub     *watch.Hub
	expiry  *lease.Expiry
	guard   member.RevocationGuard
	// unapplied has the grants and revocations that this member has appended as the leader.
	unapplied *member.UnappliedLeases
	disks     diskMonitor
	// connections has the connection to each other member. Only the disk monitor uses them.
	connections map[uint64]*connection

	// isLegacy is true if the process is a release that neither binds proposals nor accepts them.
	isLegacy bool

	turning, writing, reading, applying, removing, flushing, stopping bool

	// the write under way has messages that raft or another member waits for, not only a checkpoint
	appending           bool
	ticks, writingSince uint64 // since the start, and at the begin of the write under way
	stallTransfers      uint64 // because of the disk

	waits      []wait // for an applied index
	pending    map[uint64]pendingRequest
	streams    map[*watcher]bool
	revision   int64  // the newest applied
	unflushed  int    // entries applied since the last flush
	checkpoint uint64 // index of the newest one
	adopted    uint64 // index of the newest snapshot that was installed
	replaced   []replaced
	removed    []uint64   // members whose removal was committed and not applied at the start
	broken     *BrokenLog // nil in a sound member
	followed   uint64     // the leader of the last tick, for resendRequests
	primary    bool       // expiry has times
	promoting  bool
	firstRun   *firstRun           // nil unless the member has begun without data
	logged     state.LoggedMembers // of the log as it was at the start
}

// wait is a function to call when an index is applied.
type wait struct {
	index uint64
	done  func()
}

func (m *simMember) stateConfig() state.Config {
	c := state.Config{
		MinTTL:      minTTL,
		MaxLearners: maxLearners,
		LoadOptions: mvcc.LoadOptions{MaxValueBytes: 2 << 10},
		BatchBytes:  m.batchBytes,
	}
	if m.world.options.bugs.largeBatches {
		c.BatchBytes = 0
	}
	return c
}

// maxLearners is etcd's default.
const maxLearners = 1

// minTTL is one and a half elections in seconds, as internal/server computes it.
const minTTL = 2

// addMember creates a member and starts it. peers are the initial members of a new cluster, none if
// the member joins.
func (w *world) addMember(who membership.Member, peers []consensus.Peer) {
	m := &simMember{world: w, name: who.Name, id: who.ID, who: who, peers: peers, volume: w.newVolume(),
		batchBytes: pick(w, []int{200, 1000, 3000})}
	w.members = append(w.members, m)
	m.start()
}

func (w *world) newVolume() *crashfs.FS {
	return crashfs.New(crashfs.Options{Ordered: w.scenario.ordered})
}

func (w *world) memberByID(id uint64) *simMember {
	for _, m := range w.members {
		if m.id == id {
			return m
		}
	}
	return nil
}

// start starts the member's process, if it does not run.
func (m *simMember) start() {
	if m.up || m.gone {
		return
	}
	m.volume.EndProcess()
	m.lives++
	likely := 10
	if m.force {
		likely = 60
	}
	if m.world.chance(likely) && !m.world.quiescing {
		m.planCrash(m.world.randomDuration(10*time.Millisecond, time.Second), m.world.rng.IntN(40))
	}
	m.up = true
	switch err := m.openAndRun(); {
	case m.crashIfEnded():
	case m.isWrong && errors.Is(err, datadir.ErrOutvoted):
		m.endLife()
		m.gone = true
	case err != nil:
		m.world.reportViolation("start", "%s cannot start: %v", m.name, err)
	case m.hasVerdict:
		m.world.reportViolation("outvoted", "%s serves clients and members after its verdict", m.name)
	case m.world.scenario.spoils:
		m.afterFunc(0, m.compareData)
	}
}

// openAndRun opens what is on the volume and starts a life.
func (m *simMember) openAndRun() error {
	w := m.world
	m.life = life{
		began:   w.now,
		speed:   1 + float64(w.rng.IntN(2*maxSkew+1)-maxSkew)/100,
		staged:  map[uint64]*summedEngine{},
		pending: map[uint64]pendingRequest{},
		streams: map[*watcher]bool{},
	}
	m.isLegacy = w.chance(w.scenario.legacy)
	if !m.isLegacy {
		m.barrier = new(consensus.LogBarrier)
	}
	if err := m.openState(); err != nil {
		return err
	}
	cfg, err := m.openLog()
	if err != nil {
		return err
	}
	cfg.Log = limitedLog{w.memberLogs.CheckStart(&m.who, &cfg), m}
	m.disks = diskMonitor{levels: diskspace.NewLevels(m.id)}
	m.connections = map[uint64]*connection{}
	if cfg, err = m.followForce(cfg); err != nil {
		return err
	}
	if m.removed, err = start.CommittedRemovals(m.eng, maxLearners, m.id, cfg); err != nil {
		return err
	}
	if err = m.resumeFirstRun(&cfg); err != nil {
		return err
	}
	cfg.TickInterval, cfg.ElectionTicks, cfg.HeartbeatTicks = tickInterval, electionTicks, 1
	cfg.PreVote, cfg.StallTicks = true, w.stallTicks()
	cfg.MinDropBytes = m.id % 2 // some members drop entries at once, and the others only at checkpoints
	cfg.Transport, cfg.Logger, cfg.Barrier = memberTransport{m}, zap.NewNop(), m.barrier
	// Some members always send snapshots, like etcd. So do all in a run with a planted bug, whose
	// seed was chosen for a certain course of events.
	if isSound := reflect.ValueOf(w.options.bugs).IsZero(); isSound && w.chance(70) {
		cfg.OpenGap = m.countGaps(member.NewGapOpener(m.dir.ExcerptFinder(), m.state))
	}
	m.unapplied = &member.UnappliedLeases{}
	cfg.OnLeaderAppend = m.unapplied.Record
	if m.node, err = consensus.Open(cfg); err != nil {
		return err
	}
	if m.stepper, err = m.node.NewStepper(); err != nil {
		return err
	}
	w.tracef("%s begins at index %d, term %d, log %d+%d", m.name, cfg.Applied, cfg.HardState.GetTerm(),
		cfg.PrevEntry.Index, len(cfg.Entries))
	w.log.CheckStart(&m.who, m.state.Applied().Index, cfg.HardState.GetTerm())
	m.monitorDisk()
	m.afterFunc(w.randomDuration(0, tickInterval), m.tick)
	m.afterFunc(w.randomDuration(0, leaseInterval), m.manageLeases)
	m.removeCompacted()
	m.scheduleSteps()
	return nil
}

// openState opens the engine and the state, and the parts that depend on them.
func (m *simMember) openState() (err error) {
	if m.dir, err = m.openDirectory(); err != nil {
		return err
	}
	eng, err := m.dir.OpenEngine(nil)
	if err != nil {
		return err
	}
	m.eng = eng.(*summedEngine)
	if m.state, err = state.Open(m.eng, m.stateConfig()); err != nil {
		return err
	}
	m.revision, _ = m.state.Revisions()
	m.expiry = lease.NewExpiry(lease.Options{CheckpointEvery: checkpointEvery, RetryAfter: time.Second}, m.now())
	m.expiry.ApplyChanges(m.state.LoadedLeases(), m.now())
	m.hub = watch.New(history{m}, watch.Options{})
	// If the last life ended while it applied entries, no checker has seen them, and clients can
	// read their changes before the next turn.
	v := m.state.AcquireView()
	defer v.Release()
	return m.world.revisions.CheckApplied(&m.who, m.state, m.revision, &state.ApplyResult{View: v})
}

// openLog opens or creates the raft log, and returns what consensus begins with.
func (m *simMember) openLog() (consensus.Config, error) {
	applied := m.state.Applied()
	cfg := consensus.Config{ID: m.id, Bootstrap: m.peers,
		Restored: consensus.Restored{Applied: applied.Index, ConfState: applied.ConfState}}
	if !m.dir.HasLog() {
		if applied.Index != 0 {
			return cfg, fmt.Errorf("the engine has applied index %d but there is no raft log", applied.Index)
		}
		if err := m.recordFirstRun(); err != nil {
			return cfg, err
		}
		log, err := m.dir.CreateLog(wal.Metadata{NodeID: m.id, ClusterID: clusterID})
		cfg.Log = m.breakLog(log)
		return cfg, err
	}
	log, restored, err := m.dir.OpenLog(applied.Index)
	if err != nil {
		return cfg, err
	}
	if want := (wal.Metadata{NodeID: m.id, ClusterID: clusterID}); restored.Metadata != want {
		return cfg, fmt.Errorf("the raft log is of %v, not of %v", restored.Metadata, want)
	}
	cfg.Log = m.breakLog(log)
	if m.world.options.bugs.oldReader {
		if restored.Entries, err = m.readOldLog(log, restored); err != nil {
			return cfg, err
		}
	}
	cfg.HardState, cfg.Entries = restored.HardState, restored.Entries
	cfg.PrevEntry = consensus.PrevEntry{Index: restored.Checkpoint.Index, Term: restored.Checkpoint.Term}
	return cfg, nil
}

// breakLog returns a log with the faults that the options ask for.
func (m *simMember) breakLog(log *wal.Log) consensus.Log {
	if faults := m.world.options.bugs.log; faults != (Faults{}) {
		m.broken = NewBrokenLog(log, faults)
		return m.broken
	}
	return log
}

// readOldLog reads the log of a member with brokenlog.ReadOld, and appends to the log the replaced
// entries that came back.
func (m *simMember) readOldLog(log *wal.Log, restored *wal.Restored) ([]*raftpb.Entry, error) {
	entries, err := ReadOld(m.volume, datadir.WALDir(dataDir, ""), restored.Checkpoint)
	if err != nil || len(entries) <= len(restored.Entries) {
		return restored.Entries, err
	}
	back := entries[len(restored.Entries):]
	m.world.tracef("%s: %d entries are back from %d on", m.name, len(back), back[0].GetIndex())
	return entries, log.Append(restored.HardState, back)
}

// clusterID is the cluster ID in the logs of all members.
const clusterID = 0xd01e

// now returns the time of the member's clock.
func (m *simMember) now() time.Time {
	return time.Unix(0, 0).Add(m.began + time.Duration(float64(m.world.now-m.began)*m.speed))
}

// afterFunc lets something happen at this member after d, in this life, and not while it stands
// still.
func (m *simMember) afterFunc(d time.Duration, run func()) {
	life := m.lives
	m.world.afterFunc(d, func() {
		switch {
		case !m.up || m.lives != life:
		case m.world.now < m.paused:
			m.afterFunc(m.paused-m.world.now, run)
		default:
			run()
			if !m.crashIfEnded() {
				m.scheduleSteps()
			}
		}
	})
}

// stallTicks is from when on members take a disk for stalled: as in internal/server, unless they
// are broken.
func (w *world) stallTicks() int {
	if w.options.bugs.trustDisk {
		return 1 << 30
	}
	return 0
}

// endLife ends a life: what was in memory is gone.
func (m *simMember) endLife() {
	m.up, m.crash = false, nil
	for x := range m.streams {
		x.dropStream() // each only notes it, so their order does not matter
	}
	m.life = life{}
}

// tick is the ticker of the member's loop, by its own clock.
func (m *simMember) tick() {
	m.ticks++
	m.state.DropOldRoots(m.now())
	m.monitorDisk()
	m.findSuccessors()
	m.checkStep(m.stepper.Tick())
	m.afterFunc(time.Duration(float64(tickInterval)/m.speed), m.tick)
}

// checkStep notes that a step of the member has failed, which no fault of the world may lead to.
func (m *simMember) checkStep(err error) {
	if err != nil {
		m.reportFailure("step", err)
		return
	}
	m.observeTurn()
	m.settleLostRequests()
}

// reportFailure reports an error of the member's code. A process that has ended meets any.
func (m *simMember) reportFailure(doing string, err error) {
	if !m.volume.ProcessEnded() {
		m.world.reportViolation("failure", "%s fails to %s: %v", m.name, doing, err)
	}
}

// scheduleSteps arranges the member's next steps: a turn if something waits for the loop, a write
// if something waits for the log, a batch if one is there.
func (m *simMember) scheduleSteps() {
	if !m.up {
		return
	}
	w := m.world
	if !m.turning && m.stepper.TurnPending() {
		m.turning = true
		m.afterFunc(w.randomDuration(0, 100*time.Microsecond), func() {
			m.turning = false
			_, err := m.stepper.RunTurn()
			m.checkStep(err)
		})
	}
	if !m.writing && m.stepper.LogWritePending() {
		m.writing, m.writingSince, m.appending = true, m.ticks, m.stepper.AppendPending()
		m.afterFunc(m.logDelay(), func() {
			m.writing = false
			m.checkStep(m.stepper.WriteLog())
		})
	}
	if !m.reading && m.stepper.GapReadPending() {
		m.reading = true
		m.afterFunc(m.diskDelay(), func() {
			m.reading = false
			m.stepper.ReadGap()
			m.scheduleSteps()
		})
	}
	if !m.applying {
		select {
		case b := <-m.node.Committed():
			m.applying = true
			m.afterFunc(m.applyDelay(), func() {
				m.applying = false
				if m.broken != nil && b.Snapshot != nil {
					if stale := m.broken.OvertakenEntries(m.adopted); len(stale) > 0 {
						m.applyBatch(consensus.Batch{Entries: stale})
						return
					}
				}
				m.applyBatch(b)
			})
		default:
		}
	}
}

// countGaps returns open, but counts its successes.
func (m *simMember) countGaps(open consensus.OpenGap) consensus.OpenGap {
	return func(ctx context.Context, gap consensus.Gap) (consensus.GapReader, error) {
		r, err := open(ctx, gap)
		m.world.tracef("%s looks for entries %d to %d in its files: %v", m.name, gap.After+1, gap.UpTo, err)
		if err == nil {
			m.world.result.CatchUps++
		}
		return r, err
	}
}

// diskDelay is how long a write with its sync takes.
func (m *simMember) diskDelay() time.Duration {
	w := m.world
	switch {
	case w.now < m.hungDisk:
		return m.hungDisk - w.now
	case w.now < m.slowDisk && w.chance(10):
		return w.randomDuration(200*time.Millisecond, 3*time.Second)
	case w.now < m.slowDisk:
		return w.randomDuration(5*time.Millisecond, 100*time.Millisecond)
	}
	return w.randomDuration(200*time.Microsecond, 3*time.Millisecond)
}

// logDelay is how long a write of the raft log takes, which can have a disk of its own.
func (m *simMember) logDelay() time.Duration {
	if w := m.world; w.now < m.slowLog {
		return max(m.diskDelay(), w.randomDuration(20*time.Millisecond, 600*time.Millisecond))
	}
	return m.diskDelay()
}

// checkLogged is a wait at the barrier that cannot block: it fails if the log is behind.
func (m *simMember) checkLogged() error {
	if m.world.options.bugs.ignoreBarrier {
		return nil
	}
	return m.barrier.Wait(canceled())
}

// canceled returns a context with which a call does not block.
func canceled() context.Context {
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	return ctx
}

// afterLogged is afterFunc for work that flushes an engine, and so waits at the barrier.
func (m *simMember) afterLogged(d time.Duration, run func()) {
	m.afterFunc(d, func() {
		if m.checkLogged() != nil {
			m.afterLogged(m.world.randomDuration(time.Millisecond, 20*time.Millisecond), run)
			return
		}
		run()
	})
}

func (m *simMember) applyDelay() time.Duration {
	w := m.world
	switch {
	case w.now < m.slowApply:
		return w.randomDuration(100*time.Millisecond, 6*time.Second)
	case w.chance(1):
		return w.randomDuration(10*time.Millisecond, 300*time.Millisecond)
	}
	return w.randomDuration(20*time.Microsecond, 500*time.Microsecond)
}

// observeTurn looks at what a turn has changed.
func (m *simMember) observeTurn() {
	st := m.node.Status()
	if n := m.node.Counters().StallTransfers.Load(); n != m.stallTransfers {
		m.stallTransfers = n
		m.world.result.StallTransfers++
		m.world.tracef("%s hands over because its disk hangs", m.name)
	}
	if st.RaftState == raft.StateLeader {
		m.world.checkLeader(m, st.Term)
	} else if m.primary {
		m.primary = false
		m.expiry.Demote()
	}
}

func (m *simMember) describe() string {
	if !m.up {
		return m.name + " is down;"
	}
	st := m.node.Status()
	return fmt.Sprintf("%s %v of term %d follows %x, commit %d, applied %d, voters %d, %d wait;", m.name, st.RaftState,
		st.Term, st.Lead,
		st.Commit, m.state.Applied().Index, len(st.Voters), len(m.waits))
}

// dataDir is where a member has its data on its own volume.
const dataDir = "/data"

// openDirectory opens the data directory as a member does at its start.
func (m *simMember) openDirectory() (*datadir.Directory, error) {
	s := &m.world.scenario
	return datadir.Open(context.Background(), datadir.Options{
		Files:   m.volume,
		Logger:  zap.NewNop(),
		DataDir: dataDir,
		Engine:  "memory",
		Engines: engines{m.volume, m.flushDuringApply, m.checkLogged},
		WAL:     wal.Options{SegmentBytes: s.segmentBytes, Inline: true, MaxWALs: s.segments},
	})
}

// engines opens engines in memory on a volume.
type engines struct {
	volume   *crashfs.FS
	flush    func() error
	awaitLog func() error
}

// Check implements datadir.Engines.
func (engines) Check(string) error { return nil }

// Open implements datadir.Engines.
func (e engines) Open(_, path string, _ func(error)) (engine.Engine, error) {
	inner, err := memory.Open(path, memory.Options{Files: e.volume, AwaitLog: e.awaitLog})
	if err != nil {
		return nil, err
	}
	sum, err := check.SumOf(inner)
	if err != nil {
		return nil, err
	}
	return &summedEngine{Engine: inner, sum: sum, flush: e.flush}, nil
}

// summedEngine is an engine in memory that keeps a checksum of its content.
type summedEngine struct {
	*memory.Engine
	sum check.Sum
	// flush is called after each batch, because a real member flushes while it applies entries.
	flush func() error
}

// maxBatchBytes is the largest batch that the engine takes. Those on disks have such a limit, too.
// The largest entry that is not committed in parts has the remaining times of 100 leases, 7 KB, and
// may follow on a batch that is just not full (member.batchBytes).
const maxBatchBytes = 12 << 10

// Commit implements engine.Engine.
func (e *summedEngine) Commit(b *engine.Batch) error {
	if b.ByteSize() > maxBatchBytes {
		return fmt.Errorf("sim: a batch of %d bytes, the engine takes %d", b.ByteSize(), maxBatchBytes)
	}
	if err := e.sum.AddBatch(e.Engine, b); err != nil {
		return err
	}
	if err := e.Engine.Commit(b); err != nil {
		return err
	}
	return e.flush()
}
