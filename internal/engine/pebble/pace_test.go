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

// TestPausesOfCompactions checks the pauses that follow two equal steps of a compaction.
func TestPausesOfCompactions(t *testing.T) {
	for _, c := range []struct {
		name        string
		db          pebble.DBForCompaction
		closing     bool
		step, pause time.Duration
	}{
		{name: "short steps", db: keepingUp{}, step: time.Millisecond, pause: pausePerWork * time.Millisecond},
		{name: "long steps", db: keepingUp{}, step: time.Second, pause: maxPause},
		{name: "behind the writes", db: allowing{}, step: time.Millisecond},
		{name: "closing", db: keepingUp{}, closing: true, step: time.Millisecond},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := newScheduler()
				s.Register(1, c.db)
				s.mu.allowed = true
				granted, handle := s.TrySchedule()
				require.True(t, granted)
				if c.closing {
					s.stopCompactions()
				}

				handle.Started()
				for range 2 {
					time.Sleep(c.step)
					stepEnded := time.Now()
					handle.CumulativeStats(pebble.CompactionGrantHandleStats{})
					require.Equal(t, c.pause, time.Since(stepEnded))
				}
			})
		})
	}
}

// TestFullL0IsUrgent checks that Pebble reports a backlog well before it stalls commits, and no
// backlog when a compaction has just become due.
func TestFullL0IsUrgent(t *testing.T) {
	e, err := Open("engine", Options{FS: vfs.NewMem()})
	require.NoError(t, err)
	setRunning(e.events.scheduler, 100)

	for runs := 1; runs <= l0StopRuns/2; runs++ {
		require.NoError(t, commitValue(e, []byte("value")))
		require.NoError(t, e.Flush())
		if runs <= l0CompactionRuns {
			require.False(t, e.events.scheduler.isUrgent())
		}
	}
	require.True(t, e.events.scheduler.isUrgent())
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
	e, err := Open("engine", Options{FS: fs})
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
