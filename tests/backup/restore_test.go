package backup

import (
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// TestRestore restores random revisions of a cluster whose members are killed again and again, and
// compares each with what a watch has told. Leases, users and roles are compared with those of live
// snapshots at the same raft entry.
func TestRestore(t *testing.T) {
	c := startCluster(t)
	rng := rand.New(rand.NewPCG(*seed, 0))
	var snapshots []*contents
	for began := time.Now(); ; {
		c.killMember(rng)
		snapshots = append(snapshots, c.saveSnapshot(rng.IntN(len(c.Members))))
		if time.Since(began) >= *length {
			break
		}
		if rng.IntN(4) == 0 {
			member := rng.IntN(len(c.Members))
			c.succeed(func() error { return c.takeFull(member) })
		}
	}
	last, timeline := c.finishLoad()
	t.Logf("%d revisions, %d members were killed", last, len(snapshots))

	for n := range *revisions {
		revision := 1 + rng.Int64N(last)
		if n == 0 {
			revision = last
		}
		p := c.requireRecorded(c.store.address(), revision)
		if n%10 == 0 {
			c.requireTime(p)
		}
	}
	for _, s := range snapshots {
		restored := c.fetch(c.store.address(), fmt.Sprintf("%s.%d.0", timeline, s.index))
		require.NoError(t, s.compareWith(restored.contents), "seed %d, entry %d", *seed, s.index)
	}
	_, err := c.run("backup", "verify", c.store.address(), "--scratch-dir="+t.TempDir())
	require.NoError(t, err)
}

// killMember kills a random member after some writes, and starts it again after others.
func (c *testCluster) killMember(rng *rand.Rand) {
	c.t.Helper()
	c.awaitProgress(100 + rng.Int64N(600))
	i := rng.IntN(len(c.Members))
	c.Members[i].Kill()
	c.awaitProgress(rng.Int64N(300))
	c.Restart(i)
}

// saveSnapshot saves a live snapshot of a member.
func (c *testCluster) saveSnapshot(i int) *contents {
	c.t.Helper()
	path := filepath.Join(c.t.TempDir(), "live.db")
	c.succeed(func() error {
		_, err := c.run("ctl", "snapshot", "save", path, "--endpoints="+c.Members[i].Endpoint(),
			"--user="+rootUser+":"+rootUser)
		return err
	})
	snapshot, err := readContents(path)
	require.NoError(c.t, err)
	return snapshot
}

// requireTime restores the time of a point. That state has all revisions of that time.
func (c *testCluster) requireTime(p *point) {
	c.t.Helper()
	if told := c.load.timeOf(p.Revision); !told.IsZero() { // the last ones are not recorded
		require.WithinDuration(c.t, told, p.Time, time.Minute, "revision %d", p.Revision)
	}
	same := c.fetch(c.store.address(), p.Time.Format(time.RFC3339Nano))
	require.GreaterOrEqual(c.t, same.Revision, p.Revision)
	require.False(c.t, same.Time.After(p.Time), "%v of revision %d is after %v of revision %d", same.Time,
		same.Revision, p.Time, p.Revision)
	require.NoError(c.t, c.recorder.compare(same.contents, same.Revision), "seed %d, time %v", *seed, p.Time)
}
