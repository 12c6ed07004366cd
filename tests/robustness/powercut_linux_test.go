package robustness

import (
	"context"
	"flag"
	"fmt"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/tests/harness"
	"github.com/dolmen-io/dolmen/tests/harness/proc/loopdisk"
	"github.com/dolmen-io/dolmen/tests/harness/site"
)

var powerCuts = flag.Int("power-cuts", 8, "rounds of TestPowerCuts for each file system and way to write the log")

// powerCutLoads take turns. The log writes zeros ahead according to its rate, and a record above
// 256 KiB takes several writes.
var powerCutLoads = []roundLoad{
	{maxWrites: 1500},
	{maxWrites: 200, pause: 40 * time.Millisecond},
	{maxWrites: 1500, hasLargeValues: true},
	{maxWrites: 200, pause: 40 * time.Millisecond, hasLargeValues: true},
}

// TestPowerCuts is TestKillUnderLoad on real file systems that lose all unsynced data at each kill.
func TestPowerCuts(t *testing.T) {
	if testing.Short() {
		t.Skip("power cuts take a minute")
	}
	site.WithOwnMounts(t, func(bool) {
		for _, fileSystem := range []loopdisk.FileSystem{loopdisk.Ext4, loopdisk.XFS} {
			for _, way := range []string{"--wal-thread=true", "--wal-thread=false"} {
				t.Run(fmt.Sprint(fileSystem, " ", way), func(t *testing.T) {
					s := startOnLoopDisk(t, mountLoopDisk(t, fileSystem), way)
					s.runRounds(*powerCuts, powerCutLoads...)
				})
			}
			t.Run(fmt.Sprint(fileSystem, " loses writes without fsync"), func(t *testing.T) {
				testLossWithoutFsync(t, mountLoopDisk(t, fileSystem))
			})
		}
	})
}

// testLossWithoutFsync is the control: the cut loses unsynced writes, and the check notices that.
func testLossWithoutFsync(t *testing.T, disk *loopdisk.Disk) {
	s := startOnLoopDisk(t, disk, "--unsafe-no-fsync")
	require.NoError(t, disk.Sync()) // the member must be able to start again

	j := newRoundJournal(200)
	s.load(0, roundLoad{}, j)
	s.server.Restart()

	ctx, cancel := context.WithTimeout(t.Context(), killDeadline)
	defer cancel()
	h := s.readHistory(ctx)
	isLost := func(w write) bool { return w.revision > h.current }
	require.True(t, slices.ContainsFunc(j.mu.writes, isLost), "no acknowledged write is lost")
	require.NotEmpty(t, checkHistory(h, j.mu.writes))
	t.Logf("%d writes were acknowledged, and %d are left", j.mu.acks, h.current-h.after)
}

// startOnLoopDisk starts a server whose disk loses power just before each kill under load.
func startOnLoopDisk(t *testing.T, disk *loopdisk.Disk, args ...string) *killedServer {
	s := startKilledServer(t, harness.Dolmen, harness.Options{DataDir: filepath.Join(disk.Dir, "data"), Args: args})
	s.cutPower = func() {
		require.NoError(t, disk.CutPower())
		s.server.Kill()
		require.NoError(t, disk.Unmount())
		require.NoError(t, disk.Mount())
	}
	return s
}

// mountLoopDisk returns a new file system, or skips the test. Call it inside site.WithOwnMounts and
// before a member starts, so that the member is killed before the unmount.
func mountLoopDisk(t *testing.T, fileSystem loopdisk.FileSystem) *loopdisk.Disk {
	t.Helper()
	if !site.HasRootMounts() {
		t.Skip("only root can mount a loop device")
	}
	if err := fileSystem.Check(); err != nil {
		t.Skipf("this machine cannot create %s on a loop device: %v", fileSystem, err)
	}

	disk, err := loopdisk.New(t.TempDir(), fileSystem)
	require.NoError(t, err)
	t.Cleanup(func() { assert.NoError(t, disk.Unmount()) })
	return disk
}
