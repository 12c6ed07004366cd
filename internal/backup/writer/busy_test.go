package writer

import (
	"context"
	"io"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/config/live"
	"github.com/dolmen-io/dolmen/internal/testkit/crashfs"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// TestBusyWriter: a leader archives entries as soon as they fill a segment, and before they are
// written to the files of its spool. A follower leaves that to it.
func TestBusyWriter(t *testing.T) {
	slowtest.Skip(t)
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.now = time.Now()
		leader := c.addMember(true)
		c.addMember(false)
		defer c.run()()
		c.write(1)
		time.Sleep(3 * segmentInterval)
		c.requireArchived(1, 1)

		c.padding = strings.Repeat("x", 1<<20)
		created := c.target.created
		for range 10 {
			c.write(5)
			synctest.Wait()
			time.Sleep(100 * time.Millisecond)
		}
		require.GreaterOrEqual(t, c.target.created-created, 4)
		require.Zero(t, leader.spool.Extent().Bytes)
		time.Sleep(2 * segmentInterval)
		timeline := c.requireArchived(1, 1)
		for _, s := range timeline.Segments {
			require.Equal(t, leader.id, s.Member)
		}
	})
}

// load applies entries of one size at a steady rate.
func (m *member) load(d time.Duration, perSecond int, data []byte) {
	for range int(d.Seconds()) * perSecond {
		m.mu.Lock()
		m.applied++
		index := uint64(m.applied)
		m.mu.Unlock()
		m.spool.Add(Turn{
			Entries: []*raftpb.Entry{
				{Index: &index, Term: new(uint64(1)), Type: raftpb.EntryNormal.Enum(), Data: data},
			},
			Revisions: []int64{int64(index) + 1}, Time: time.Now(),
		})
		time.Sleep(time.Second / time.Duration(perSecond))
	}
}

// slowTarget takes some time for each call.
type slowTarget struct {
	*memoryTarget
	upload atomic.Int64
}

func (s *slowTarget) Create(ctx context.Context, name string, r io.Reader) error {
	time.Sleep(time.Duration(s.upload.Load()))
	return s.memoryTarget.Create(ctx, name, r)
}

// TestFirstRequests: operators ask every member for a full snapshot while the leader begins the
// archive. All get one, and the archive has one cluster.
func TestFirstRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.now = time.Now()
		slow := &slowTarget{memoryTarget: c.target}
		slow.upload.Store(int64(100 * time.Millisecond)) // all look at the target before it has a timeline
		for i := range 3 {
			m := c.addMember(i == 2)
			m.archiver.OpenTarget = func(*live.Backup) (archive.Target, error) { return slow, nil }
		}
		c.write(5)
		defer c.run()()
		var requests sync.WaitGroup
		timelines := make([]string, len(c.members))
		for i, m := range c.members {
			requests.Go(func() {
				full, err := m.archiver.TakeFull(t.Context())
				assert.NoError(t, err)
				timelines[i] = full.Timeline
			})
		}
		requests.Wait()
		id := c.catalog().Timelines[0].ID
		require.Equal(t, []string{id, id, id}, timelines)
		require.Len(t, c.catalog().Timelines, 1)
	})
}

// TestBacklogUnderLoad: what a slow upload has left is archived although the load goes on.
func TestBacklogUnderLoad(t *testing.T) {
	slowtest.Skip(t)
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.now = time.Now()
		m := c.addMember(true)
		slow := &slowTarget{memoryTarget: c.target}
		slow.upload.Store(int64(100 * time.Millisecond))
		m.archiver.OpenTarget = func(*live.Backup) (archive.Target, error) { return slow, nil }
		defer c.run()()
		data := make([]byte, 1400<<10)
		m.load(7*time.Second, 5, data)
		slow.upload.Store(int64(15 * time.Second))
		m.load(2*time.Second, 5, data)
		slow.upload.Store(int64(100 * time.Millisecond))
		m.load(22*time.Second, 5, data)
		require.Less(t, m.applied-int(m.archiver.Status(time.Now()).Archived.Index), 5*5)
	})
}

// TestTimesDuringUpload: changes that come while a backlog is uploaded have the times at which they
// came, not the one at which that began.
func TestTimesDuringUpload(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := &clockedCluster{cluster: newCluster(t)}
		c.now = time.Now()
		m := c.addMember(true)
		slow := &slowTarget{memoryTarget: c.target}
		m.archiver.OpenTarget = func(*live.Backup) (archive.Target, error) { return slow, nil }
		defer c.run()()
		write := func(count int) {
			c.now = time.Now()
			c.write(count)
			c.recordTimes()
			time.Sleep(time.Second)
		}
		write(1)
		time.Sleep(10 * time.Second)
		slow.upload.Store(int64(30 * time.Second))
		c.padding = strings.Repeat("x", 1<<20)
		write(12) // for which there are two segments
		c.padding = " "
		for range 60 {
			write(1)
		}
		slow.upload.Store(0)
		time.Sleep(time.Minute)
		c.requireTimes()
	})
}

