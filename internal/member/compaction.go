package member

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/bulk"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
)

// CompactionPace limits the speed of compactions: a pause of Pause follows each Batch revisions.
type CompactionPace struct {
	Batch int
	Pause time.Duration
}

const (
	// sliceRevisions is how many revisions and keys are examined between two checks of the clock.
	// They take about 125 µs of CPU time.
	sliceRevisions = 100

	// maxStepTime ends a step before its batch is complete. Writes wait while a step runs, but this
	// delay is small compared with a sync of the log.
	maxStepTime = 500 * time.Microsecond

	// pausePerWork is the shortest pause after a step, as a multiple of the step's duration. So removal
	// takes at most a fifth of the applier's time, and the checksum a fifth of the hasher's. If steps
	// take long, because the processors or the engine are busy, the pauses grow with them.
	pausePerWork = 4

	// workPerWrite is how many revisions and keys a late compaction examines for each new revision.
	// A new revision causes up to two such units of work, so the backlog shrinks at any rate of
	// writes.
	workPerWrite = 4

	// A step pays minPayment of its debt, which covers a few batches of puts, or 1/debtShare if
	// that is more. So the debt of a huge delete does not hold up the applier for seconds.
	minPayment = 16 << 10
	debtShare  = 16

	// verifyInterval is the time after which a checksum reads all revisions from the engine again,
	// to find damage in values that no client reads. That is each hourly compaction, and about
	// every tenth of kube-apiserver.
	verifyInterval = 50 * time.Minute
)

// pauseAfter returns the pause after a step. looked is the number of revisions and keys that the
// step has examined, and took is its duration.
func (p CompactionPace) pauseAfter(looked int, took time.Duration) time.Duration {
	part := time.Duration(float64(p.Pause) * float64(looked) / float64(p.Batch))
	return max(part, pausePerWork*took)
}

// defaultBatch and defaultPause are etcd's defaults.
const (
	defaultBatch = 1000
	defaultPause = 10 * time.Millisecond
)

func (p CompactionPace) withDefaults() CompactionPace {
	if p.Batch <= 0 {
		p.Batch = defaultBatch
	}
	if p.Pause <= 0 {
		p.Pause = defaultPause
	}
	return p
}

// remover executes compactions one at a time, in steps between the applier's turns. Only the
// applier's goroutine uses it. A compaction is finished when nothing is left to remove and the
// hasher has computed its checksum.
type remover struct {
	lg      *zap.Logger
	state   *state.State
	eng     engine.Engine
	hasher  *hasher
	pace    CompactionPace
	metrics *compactionMetrics

	// removed advances when a compaction has finished; see removedUpTo. Requests for a physical
	// compaction wait for it.
	removed *watermark
	onDone  func() // ApplierConfig.Compacted

	phase removalPhase

	// These fields describe the current compaction. They are valid unless phase is removalIdle.
	job          *hashJob
	began        time.Time
	removedCount int           // revisions removed so far
	nextPause    time.Duration // the pause before the next step
	hash         *mvcc.Hash    // nil until the hasher has computed it

	// written is the result of countWritten after the last batch of entries. debt is the work that
	// the next steps must do regardless of the pace; see chargeWrites.
	written, debt int64
}

// removalPhase is the state of a remover. A compaction passes through the phases in order, and then
// returns to removalIdle. An abandoned compaction returns there at once.
type removalPhase uint8

const (
	// removalIdle: no compaction is under way.
	removalIdle removalPhase = iota

	// removalWaiting: the hasher has no snapshot yet, so nothing may be removed.
	removalWaiting

	// removalRunning: steps are due.
	removalRunning

	// removalEmpty: nothing is left to remove. The last step is due once the checksum is known.
	removalEmpty
)

// hashBegun allows the removal to begin, because the hasher has a snapshot of the revisions that it
// reads.
func (r *remover) hashBegun() {
	if r.phase == removalWaiting {
		r.phase = removalRunning
	}
}

// hashChannels returns the channels of the current hash job, or nil if there is no job. begun
// receives when the removal may begin. done receives the checksum.
func (r *remover) hashChannels() (begun <-chan struct{}, done <-chan mvcc.Hash) {
	if r.phase == removalIdle {
		return nil, nil
	}
	return r.job.begun, r.job.done
}

