package autocompaction

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// runPolicy calls CompactionDue once per Interval for some time, in which one revision is written
// each second. It returns the revisions that were due, by seconds since the start. It reports each
// as done, unless fails returns true for it.
func runPolicy(
	p compactionPolicy, total time.Duration, may func(time.Duration) bool, fails func(time.Duration) bool,
) map[int64]int64 {
	start := time.Unix(0, 0)
	due := map[int64]int64{}
	for at := p.Interval(); at <= total; at += p.Interval() {
		now, current := start.Add(at), 1+int64(at/time.Second)
		revision, yes := p.CompactionDue(now, current, may == nil || may(at))
		if !yes {
			continue
		}
		due[int64(at/time.Second)] = revision
		if fails == nil || !fails(at) {
			p.CompactionDone(now, revision)
		}
	}
	return due
}

func TestPeriodic(t *testing.T) {
	start := time.Unix(0, 0)
	minute, hour := int64(60), int64(3600)
	for name, tc := range map[string]struct {
		period, total time.Duration
		may, fails    func(time.Duration) bool
		every         time.Duration
		want          map[int64]int64 // by seconds since the start
	}{
		"ten minutes": {
			period: 10 * time.Minute, total: 35 * time.Minute, every: time.Minute,
			want: map[int64]int64{10 * minute: 1, 20 * minute: 1 + 9*minute, 30 * minute: 1 + 19*minute},
		},
		"an hour": {
			period: time.Hour, total: 2*time.Hour + time.Minute, every: 6 * time.Minute,
			want: map[int64]int64{hour: 1, 2 * hour: 1 + hour - 6*minute},
		},
		"a day waits a day, then compacts hourly": {
			period: 24 * time.Hour, total: 26*time.Hour + time.Minute, every: 6 * time.Minute,
			want: map[int64]int64{24 * hour: 1, 25 * hour: 1 + hour - 6*minute, 26 * hour: 1 + 2*hour - 6*minute},
		},
		"a failure is tried again with the window moved on": {
			period: 10 * time.Minute, total: 21 * time.Minute, every: time.Minute,
			fails: func(at time.Duration) bool { return at < 12*time.Minute },
			want:  map[int64]int64{10 * minute: 1, 11 * minute: 1, 12 * minute: 1 + minute},
		},
		"a follower watches and compacts when it leads": {
			period: 10 * time.Minute, total: 18 * time.Minute, every: time.Minute,
			may:  func(at time.Duration) bool { return at > 15*time.Minute },
			want: map[int64]int64{16 * minute: 1 + 5*minute},
		},
	} {
		t.Run(name, func(t *testing.T) {
			p := newPeriodicCompaction(tc.period, start, 1, noneAged)
			require.Equal(t, tc.every, p.Interval())
			require.Equal(t, tc.want, runPolicy(p, tc.total, tc.may, tc.fails))
			require.LessOrEqual(t, len(p.samples), int(tc.period/tc.every)+1, "notes are bounded")
		})
	}
}

func noneAged(time.Duration) int64 { return 0 }

// TestPeriodicIdle: without writes, a revision is compacted only once.
func TestPeriodicIdle(t *testing.T) {
	p := newPeriodicCompaction(time.Minute, time.Unix(0, 0), 7, noneAged)
	var due []int64
	for i := range 40 {
		now := time.Unix(0, 0).Add(time.Duration(i+1) * p.Interval())
		if revision, yes := p.CompactionDue(now, 7, true); yes {
			due = append(due, revision)
			p.CompactionDone(now, revision)
		}
	}
	require.Equal(t, []int64{7}, due)
}

func TestPeriodicOfNanoseconds(t *testing.T) {
	p := newPeriodicCompaction(1, time.Unix(0, 0), 1, noneAged)
	require.Equal(t, time.Millisecond, p.Interval())
	_, due := p.CompactionDue(time.Unix(1, 0), 5, true)
	require.True(t, due)
	require.Len(t, p.samples, 1)
}

func TestRevisions(t *testing.T) {
	p := &revisionCompaction{retention: 1000}
	require.Equal(t, 5*time.Minute, p.Interval())
	for _, step := range []struct {
		current  int64
		may      bool
		revision int64
		due      bool
	}{
		{current: 1000, may: true, revision: 0},
		{current: 1001, revision: 1},
		{current: 1001, may: true, revision: 1, due: true},
		{current: 1001, may: true, revision: 1},
		{current: 5000, may: true, revision: 4000, due: true},
	} {
		revision, due := p.CompactionDue(time.Time{}, step.current, step.may)
		require.Equal(t, step.due, due, step)
		require.Equal(t, step.revision, revision)
		if due {
			p.CompactionDone(time.Time{}, revision)
		}
	}
}
