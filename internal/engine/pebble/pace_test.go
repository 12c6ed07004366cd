package pebble

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/require"
)

// keepingUp is a database whose compactions have not fallen behind.
type keepingUp struct{ pebble.DBForCompaction }

func (keepingUp) GetAllowedWithoutPermission() int { return minCompactions }

// TestPausesOfCompactions checks the pauses of a compaction that reports its progress at equal
// intervals.
func TestPausesOfCompactions(t *testing.T) {
	const ms = time.Millisecond
	type pauses = []time.Duration
	for _, c := range []struct {
		name     string
		db       pebble.DBForCompaction
		others   int // the number of other compactions that run
		commits  int // the number of intervals in which a commit arrives, from the first one
		interval time.Duration
		want     pauses
	}{
		{name: "short steps", db: keepingUp{}, commits: 2, interval: ms, want: pauses{3 * ms, 3 * ms}},
		{name: "long steps", db: keepingUp{}, commits: 2, interval: time.Second, want: pauses{maxPause, maxPause}},
		{name: "frequent reports", db: keepingUp{}, commits: 4, interval: ms / 2, want: pauses{0, 3 * ms, 0, 3 * ms}},
		{name: "commits end", db: keepingUp{}, commits: 1, interval: ms, want: pauses{3 * ms, 0, 0}},
		{name: "behind the writes", db: allowing{}, commits: 2, interval: ms, want: pauses{0, 0}},
		{name: "two compactions", db: keepingUp{}, others: 1, commits: 2, interval: ms, want: pauses{0, 0}},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := newScheduler()
				s.Register(1, c.db)
				s.mu.allowed = true
				granted, handle := s.TrySchedule()
				require.True(t, granted)
				setRunning(s, 1+c.others)

				handle.Started()
				var got pauses
				for i := range c.want {
					time.Sleep(c.interval)
					if i < c.commits {
						s.commits.Add(1)
					}
					reported := time.Now()
					handle.CumulativeStats(pebble.CompactionGrantHandleStats{})
					got = append(got, time.Since(reported))
				}
				require.Equal(t, c.want, got)
			})
		})
	}
}

// TestFullL0IsUrgent checks that Pebble reports a backlog well before it stalls commits, and no
// backlog when a compaction has just become due.
func TestFullL0IsUrgent(t *testing.T) {
	e, err := Open("engine", Options{FS: vfs.NewMem()})
	require.NoError(t, err)
	e.events.scheduler.stopCompactions()

	for runs := 1; runs <= l0StopRuns/2; runs++ {
		require.NoError(t, commitValue(e, []byte("value")))
		require.NoError(t, e.Flush())
		if runs <= ampleL0Factor*l0CompactionRuns {
			require.False(t, e.events.scheduler.isUrgent())
		}
	}
	require.True(t, e.events.scheduler.isUrgent())
	require.EqualValues(t, l0StopRuns/2, e.events.scheduler.commits.Load())
	require.NoError(t, e.Close())
}

// steppedFS holds up the only compaction of a test before it creates its only table.
type steppedFS struct {
	vfs.FS
	creating, proceed chan struct{} // closed by the compaction, and by the test
}

func (f *steppedFS) Create(name string, category vfs.DiskWriteCategory) (vfs.File, error) {
	if category == "pebble-compaction" {
		close(f.creating)
		<-f.proceed
	}
	return f.FS.Create(name, category)
}

// TestCompactIsUrgent checks that compactions make no pauses while Compact waits for them.
func TestCompactIsUrgent(t *testing.T) {
	fs := &steppedFS{FS: vfs.NewMem(), creating: make(chan struct{}), proceed: make(chan struct{})}
	e, err := Open("engine", Options{FS: fs, manualOnly: true})
	require.NoError(t, err)
	for range 2 {
		require.NoError(t, commitValue(e, []byte("value")))
		require.NoError(t, e.Flush())
	}
	require.False(t, e.events.scheduler.isUrgent())

	compacted := make(chan error, 1)
	go func() { compacted <- e.Compact() }()
	<-fs.creating
	require.True(t, e.events.scheduler.isUrgent())

	close(fs.proceed)
	require.NoError(t, <-compacted)
	require.False(t, e.events.scheduler.isUrgent())
	require.NoError(t, e.Close())
}
