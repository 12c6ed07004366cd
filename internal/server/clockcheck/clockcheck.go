// Package clockcheck compares the clock of a member with those of the others. It warns about large
// differences, and sets the clock for the backup.
package clockcheck

import (
	"context"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

const (
	// clockInterval is the interval at which the clocks are compared. Clocks drift by some seconds
	// a day at most, but the effect of setting one should be visible soon.
	clockInterval = 10 * time.Second

	// clockStep is how often Run checks whether the clock of this machine was set. If it was, Run
	// compares the clocks at once. Run also compares them at each step until the backup's clock
	// (Config.Backup) knows the time.
	clockStep = time.Second

	// clockTimeout is the timeout for reading the clock of one member.
	clockTimeout = 2 * time.Second

	// maxClockDifference is the largest difference that is not logged. etcd has the same limit.
	// Synchronized clocks differ by milliseconds, so at a difference of a second one of them is not
	// synchronized. Then the times in the logs, history and backup of different members contradict
	// each other, and a token or certificate may be valid on only one of two members.
	maxClockDifference = time.Second
)

// Config configures a Checker.
type Config struct {
	Logger *zap.Logger

	// Roster has the members. The clocks of its Contacts are compared with this one.
	Roster membership.Roster

	// Difference returns by how much the clock of a member is ahead of the clock of this one. The
	// result can be wrong by up to doubt.
	Difference func(context.Context, membership.Member) (ahead, doubt time.Duration, err error)

	// Backup is the clock for the times in the backup. The results of the comparisons decide what
	// time it shows.
	Backup *archive.TrustedClock

	// ReadTarget compares the clock of the backup's target with that of this machine. The error is
	// errors.ErrUnsupported if the target has no clock.
	ReadTarget func(context.Context) (archive.ClockReading, error)

	// HasLeader reports whether the cluster has a leader.
	HasLeader func() bool
}

// Checker compares the clocks of the other members with that of this one.
type Checker struct {
	cfg Config

	// metric has the differences in seconds.
	metric *prometheus.GaugeVec

	// differ records for each member that has ever answered whether its last difference certainly
	// exceeded maxClockDifference. Only the goroutine of Run uses it.
	differ map[uint64]bool
}

// New returns a checker that compares nothing until Run is called.
func New(c Config) *Checker {
	return &Checker{cfg: c, differ: map[uint64]bool{}, metric: prometheus.NewGaugeVec(prometheus.GaugeOpts{
		Name: "dolmen_peer_clock_difference_seconds",
		Help: "How far another member's clock is ahead of this member's clock.",
	}, []string{"To"})}
}

// Metric returns the differences of the clocks, in seconds.
func (c *Checker) Metric() prometheus.Collector { return c.metric }

// Run compares the clocks at the start and then at intervals, until ctx ends.
func (c *Checker) Run(ctx context.Context) error {
	ticker := deadline.NewTicker(clockStep)
	defer ticker.Stop()

	var lastCompared time.Time
	for {
		// Compare before the interval has passed in two cases: the backup's clock does not know the
		// time yet, or the clock of this machine was set since the last comparison.
		now := time.Now()
		isDue := now.Sub(lastCompared) >= clockInterval
		if isDue || !c.cfg.Backup.IsKnown() || wasSet(lastCompared, now) {
			lastCompared = now
			c.compare(ctx)
		}

		select {
		case <-ctx.Done():
			return nil
		case <-ticker.C:
		}
	}
}

// wasSet reports whether the clock of this machine was set between from and to, which are results
// of time.Now. Setting the clock changes only the wall clock reading of a time, and not its
// monotonic clock reading.
func wasSet(from, to time.Time) bool {
	wallTime, monotonicTime := to.Round(0).Sub(from.Round(0)), to.Sub(from)
	return (wallTime - monotonicTime).Abs() > maxClockDifference
}

// compare measures how far the clock of each other member differs from this machine's, and updates
// the metric of the differences. A member that does not answer is removed from the metric. compare
// logs when a difference rises above maxClockDifference or falls below it again.
//
// If the readings are reliable, compare also passes them to the backup's clock, which derives its
// time from the majority of the machines.
func (c *Checker) compare(ctx context.Context) {
	began := time.Now()
	members := c.cfg.Roster.Contacts()
	answered := map[uint64]bool{}

	// The first reading is that of this machine, whose difference is zero.
	readings := []archive.ClockReading{{}}

	for _, m := range members {
		limited, cancel := context.WithTimeout(ctx, clockTimeout)
		ahead, uncertainty, err := c.cfg.Difference(limited, m)
		cancel()
		if err != nil {
			continue // not logged: the transport of raft messages logs that the member cannot be reached
		}

		answered[m.ID] = true
		readings = append(readings, archive.ClockReading{Ahead: ahead, Doubt: uncertainty})
		c.metric.WithLabelValues(types.ID(m.ID).String()).Set(ahead.Seconds())
		c.recordDifference(m, ahead, uncertainty)
	}

	// Remove the outdated metrics. c.differ has a key for each member that has ever answered.
	for id := range c.differ {
		if !answered[id] {
			c.metric.DeleteLabelValues(types.ID(id).String())
		}
	}

	// Update the backup's clock only if the readings are reliable. They are not in two cases:
	//   - This machine's clock was set while they were taken, so they contradict each other.
	//   - The cluster has no leader, so most members may have been unreachable.
	now := time.Now()
	if wasSet(began, now) || !c.cfg.HasLeader() {
		return
	}

	// If no majority of the readings agrees, Update counts the clock of the backup's target as a
	// further reading.
	readTargetClock := func() (archive.ClockReading, error) {
		ctx, cancel := context.WithTimeout(ctx, clockTimeout)
		defer cancel()
		return c.cfg.ReadTarget(ctx)
	}
	clusterSize := len(members) + 1 // members lacks this one
	c.cfg.Backup.Update(now, readings, clusterSize, readTargetClock)
}

// recordDifference records whether the clock of a member is certainly off by more than
// maxClockDifference. It logs a line when this changes. ahead is the measured lead of that clock
// over this machine's, and may be wrong by up to uncertainty.
func (c *Checker) recordDifference(m membership.Member, ahead, uncertainty time.Duration) {
	isOff := ahead.Abs()-uncertainty > maxClockDifference
	wasOff := c.differ[m.ID]
	c.differ[m.ID] = isOff
	if isOff == wasOff {
		return
	}

	fields := []zap.Field{
		zap.Stringer("remote-member-id", types.ID(m.ID)), zap.String("remote-member-name", m.Name),
		zap.Duration("ahead", ahead),
	}
	if isOff {
		c.cfg.Logger.Warn(
			"the clock of another member differs from this member's clock; "+
				"check that both machines synchronize their clocks", fields...)
	} else {
		c.cfg.Logger.Info("the clock of another member agrees with this member's clock again", fields...)
	}
}