// abandonCompaction abandons the current compaction, because its state is being replaced.
func (r *remover) abandonCompaction() {
	if r.phase != removalIdle {
		r.job.abandoned.Store(true)
		r.phase = removalIdle
	}
}

// startNext starts the next compaction whose log entry was applied, unless one is under way. The
// removal itself begins when the hasher is ready; see hashBegun. The applier calls startNext after
// each batch of entries, so that a compaction under way learns of the writes.
func (r *remover) startNext() {
	if r.phase != removalIdle {
		r.chargeWrites()
		return
	}
	c, due := r.state.BeginRemoval()
	if !due {
		return
	}
	r.phase, r.job, r.began, r.removedCount, r.hash = removalWaiting, r.hasher.startJob(c), time.Now(), 0, nil
	r.written, r.debt = r.countWritten(), 0
}

// countWritten returns a number that grows with each revision that is written during the current
// compaction.
func (r *remover) countWritten() int64 {
	v := r.state.AcquireView()
	defer v.Release()
	return v.KV.RevisionCount() + int64(r.removedCount)
}

// chargeWrites makes the removal and the checksum keep pace with the writes if they are late, which
// means that the next compaction waits for them. A busy applier can write thousands of revisions
// between two steps, so at the usual pace old revisions would pile up until the quota is used up.
func (r *remover) chargeWrites() {
	before := r.written
	r.written = r.countWritten()
	if _, compacted := r.state.Revisions(); compacted > r.job.Revision {
		work := workPerWrite * (r.written - before)
		r.debt += work
		r.job.debt.Add(work)
	}
}

// resumeInterrupted continues a compaction that a stop or a crash interrupted.
func (r *remover) resumeInterrupted() {
	r.startNext()
	if r.phase != removalIdle {
		r.lg.Info("resume scheduled compaction", zap.Int64("scheduled-compact-revision", r.job.Revision))
	}
}

// removedUpTo converts the revision of a compaction into the value of a watermark. It adds one
// because revision 0 is valid, and -1 stands for no compaction.
func removedUpTo(revision int64) uint64 { return uint64(revision + 1) }

// stepDue reports whether step has work to do.
func (r *remover) stepDue() bool {
	return r.phase == removalRunning || r.phase == removalEmpty && r.hash != nil
}

// stepPause returns the time to wait before the next step. The last step removes nothing and needs
// no pause.
func (r *remover) stepPause() time.Duration {
	if r.phase == removalEmpty {
		return 0
	}
	return r.nextPause
}

// step removes the next batch of compacted revisions, and sets the pause before the following step.
// A batch is pace.Batch units of work: each examined key and each removed revision counts as 1.
// step stops early after maxStepTime, or if a reader still needs the revisions. A debt can make it
// longer. Once nothing is left to remove and the checksum is known, one last step records the
// compaction as complete and starts the next one.
func (r *remover) step() error {
	if !r.stepDue() {
		return nil // the compaction was abandoned after this step was planned
	}

	start := time.Now()

	// If an earlier step has found nothing left to remove, this step is the last one.
	isLastStep := r.phase == removalEmpty

	// Keep the checksum if members can compare it. It is added before RemoveCompacted completes the
	// compaction, so that every view that shows the finished compaction also has its checksum.
	if isLastStep && r.job.isHashKept() {
		r.state.AddCompactionHash(*r.hash) // stepDue has checked that r.hash is set
	}

	// Divide the batch into slices of sliceRevisions. The clock is checked only after a slice, so
	// even a slow step makes progress.
	var (
		work, removed int                 // units of work (each slice counts in full); revisions
		result        state.RemovalResult // of the latest slice
	)
	debt := int(min(r.debt, max(minPayment, r.debt/debtShare)))
	r.debt -= int64(debt) // also if a reader blocks the step, or very long steps would follow
	for batch := max(r.pace.Batch, debt); work < batch; {
		limit := min(sliceRevisions, batch-work)
		var err error
		if result, err = r.state.RemoveCompacted(limit, isLastStep); err != nil {
			return err
		}
		work += limit
		removed += result.Removed
		if result.Empty || result.Blocked || work >= debt && time.Since(start) >= maxStepTime {
			break
		}
	}

	took := time.Since(start)
	if result.Blocked { // a reader still uses the revisions, so try again after a whole pause
		r.nextPause = r.pace.Pause
	} else {
		r.nextPause = r.pace.pauseAfter(work, took)
		if debt > sliceRevisions { // a pause would only make the next debt and its step larger
			r.nextPause = 0
		}
		r.metrics.observeStep(removed, took)
	}

	r.removedCount += removed
	if result.Empty { // nothing is left to remove
		r.phase = removalEmpty
	}
	if result.Done { // the last step has completed the compaction
		r.finishCompaction(result.Finished)
		r.phase = removalIdle
		r.startNext() // a compaction may have been accepted in the meantime
	}
	return nil
}

