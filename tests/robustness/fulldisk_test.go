package robustness

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/dolmen-io/dolmen/tests/harness"
	"github.com/dolmen-io/dolmen/tests/harness/site"
)

// ownDiskSize is room for what a member wants to keep free for writes, 192 MiB, and for the log and
// the engine of a test.
const ownDiskSize = 1 << 30

// withOwnDisks is site.WithOwnMounts. f gets the size of the file systems that members may have to
// themselves, or 0 if they can have none.
func withOwnDisks(t *testing.T, f func(size int64)) {
	t.Helper()
	site.WithOwnMounts(t, func(canMount bool) {
		if canMount {
			f(ownDiskSize)
		} else {
			f(0)
		}
	})
}

const probeKey = "probe"

// TestFullDisk fills the disk of the leader, to the last byte, and then that of another member. One
// full disk takes nothing from clients that know all members. Without room on a majority, writes
// are refused with etcd's error, and all other requests are served. No member stops, and when there
// is space again, all accept writes.
func TestFullDisk(t *testing.T) {
	withOwnDisks(t, func(size int64) {
		if size == 0 {
			t.Skip("members need file systems of their own, for which this system lets a process mount none")
		}
		t.Run("dolmen", func(t *testing.T) {
			testFullDisks(t, newTestCluster(t, clusterOptions{
				kind:     harness.Dolmen,
				members:  3,
				seed:     *seed,
				diskSize: size,
			}))
		})
		t.Run("etcd", func(t *testing.T) {
			testFullDiskOfEtcd(newTestCluster(t, clusterOptions{
				kind:     harness.Etcd,
				members:  3,
				seed:     *seed,
				diskSize: size,
			}))
		})
	})
}

func testFullDisks(t *testing.T, w *testCluster) {
	defer w.logProgress()()
	w.startLoad()
	w.awaitWrites(100)
	first := w.awaitLeader()
	w.fillDisk(first, nearlyFull)
	w.eventually("another member leads", func(context.Context) error {
		if leader := w.findLeader(); leader < 0 || leader == first {
			return fmt.Errorf("the leader is %d", leader)
		}
		return nil
	})
	w.eventually("a nearly full member takes writes", w.takesWrites(first))

	w.fillDisk(first, 0)
	w.eventually("a full member forwards writes", func(ctx context.Context) error {
		if !strings.Contains(w.cluster.Members[first].Log(), "forwards the requests of its clients") {
			return errors.New("it has not logged that it forwards")
		}
		return w.takesWrites(first)(ctx)
	})
	w.awaitWrites(500) // through the others
	w.checkAlive()

	second := (first + 1) % len(w.cluster.Members)
	w.fillDisk(second, nearlyFull)
	for i := range w.cluster.Members {
		w.eventually(memberName(i)+" refuses writes", w.refusesForRoom(i))
	}
	alarms, err := w.all.AlarmList(t.Context())
	require.NoError(t, err)
	require.Empty(t, alarms.Alarms, "the disks are full, not the quota")
	w.checkAlive()

	w.freeDisks(w.otherMembers(nil))
	for i := range w.cluster.Members {
		w.eventually(memberName(i)+" takes writes again", w.takesWrites(i))
	}
	w.awaitWrites(100)
	w.checkAlive()
	w.runFinalChecks()
}

// testFullDiskOfEtcd: a member of etcd whose disk is full ends, and the others go on without it.
func testFullDiskOfEtcd(w *testCluster) {
	w.startLoad()
	w.awaitWrites(100)
	full := w.awaitLeader()
	w.eventually("the member ends", func(context.Context) error {
		if _, ended := w.cluster.Members[full].Died(); !ended {
			// it writes at the same time
			return cmp.Or(fillDisk(w.cluster.Members[full].DataDir, 0), errors.New("it runs"))
		}
		return nil
	})
	w.cluster.Members[full].Kill()
	w.awaitWrites(500)
	w.checkAlive()
}

func (t *testCluster) takesWrites(i int) func(context.Context) error {
	return func(ctx context.Context) error {
		_, err := t.etcds[i].Put(ctx, probeKey, ownValue)
		return err
	}
}

// refusesForRoom holds that a member refuses a write because a majority has no room, and that the
// cluster serves reads all the same.
func (t *testCluster) refusesForRoom(i int) func(context.Context) error {
	return func(ctx context.Context) error {
		switch _, err := t.etcds[i].Put(ctx, probeKey, ownValue); {
		case err == nil:
			return errors.New("a write was taken")
		case !errors.Is(err, rpctypes.ErrNoSpace):
			return fmt.Errorf("a write ended with %w", err)
		}
		if _, err := t.all.Get(ctx, probeKey); err != nil {
			return fmt.Errorf("a read ended with %w", err)
		}
		return nil
	}
}
