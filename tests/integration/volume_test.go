package integration

import (
	"bytes"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/tests/harness"
	"github.com/dolmen-io/dolmen/tests/harness/site"
)

// noMounts is the reason for skipping a test that needs a volume of its own.
const noMounts = "this system gives a process no mounts of its own"

// mountVolume returns a file system in memory that lasts until the test ends. If the system gives a
// process no mounts of its own, it returns an ordinary directory and false.
func mountVolume(t *testing.T, kind, size string) (dir string, mounted bool) {
	dir = t.TempDir()
	holder, err := site.OwnMounts.Hold(`mount -t "$1" -o "size=$2" none "$0"`, dir, kind, size)
	if err != nil {
		t.Log("using an ordinary directory, this system gives a process no mounts of its own:", err)
		return dir, false
	}
	t.Cleanup(holder.Kill)
	return fmt.Sprintf("/proc/%d/root%s", holder.Pid(), dir), true
}

// TestVolumeWithoutSize: a member and its tools work on a volume that reports no size.
func TestVolumeWithoutSize(t *testing.T) {
	t.Parallel()
	for _, kind := range []string{"ramfs", "tmpfs"} {
		t.Run(kind, func(t *testing.T) {
			dir, mounted := mountVolume(t, kind, "0")
			server := harness.Start(t, harness.Dolmen, harness.Options{DataDir: filepath.Join(dir, "data")})
			_, err := pb.NewKVClient(server.Dial()).Put(t.Context(), &pb.PutRequest{Key: []byte("key")})
			require.NoError(t, err)

			resp, err := server.HTTPClient().Get(server.URL() + "/metrics")
			require.NoError(t, err)
			defer resp.Body.Close()
			metrics, err := io.ReadAll(resp.Body)
			require.NoError(t, err)
			require.Equal(t, mounted, bytes.Contains(metrics, []byte("dolmen_disk_free_bytes NaN")))

			snapshot := filepath.Join(dir, "snapshot")
			for _, args := range [][]string{
				{"ctl", "--endpoints", server.URL(), "snapshot", "save", snapshot},
				{"snapshot", "restore", snapshot, "--data-dir", filepath.Join(dir, "restored")},
			} {
				report, status := runTool(t, args...)
				require.Zero(t, status, report)
			}
		})
	}
}

// TestObsoleteFilesAfterRestart: a restarted member frees the files that its last run has retained,
// whether the volume fills before or after the start.
func TestObsoleteFilesAfterRestart(t *testing.T) {
	// Pebble must write to open. The memory engine frees nothing here that would allow a flush.
	for engine, fillsFirst := range map[string]bool{"pebble": true, "memory": false} {
		t.Run(engine, func(t *testing.T) {
			const volumeBytes, puts = 64 << 20, 100 // a segment has 4 MiB
			dir, mounted := mountVolume(t, "tmpfs", fmt.Sprint(volumeBytes))
			if !mounted {
				t.Skip(noMounts)
			}
			server := harness.Start(t, harness.Dolmen, harness.Options{
				Engine: engine, DataDir: filepath.Join(dir, "data"),
				Args: []string{"--max-wals=1", "--snapshot-count=10"},
			})
			kv := pb.NewKVClient(server.Dial())
			for i := range puts {
				_, err := kv.Put(t.Context(), newRandomPut(i, 55_000))
				require.NoError(t, err)
			}
			server.Stop()
			obsolete := filepath.Join(server.DataDir, "member", "wal", "0000000000000000-0000000000000000.wal")
			require.FileExists(t, obsolete)

			filler := filepath.Join(dir, "filler")
			if !fillsFirst {
				server.Restart()
			}
			require.ErrorIs(t, os.WriteFile(filler, make([]byte, volumeBytes), 0o600), syscall.ENOSPC)
			if fillsFirst {
				server.Restart()
			}

			require.Eventually(t, func() bool {
				_, err := os.Stat(obsolete)
				return os.IsNotExist(err)
			}, 30*time.Second, 10*time.Millisecond)
			resp, err := pb.NewKVClient(server.Dial()).Range(t.Context(),
				&pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
			require.NoError(t, err)
			require.Len(t, resp.Kvs, puts)
		})
	}
}

// TestStandbyFollowerWithSmallVolume: the leader begins no copy until each member has room for it.
func TestStandbyFollowerWithSmallVolume(t *testing.T) {
	dir, mounted := mountVolume(t, "tmpfs", "64m")
	if !mounted {
		t.Skip(noMounts)
	}
	source := harness.StartCluster(t, harness.Dolmen, 1, harness.ClusterOptions{})
	kv := pb.NewKVClient(source.Members[0].Dial())
	for i := range 60 {
		_, err := kv.Put(t.Context(), newRandomPut(i, 500_000))
		require.NoError(t, err)
	}

	// The members of a new standby are not ready before the copy, so they start without waiting.
	c := harness.StartCluster(t, harness.Dolmen, 3, harness.ClusterOptions{Election: 2 * time.Second})
	for _, m := range c.Members {
		m.Kill()
		m.DataDir = filepath.Join(t.TempDir(), "data")
		m.SetArgs("--standby-of=" + source.Members[0].Endpoint())
	}
	small := c.Members[2]
	small.DataDir = filepath.Join(dir, "data")
	awaitLine := func(text string, members ...*harness.Server) {
		hasLine := func(m *harness.Server) bool { return strings.Contains(m.Log(), text) }
		require.Eventually(t, func() bool { return slices.ContainsFunc(members, hasLine) },
			time.Minute, 100*time.Millisecond, text)
	}

	// The small member starts after the election, and before the copy.
	source.Pause(0)
	c.StartNoWait(0)
	c.StartNoWait(1)
	awaitLine("became leader", c.Members[:2]...)
	c.StartNoWait(2)
	awaitLine("peer became active", small)
	source.Resume(0)

	awaitLine("member m2 needs", c.Members[:2]...)
	last, died := small.Died()
	require.False(t, died, last)
}