// TestSpoolOnFailingDisk: a member whose spool cannot be written says so, and does not upload one
// full snapshot after the other.
func TestSpoolOnFailingDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.now, c.padding = time.Now(), " "
		m := c.addMember(true)
		defer c.run()()
		time.Sleep(50 * time.Millisecond)
		load := func(d time.Duration) {
			for range d / (100 * time.Millisecond) {
				c.write(1)
				time.Sleep(100 * time.Millisecond)
			}
		}
		load(20 * time.Second)
		m.files.InjectFaults(func(op crashfs.Op, name string) error {
			if strings.HasSuffix(name, ".log") && (op == crashfs.OpWrite || op == crashfs.OpCreate) {
				return syscall.EIO
			}
			return nil
		})
		for range 6 {
			load(30 * time.Second)
		}
		require.LessOrEqual(t, len(c.catalog().Timelines[0].Fulls), 3)
	})
}

// hungTarget is a directory on a file server that is gone: calls return when it is back, whatever
// their context says.
type hungTarget struct {
	archive.Target
	back  chan struct{}
	calls atomic.Int32
}

func (h *hungTarget) wait() {
	h.calls.Add(1)
	<-h.back
}

func (h *hungTarget) List(ctx context.Context, prefix, after string, fn func(archive.Object) error) error {
	h.wait()
	return h.Target.List(ctx, prefix, after, fn)
}

func (h *hungTarget) Create(ctx context.Context, name string, r io.Reader) error {
	h.wait()
	return h.Target.Create(ctx, name, r)
}

// TestHungTarget: with a target that never answers the member says so, archives elsewhere when it
// is told to, and stops.
func TestHungTarget(t *testing.T) {
	for _, hangs := range []string{"open", "create directory", "list"} {
		synctest.Test(t, func(t *testing.T) {
			c := newCluster(t)
			c.now = time.Now()
			m := c.addMember(true)
			hung := &hungTarget{Target: newMemoryTarget(), back: make(chan struct{})}
			defer close(hung.back)
			var settings atomic.Pointer[live.Backup]
			settings.Store(&live.Backup{To: "hung", FullEvery: time.Hour})
			m.archiver.Settings = settings.Load
			m.archiver.OpenTarget = func(b *live.Backup) (archive.Target, error) {
				if b.To != "hung" {
					return c.target, nil
				}
				if hangs == "open" {
					hung.wait()
				}
				return hung, nil
			}
			m.archiver.CreateTarget = func(b *live.Backup) error {
				if b.To == "hung" && hangs == "create directory" {
					hung.wait()
				}
				return nil
			}
			c.write(5)
			stop := c.run()
			time.Sleep(10 * time.Second)
			require.Contains(t, m.archiver.Status(time.Now()).Error, "has not answered for 5s", hangs)
			time.Sleep(10 * time.Minute)
			require.Contains(t, m.archiver.Status(time.Now()).Error, "has not answered for 1m0s", hangs)
			require.EqualValues(t, 1, hung.calls.Load(), hangs)

			settings.Store(&live.Backup{To: "other", FullEvery: time.Hour})
			time.Sleep(2 * time.Minute)
			require.Empty(t, m.archiver.Status(time.Now()).Error, hangs)
			synctest.Wait()
			c.requireArchived(1, 1)

			settings.Store(&live.Backup{To: "hung", FullEvery: time.Hour})
			time.Sleep(10 * time.Second)
			began := time.Now()
			stop()
			require.LessOrEqual(t, time.Since(began), 5*time.Second, hangs)
		})
	}
}

// TestEndedWhileWaiting answers a request for a full snapshot when the backup ends meanwhile.
func TestEndedWhileWaiting(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		m := c.addMember(true)
		c.write(5)
		hung := &hungTarget{Target: c.target, back: make(chan struct{})}
		defer close(hung.back)
		m.archiver.OpenTarget = func(*live.Backup) (archive.Target, error) { return hung, nil }
		stop := c.run()
		answer := make(chan error, 1)
		go func() {
			_, err := m.archiver.TakeFull(t.Context())
			answer <- err
		}()
		time.Sleep(10 * time.Second)
		stop()
		require.ErrorIs(t, <-answer, errEnded)
	})
}
