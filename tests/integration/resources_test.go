package integration

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sys/unix"

	"github.com/dolmen-io/dolmen/tests/harness"
	"github.com/dolmen-io/dolmen/tests/harness/site"
)

// TestLimitsOfProcess lowers limits of a running member to just above its use. dolmen status warns
// of each.
func TestLimitsOfProcess(t *testing.T) {
	t.Parallel()
	// Otherwise glibc reserves 64 MiB for each new thread, and the member could exceed its limit.
	c, o := startAlone(t, harness.ClusterOptions{Options: harness.Options{Env: []string{"MALLOC_ARENA_MAX=1"}}})
	pid := c.Members[0].Pid()
	statm, err := os.ReadFile(fmt.Sprintf("/proc/%d/statm", pid))
	require.NoError(t, err)
	var pages uint64
	_, err = fmt.Sscan(string(statm), &pages)
	require.NoError(t, err)

	for _, limit := range []struct {
		resource int
		value    uint64
		sentence string
	}{
		{unix.RLIMIT_AS, pages * uint64(os.Getpagesize()) / 100 * 109, "Member m0 has nearly reached the limit"},
		{unix.RLIMIT_FSIZE, 100 << 20, "The files of member m0 may outgrow"},
	} {
		var before unix.Rlimit
		require.NoError(t, unix.Prlimit(pid, limit.resource, nil, &before))
		require.NoError(t, unix.Prlimit(pid, limit.resource, &unix.Rlimit{Cur: limit.value, Max: before.Max}, nil))
		o.solve(limit.sentence, func() { require.NoError(t, unix.Prlimit(pid, limit.resource, &before, nil)) })
	}
}

// TestNoNewFiles: a member whose volume permits no new files refuses writes as on a full disk, and
// takes them again afterwards.
func TestNoNewFiles(t *testing.T) {
	site.WithOwnMounts(t, func(canMount bool) {
		if !canMount {
			t.Skip(noMounts)
		}
		dir := t.TempDir()
		require.NoError(t, unix.Mount("none", dir, "tmpfs", 0, "size=64m,nr_inodes=400"))
		t.Cleanup(func() { require.NoError(t, unix.Unmount(dir, unix.MNT_DETACH)) })
		c, o := startAlone(t, harness.ClusterOptions{Options: harness.Options{Args: []string{"--data-dir=" + dir}}})
		kv := pb.NewKVClient(c.Members[0].Dial())
		put := func() error {
			_, err := kv.Put(t.Context(), &pb.PutRequest{Key: []byte("k")})
			return err
		}
		// A member publishes the state of its disk a moment before it acts on it.
		await := func(check func(*assert.CollectT)) {
			require.EventuallyWithT(t, check, memberPatience, 100*time.Millisecond)
		}

		others := filepath.Join(dir, "others")
		require.NoError(t, os.Mkdir(others, 0o700))
		for i := 0; os.WriteFile(filepath.Join(others, fmt.Sprint(i)), nil, 0o600) == nil; {
			i++
		}
		o.solve("The disk of member m0 has few inodes left", func() {
			await(func(t *assert.CollectT) { require.ErrorContains(t, put(), "space exceeded") })
			require.NoError(t, os.RemoveAll(others))
		})
		await(func(t *assert.CollectT) { require.NoError(t, put()) })

		// A read-only mount above the engine's directory leaves its open files as they are.
		engine := filepath.Join(dir, "member", "engine")
		require.NoError(t, unix.Mount(engine, engine, "", unix.MS_BIND, ""))
		require.NoError(t, unix.Mount("", engine, "", unix.MS_BIND|unix.MS_REMOUNT|unix.MS_RDONLY, ""))
		o.solve("Member m0 cannot create files", func() {
			await(func(t *assert.CollectT) { require.Error(t, put()) })
			require.NoError(t, unix.Unmount(engine, unix.MNT_DETACH))
		})
		await(func(t *assert.CollectT) { require.NoError(t, put()) })
	})
}