// finishCompaction logs a complete compaction with etcd's messages, and wakes the requests that
// wait for it.
func (r *remover) finishCompaction(revision int64) {
	took := time.Since(r.began)
	diskBytes, liveBytes := r.eng.Stats().DiskBytes, r.state.QuotaBytes()
	r.metrics.observeCompaction(took, time.Now())

	// The engine's files are compressed and lack the newest writes, so they can be smaller than the
	// live data. The logged size of the database is at least the size in use.
	r.lg.Info("finished scheduled compaction", zap.Int64("compact-revision", revision), zap.Duration("took", took),
		zap.Int("number-of-keys-compacted", r.removedCount), zap.Uint32("hash", r.hash.Sum),
		zap.Int64("current-db-size-bytes", max(diskBytes, liveBytes)),
		zap.Int64("current-db-size-in-use-bytes", liveBytes))
	switch {
	case r.job.isHashKept():
		r.lg.Info("storing new hash", zap.Uint32("hash", r.hash.Sum), zap.Int64("revision", r.hash.Revision),
			zap.Int64("compact-revision", r.hash.Compacted))
	case r.job.hasMetDamage.Load():
		r.lg.Warn("the compaction has no checksum, because the engine is damaged", zap.Int64("compact-revision", revision))
	default:
		r.lg.Info("previous compaction was interrupted, skip storing compaction hash value",
			zap.Int64("compact-revision", revision))
	}

	if r.onDone != nil {
		r.onDone()
	}
	r.removed.Advance(removedUpTo(revision))
}

// hasher computes the checksum of a compaction from an engine snapshot while the applier removes
// revisions. The checksum equals that of etcd's compaction. The hasher pauses like the remover.
type hasher struct {
	state *state.State
	pace  CompactionPace

	// verified is the time at which a checksum last ignored the cached CRCs. At first it is the
	// time of the start, when none are cached.
	verified time.Time

	// jobs holds the next job, and has capacity 1. Only the applier sends on it. At most one job is
	// current, but an abandoned one may still be running.
	jobs chan *hashJob
}

// hashJob is the computation of one compaction's checksum.
type hashJob struct {
	mvcc.Compaction

	// begun receives a value when the applier may begin to remove. done receives the checksum. Both
	// are buffered, so that the hasher never blocks.
	begun chan struct{}
	done  chan mvcc.Hash

	// abandoned is set by the applier when the state is replaced. The checksum is then useless, and
	// the hasher ignores an error in computing it.
	abandoned atomic.Bool

	// hasMetDamage is set before done receives a checksum without meaning.
	hasMetDamage atomic.Bool

	// debt is the number of revisions that the hasher must examine before its next pause, if it is
	// positive; see remover.chargeWrites.
	debt atomic.Int64
}

// isHashKept reports whether members may compare the checksum that done has received.
func (j *hashJob) isHashKept() bool { return j.HashComparable && !j.hasMetDamage.Load() }

func newHasher(s *state.State, p CompactionPace) *hasher {
	return &hasher{state: s, pace: p, verified: time.Now(), jobs: make(chan *hashJob, 1)}
}

// startJob queues a job for the hasher, and does not block. Only the applier calls it, after it has
// abandoned the previous job or received its checksum.
func (h *hasher) startJob(c mvcc.Compaction) *hashJob {
	job := &hashJob{Compaction: c, begun: make(chan struct{}, 1), done: make(chan mvcc.Hash, 1)}

	// Make room: the previous job is still queued if it was abandoned before it began.
	select {
	case <-h.jobs:
	default:
	}

	h.jobs <- job
	return job
}

