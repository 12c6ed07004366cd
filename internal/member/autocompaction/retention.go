// Package autocompaction decides when the leader compacts the store without a client's request.
package autocompaction

import (
	"context"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/config/live"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
)

// Compactor compacts the store by the policies of etcd's automatic compaction, and by size.
type Compactor struct {
	Logger *zap.Logger
	Live   *live.Current
	State  *state.State
	Quota  Quota

	IsLeader     func() bool
	AreFilesGone func() bool                                     // see diskspace.Monitor
	Compact      func(ctx context.Context, revision int64) error // see member.Proposer

	// RevisionAged returns a revision that was current at least age ago, also before this member's
	// start, or 0 if it knows none.
	RevisionAged func(age time.Duration) int64

	// ChooseForPrefixes returns the revision to compact to so that old revisions do not fill the
	// limit of a prefix, or 0 for none. The result is at most latest.
	ChooseForPrefixes func(ctx context.Context, v *mvcc.View, latest int64) (int64, error)
}

// Run compacts by --auto-compaction-retention while this member leads, until ctx ends. It returns
// at once if the flags set no retention.
func (a *Compactor) Run(ctx context.Context, cfg *config.Config) error {
	retention, err := cfg.CompactionRetention()
	if err != nil || retention <= 0 {
		return err
	}

	var (
		policy compactionPolicy
		mode   string    // the name of the policy in log lines
		kept   zap.Field // the retention in log lines
	)
	if cfg.AutoCompactionMode == config.CompactionRevision {
		// In this mode, retention is a number of revisions and not a duration.
		mode, kept = "revision", zap.Int64("revision-compaction-retention", int64(retention))
		policy = &revisionCompaction{retention: int64(retention)}
	} else {
		mode, kept = "periodic", zap.Duration("compact-period", retention)
		current, _ := a.State.Revisions()
		policy = newPeriodicCompaction(retention, time.Now(), current, a.RevisionAged)
	}

	check := func(time.Time) {
		now := time.Now() // the tick may be old after a slow compaction
		current, _ := a.State.Revisions()
		// A standby repeats the compactions of its source, and a fenced site keeps its history.
		revision, due := policy.CompactionDue(now, current, a.IsLeader() && a.State.Site().IsWritable())
		if !due || a.AreFilesGone() { // the disk monitor logs that loss
			return
		}

		a.Logger.Info("starting auto "+mode+" compaction", zap.Int64("revision", revision), kept)
		if err := a.Compact(ctx, revision); err != nil {
			a.Logger.Warn("failed auto "+mode+" compaction", zap.Int64("revision", revision), kept,
				zap.Duration("retry-interval", policy.Interval()), zap.Error(err))
			return
		}

		a.Logger.Info("completed auto "+mode+" compaction", zap.Int64("revision", revision), kept,
			zap.Duration("took", time.Since(now)))
		policy.CompactionDone(time.Now(), revision)
	}

	// A member that restarts more often than the interval must compact too.
	if policy.Interval() > firstCheck && deadline.Sleep(ctx, firstCheck) {
		check(time.Now())
	}
	deadline.Every(ctx, policy.Interval(), check)
	return nil
}

// compactionPolicy is a rule for automatic compaction. It must be used by one goroutine.
type compactionPolicy interface {
	// Interval returns the interval at which CompactionDue must be called.
	Interval() time.Duration

	// CompactionDue takes the time and the current revision. If a compaction is due, it returns the
	// revision to compact to. A compaction is due only on the leader. The other members call
	// CompactionDue too, so that they know the earlier revisions if they become the leader.
	CompactionDue(now time.Time, current int64, isLeader bool) (revision int64, due bool)

	// CompactionDone records that the store is compacted up to revision. It is not called for a
	// failed compaction, so that the next CompactionDue tries again.
	CompactionDone(now time.Time, revision int64)
}

const (
	// samplesPerWindow is how many times per window the revision is recorded, as in etcd.
	samplesPerWindow = 10

	// maxWindow is the longest time between two compactions, however long revisions are kept. The
	// value is etcd's.
	maxWindow = time.Hour

	// minInterval is the shortest interval, so that a retention of nanoseconds does not keep a
	// processor busy.
	minInterval = time.Millisecond

	// firstCheck is the longest time from the start to the first check. It allows for an election.
	firstCheck = 10 * time.Second

	// revisionInterval is the interval of revisionCompaction, as in etcd.
	revisionInterval = 5 * time.Minute
)

// periodicCompaction keeps the revisions of the last period. It records the current revision ten
// times per window, which is the period but at most an hour. Once per window it compacts to the
// revision that was recorded one period ago. During the first period after the start, it takes that
// revision from the stored times of revisions.
type periodicCompaction struct {
	period, interval time.Duration
	maxSamples       int // number of samples to keep

	// samples has the recorded revisions, oldest first. Invariant: 1 <= len(samples) <= maxSamples.
	samples []int64

	began time.Time
	aged  func(time.Duration) int64 // see Compactor.RevisionAged

	last time.Time // when the last compaction ended; zero before the first one
	done int64     // the revision of that compaction
}

// newPeriodicCompaction returns the policy for a period, which must be positive. now and current
// are the time and the store's revision at the start.
func newPeriodicCompaction(
	period time.Duration, now time.Time, current int64, aged func(time.Duration) int64,
) *periodicCompaction {
	every := max(min(period, maxWindow)/samplesPerWindow, minInterval)
	return &periodicCompaction{
		period:     period,
		interval:   every,
		maxSamples: int(period/every) + 1,
		samples:    []int64{current},
		began:      now,
		aged:       aged,
	}
}

// Interval implements compactionPolicy.
func (p *periodicCompaction) Interval() time.Duration { return p.interval }

// CompactionDue implements compactionPolicy. Each call records a sample. The oldest one is the
// revision to compact to.
func (p *periodicCompaction) CompactionDue(now time.Time, current int64, isLeader bool) (revision int64, due bool) {
	revision = p.samples[0]
	due = isLeader && now.Sub(p.last) >= min(p.period, maxWindow)
	if due && now.Sub(p.began) < p.period { // no sample is old enough
		revision = p.aged(p.period)
	}
	due = due && p.done < revision && revision <= current

	p.samples = append(p.samples, current)
	if len(p.samples) > p.maxSamples {
		p.samples = p.samples[1:]
	}
	return revision, due
}

// CompactionDone implements compactionPolicy.
func (p *periodicCompaction) CompactionDone(now time.Time, revision int64) {
	p.last, p.done = now, revision
}

// revisionCompaction keeps a fixed number of revisions.
type revisionCompaction struct {
	// retention is the number of revisions to keep. done is the revision of the last compaction.
	retention, done int64
}

// Interval implements compactionPolicy.
func (*revisionCompaction) Interval() time.Duration { return revisionInterval }

// CompactionDue implements compactionPolicy.
func (r *revisionCompaction) CompactionDue(_ time.Time, current int64, isLeader bool) (revision int64, due bool) {
	revision = current - r.retention
	return revision, isLeader && revision > 0 && revision != r.done
}

// CompactionDone implements compactionPolicy.
func (r *revisionCompaction) CompactionDone(_ time.Time, revision int64) { r.done = revision }
