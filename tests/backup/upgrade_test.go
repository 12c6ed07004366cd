//go:build outages

package backup

import (
	"context"
	"math/rand/v2"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// TestRollingUpgrade replaces members of the last release one by one, and then the new ones by
// those. The clock of one is wrong, and it archives in turns with the others. The archive has one
// cluster without a gap, and nothing of it is removed.
func TestRollingUpgrade(t *testing.T) {
	current := buildWithClock(t, sourceDir, "dolmen-clock")
	before := buildWithClock(t, harness.CheckOut(t, harness.LatestRelease), "dolmen-earlier")
	t.Setenv("DOLMEN_BINARY", current)
	c := launchCluster(t, harness.ClusterOptions{Options: harness.Options{Program: before}, Launcher: launchWithClock})
	rng := rand.New(rand.NewPCG(*seed, 0))
	var objects []string
	for _, program := range []string{current, before} {
		for i, m := range c.Members {
			m.Stop()
			m.SetProgram(program)
			c.Restart(i)
			for _, writer := range []int{0, 1 + rng.IntN(len(c.Members)-1)} {
				c.haveArchived(writer)
			}
			objects = append(objects, c.listObjects()...)
		}
	}
	last := c.finishInOneCluster()
	for _, name := range objects {
		require.FileExists(t, name)
	}
	for range *revisions {
		c.requireRecorded(c.store.address(), 1+rng.Int64N(last))
	}
	_, err := c.run("backup", "verify", c.store.address(), "--scratch-dir="+t.TempDir())
	require.NoError(t, err)
}

// haveArchived has a member lead, and returns when it has archived something.
func (c *testCluster) haveArchived(member int) {
	c.t.Helper()
	to, err := connect(rootUser, c.Members[member].Endpoint())
	require.NoError(c.t, err)
	defer to.Close()
	c.succeed(func() error {
		ctx, cancel := context.WithTimeout(c.t.Context(), requestTimeout)
		defer cancel()
		status, err := to.Status(ctx, to.Endpoints()[0])
		if err != nil || status.Leader == status.Header.MemberId {
			return err
		}
		for _, m := range c.Members {
			from, err := connect(rootUser, m.Endpoint())
			if err != nil {
				return err
			}
			_, err = from.MoveLeader(ctx, status.Header.MemberId)
			if from.Close(); err == nil {
				break
			}
		}
		return rpctypes.ErrNotLeader // until the member says that it leads
	})
	require.Eventually(c.t, func() bool { return c.findWriter() == member }, patience, time.Second, "member %d", member)
	c.awaitProgress(100)
}

// listObjects returns the names of the files that the archive has.
func (c *testCluster) listObjects() (names []string) {
	c.t.Helper()
	require.NoError(c.t,
		filepath.WalkDir(filepath.Join(c.store.files(), "lines"), func(path string, d os.DirEntry, err error) error {
			if err == nil && d.Type().IsRegular() && filepath.Ext(path) != ".tmp" {
				names = append(names, path)
			}
			return err
		}))
	return names
}

// finishInOneCluster ends the load, and returns the last revision when that can be restored. The
// archive has a single cluster without a gap.
func (c *testCluster) finishInOneCluster() (last int64) {
	c.t.Helper()
	c.endLoad()
	c.succeed(func() error {
		ctx, cancel := context.WithTimeout(c.t.Context(), requestTimeout)
		defer cancel()
		put, err := c.load.root.Put(ctx, "the last key", "")
		if err == nil {
			last = put.Header.Revision
		}
		return err
	})
	c.awaitRecorded(last)
	var timelines []archivedTimeline
	require.Eventually(c.t, func() bool {
		var err error
		timelines, err = c.list(c.store.address())
		if err != nil {
			return false
		}
		// A full snapshot can arrive a moment before the segment that leads to it.
		newest := timelines[len(timelines)-1:]
		return findArchived(newest) >= last && len(newest[0].Gaps) == 0
	}, patience, time.Second, "the last revision must be archived, without a gap")
	for _, l := range timelines {
		c.t.Logf("%+v", l)
		require.Equal(c.t, timelines[0].Cluster, l.Cluster)
		require.Empty(c.t, l.Gaps)
	}
	return last
}