// run computes the checksums of all jobs until ctx ends. An error stops the member, unless the job
// was abandoned.
func (h *hasher) run(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case job := <-h.jobs:
			if err := h.computeHash(ctx, job); err != nil && !job.abandoned.Load() {
				return err
			}
		}
	}
}

// computeHash computes the checksum of a job in batches, with pauses, and sends it to job.done. It
// signals job.begun as soon as it has a snapshot of the engine to read from. If ctx ends or the job
// is abandoned, computeHash returns nil without sending a checksum.
func (h *hasher) computeHash(ctx context.Context, job *hashJob) (err error) {
	v := h.state.AcquireView()
	sum, err := v.KV.NewCompactionHash(job.Compaction)
	v.Release()
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, sum.Close()) }()

	if time.Since(h.verified) >= verifyInterval {
		sum.IgnoreCache()
		h.verified = time.Now()
	}

	// sum reads from its own snapshot of the engine, so the applier may remove revisions now.
	job.begun <- struct{}{}

	var pacer bulk.Pacer
	timer := time.NewTimer(0) // the first batch needs no pause
	defer timer.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-timer.C:
		}
		if job.abandoned.Load() {
			return nil
		}

		began := time.Now()
		added, done, err := sum.AddRevisions(h.pace.Batch)
		if errors.Is(err, engine.ErrCorrupt) {
			job.hasMetDamage.Store(true)
			job.done <- mvcc.Hash{}
			return nil
		}
		if err != nil {
			return err
		}
		if done {
			job.done <- sum.Sum()
			return nil
		}

		pause := h.pace.pauseAfter(added, time.Since(began))
		if job.debt.Load() > 0 && job.debt.Add(-int64(added)) > 0 {
			timer.Reset(0)
			continue
		}

		// A rest for the CPU quota counts as a part of the pause. The next turn notices the end of ctx.
		timer.Reset(pause)
		_ = pacer.Rest(ctx)
	}
}

// compactionMetrics are etcd's metrics of compactions. One step compacts the index and the engine
// together, so indexPause and pause get the same values.
type compactionMetrics struct {
	indexPause, pause, total prometheus.Histogram
	last                     prometheus.Gauge
	keys                     prometheus.Counter
}

// newCompactionMetrics returns the metrics of compactions, with etcd's names and buckets.
func newCompactionMetrics() *compactionMetrics {
	// histogram returns a histogram with count buckets. The first ends at start milliseconds, and
	// each further bound is twice the previous one.
	histogram := func(name, help string, start float64, count int) prometheus.Histogram {
		return prometheus.NewHistogram(prometheus.HistogramOpts{
			Name: "etcd_debugging_mvcc_" + name, Help: help, Buckets: prometheus.ExponentialBuckets(start, 2, count),
		})
	}
	return &compactionMetrics{
		indexPause: histogram("index_compaction_pause_duration_milliseconds",
			"How long writes waited for a compaction step, which deletes from both the index and the engine.", 0.5, 14),
		pause: histogram("db_compaction_pause_duration_milliseconds",
			"How long writes waited for a compaction step, which deletes from both the index and the engine.", 1, 13),
		total: histogram("db_compaction_total_duration_milliseconds",
			"How long compactions took, pauses included.", 100, 14),
		last: prometheus.NewGauge(prometheus.GaugeOpts{
			Name: "etcd_debugging_mvcc_db_compaction_last",
			Help: "Unix time at which the last compaction finished.",
		}),
		keys: prometheus.NewCounter(prometheus.CounterOpts{
			Name: "etcd_debugging_mvcc_db_compaction_keys_total", Help: "Revisions that compaction has removed.",
		}),
	}
}

func (m *compactionMetrics) collectors() []prometheus.Collector {
	return []prometheus.Collector{m.indexPause, m.pause, m.total, m.last, m.keys}
}

func (m *compactionMetrics) observeStep(removed int, took time.Duration) {
	m.keys.Add(float64(removed))
	m.indexPause.Observe(milliseconds(took))
	m.pause.Observe(milliseconds(took))
}

func (m *compactionMetrics) observeCompaction(took time.Duration, now time.Time) {
	m.total.Observe(milliseconds(took))
	m.last.Set(float64(now.Unix()))
}

func milliseconds(d time.Duration) float64 { return float64(d) / float64(time.Millisecond) }
