package machine

import (
	"context"
	"math"
	"os"
	"testing"
	"testing/fstest"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

const (
	meminfo = "MemTotal:       24538172 kB\nMemFree:        12345678 kB\n"
	total24 = 24538172 << 10
	unified = "30 23 0:26 / /sys/fs/cgroup rw,nosuid shared:4 - cgroup2 cgroup2 rw,nsdelegate\n"
	// Version 1 with the empty hierarchy of version 2 beside it, as systemd makes it.
	hybrid = "31 23 0:28 / /sys/fs/cgroup rw - tmpfs tmpfs rw,mode=755\n" +
		"32 31 0:29 / /sys/fs/cgroup/cpu rw,relatime - cgroup cgroup rw,cpu\n" +
		"35 31 0:32 / /sys/fs/cgroup/memory rw,relatime - cgroup cgroup rw,memory\n" +
		"41 31 0:38 / /sys/fs/cgroup/unified rw,relatime - cgroup2 cgroup2 rw\n"
)

func TestReadMemory(t *testing.T) {
	for _, test := range []struct {
		name  string
		files map[string]string
		want  Memory
	}{
		{"nothing", nil, Memory{}},
		{"no groups", map[string]string{"proc/meminfo": meminfo}, Memory{Total: total24}},
		{"not a number", map[string]string{"proc/meminfo": "MemTotal: x kB\nMemTotal: 9223372036854775807 kB\n"},
			Memory{}},
		{"a service", map[string]string{
			"proc/meminfo":        meminfo,
			"proc/self/mountinfo": unified,
			"proc/self/cgroup":    "0::/system.slice/dolmen.service\n",
			"sys/fs/cgroup/system.slice/dolmen.service/memory.max": "4294967296\n",
		}, Memory{Total: total24, Limit: 4 << 30}},
		{"the group above", map[string]string{
			"proc/meminfo": meminfo, "proc/self/mountinfo": unified, "proc/self/cgroup": "0::/a/b\n",
			"sys/fs/cgroup/a/memory.max": "1073741824\n", "sys/fs/cgroup/a/b/memory.max": "2147483648\n",
		}, Memory{Total: total24, Limit: 1 << 30}},
		{"a limit that slows down", map[string]string{
			"proc/meminfo": meminfo, "proc/self/mountinfo": unified, "proc/self/cgroup": "0::/a\n",
			"sys/fs/cgroup/a/memory.max": "2147483648\n", "sys/fs/cgroup/a/memory.high": "1073741824\n",
		}, Memory{Total: total24, Limit: 1 << 30}},
		{"another group", map[string]string{
			"proc/meminfo": meminfo, "proc/self/mountinfo": unified, "proc/self/cgroup": "0::/a\n",
			"sys/fs/cgroup/b/memory.max": "1073741824\n",
		}, Memory{Total: total24}},
		{"max", map[string]string{
			"proc/meminfo": meminfo, "proc/self/mountinfo": unified, "proc/self/cgroup": "0::/a\n",
			"sys/fs/cgroup/a/memory.max": "max\n",
		}, Memory{Total: total24}},
		{"more than the machine has", map[string]string{
			"proc/meminfo": meminfo, "proc/self/mountinfo": unified, "proc/self/cgroup": "0::/a\n",
			"sys/fs/cgroup/a/memory.max": "109951162777600\n",
		}, Memory{Total: total24}},
		{"a container with a namespace", map[string]string{
			"proc/meminfo": meminfo, "proc/self/cgroup": "0::/\n",
			"proc/self/mountinfo":      "50 40 0:26 / /sys/fs/cgroup ro - cgroup2 cgroup rw\n",
			"sys/fs/cgroup/memory.max": "536870912\n",
		}, Memory{Total: total24, Limit: 512 << 20}},
		{"version 1", map[string]string{
			"proc/meminfo":        meminfo,
			"proc/self/mountinfo": hybrid,
			"proc/self/cgroup":    "4:memory:/x/y\n1:cpu:/\n0::/z\n",
			"sys/fs/cgroup/memory/memory.limit_in_bytes":     "9223372036854771712\n",
			"sys/fs/cgroup/memory/x/y/memory.limit_in_bytes": "1073741824\n",
			"sys/fs/cgroup/cpu/x/y/memory.limit_in_bytes":    "1\n",
		}, Memory{Total: total24, Limit: 1 << 30}},
		{"version 1 without a limit", map[string]string{
			"proc/meminfo": meminfo, "proc/self/mountinfo": hybrid, "proc/self/cgroup": "4:memory:/\n",
			"sys/fs/cgroup/memory/memory.limit_in_bytes": "9223372036854771712\n",
		}, Memory{Total: total24}},
		{"version 1 in a container without a namespace", map[string]string{
			"proc/meminfo": meminfo, "proc/self/cgroup": "4:cpu,memory:/docker/1234/sub\n",
			"proc/self/mountinfo":                                 "60 40 0:32 /docker/1234 /sys/fs/cgroup/memory\\040here ro - cgroup cgroup rw,cpu,memory\n",
			"sys/fs/cgroup/memory here/memory.limit_in_bytes":     "1073741824\n",
			"sys/fs/cgroup/memory here/sub/memory.limit_in_bytes": "536870912\n",
		}, Memory{Total: total24, Limit: 512 << 20}},
		{"version 1 with a limit on a group that the container cannot see", map[string]string{
			"proc/meminfo": meminfo, "proc/self/cgroup": "4:memory:/ecs/task/1234\n",
			"proc/self/mountinfo":                        "60 40 0:32 /ecs/task/1234 /sys/fs/cgroup/memory ro - cgroup cgroup rw,memory\n",
			"sys/fs/cgroup/memory/memory.limit_in_bytes": "9223372036854771712\n",
			"sys/fs/cgroup/memory/memory.stat":           "cache 4096\nhierarchical_memory_limit 536870912\nhierarchical_memsw_limit 1\n",
		}, Memory{Total: total24, Limit: 512 << 20}},
		{"a mount of a group beside", map[string]string{
			"proc/meminfo": meminfo, "proc/self/cgroup": "0::/../other\n",
			"proc/self/mountinfo":      "60 40 0:32 /docker/12 /sys/fs/cgroup ro - cgroup2 cgroup rw\nnonsense\n60 40 - cgroup\n",
			"sys/fs/cgroup/memory.max": "1073741824\n",
		}, Memory{Total: total24, Limit: 1 << 30}},
		{"the machine's memory unknown", map[string]string{
			"proc/self/mountinfo":        unified,
			"proc/self/cgroup":           "nonsense\n0::/a\n",
			"sys/fs/cgroup/a/memory.max": "1073741824\n",
		}, Memory{Limit: 1 << 30}},
	} {
		t.Run(test.name, func(t *testing.T) {
			root := fstest.MapFS{}
			for name, content := range test.files {
				root[name] = &fstest.MapFile{Data: []byte(content)}
			}
			require.Equal(t, test.want, ReadMemory(root))
		})
	}
}

func TestAvailable(t *testing.T) {
	require.EqualValues(t, 1, Memory{Total: 2, Limit: 1}.Available())
	require.EqualValues(t, 2, Memory{Total: 2}.Available())
	require.Zero(t, Memory{}.Available())
}

// TestReadMemoryHere reads the files of a real system. Unlike those of a copy, some are symbolic
// links or have the size 0.
func TestReadMemoryHere(t *testing.T) {
	if _, err := os.Stat("/proc/meminfo"); err == nil {
		require.Greater(t, ReadMemory(os.DirFS("/")).Available(), int64(1<<20))
	}
}

func TestReadFreeMemory(t *testing.T) {
	const available = "MemAvailable:   1048576 kB\n"
	for _, test := range []struct {
		name  string
		files map[string]string
		want  int64
	}{
		{"nothing", nil, math.MaxInt64},
		{"a machine", map[string]string{"proc/meminfo": meminfo + available}, 1 << 30},
		{"a group without a limit", map[string]string{
			"proc/meminfo": available, "proc/self/mountinfo": unified, "proc/self/cgroup": "0::/a\n",
			"sys/fs/cgroup/a/memory.max": "max\n", "sys/fs/cgroup/a/memory.current": "100\n",
		}, 1 << 30},
		{"cached files", map[string]string{
			"proc/meminfo": available, "proc/self/mountinfo": unified, "proc/self/cgroup": "0::/a\n",
			"sys/fs/cgroup/a/memory.max": "1000\n", "sys/fs/cgroup/a/memory.current": "900\n",
			"sys/fs/cgroup/a/memory.stat": "anon 500\nfile 400\ninactive_file 200\nactive_file 100\n",
		}, 400},
		{"the group above", map[string]string{
			"proc/self/mountinfo": unified, "proc/self/cgroup": "0::/a/b\n",
			"sys/fs/cgroup/a/memory.max": "1000\n", "sys/fs/cgroup/a/memory.current": "900\n",
			"sys/fs/cgroup/a/b/memory.max": "1000\n", "sys/fs/cgroup/a/b/memory.current": "300\n",
			"sys/fs/cgroup/a/memory.stat": "inactive_file 0\n",
		}, 100},
		{"a group that does not report its cached files", map[string]string{
			"proc/self/mountinfo": unified, "proc/self/cgroup": "0::/a\n",
			"sys/fs/cgroup/a/memory.max": "1000\n", "sys/fs/cgroup/a/memory.current": "1000\n",
		}, 1000},
		{"version 1", map[string]string{
			"proc/self/mountinfo": hybrid, "proc/self/cgroup": "4:memory:/x\n0::/z\n",
			"sys/fs/cgroup/memory/x/memory.limit_in_bytes": "1000\n",
			"sys/fs/cgroup/memory/x/memory.usage_in_bytes": "700\n",
			"sys/fs/cgroup/memory/x/memory.stat":           "inactive_file 1\ntotal_inactive_file 100\n",
		}, 400},
	} {
		t.Run(test.name, func(t *testing.T) {
			root := fstest.MapFS{}
			for name, content := range test.files {
				root[name] = &fstest.MapFile{Data: []byte(content)}
			}
			require.Equal(t, test.want, ReadFreeMemory(root))
		})
	}
}

// TestCollector: many requests for garbage collections share few, which take a tenth of the time.
func TestCollector(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		runs := 0
		c := newCollector(func() {
			runs++
			time.Sleep(time.Second)
		})
		begin := time.Now()
		require.NoError(t, c.collect(t.Context()))
		require.Equal(t, time.Second, time.Since(begin), "the first one does not wait")
		gone, cancel := context.WithCancel(t.Context())
		ended := make(chan error, 2)
		for range cap(ended) { // one waits for the end of the pause, and one for the other
			go func() { ended <- c.collect(gone) }()
		}
		synctest.Wait()
		cancel()
		require.ErrorIs(t, <-ended, context.Canceled)
		require.ErrorIs(t, <-ended, context.Canceled)
		require.Equal(t, time.Second, time.Since(begin), "requests that have ended do not wait")
		for range 1000 {
			go func() { _ = c.collect(t.Context()) }()
		}
		synctest.Wait()
		require.Equal(t, 1, runs)
		require.NoError(t, c.collect(t.Context()))
		synctest.Wait()
		require.Equal(t, 2, runs)
		require.Equal(t, 11*time.Second, time.Since(begin))
	})
}

func TestSpareMemory(t *testing.T) {
	has := goMemory{used: 300 << 20, unused: 50 << 20}
	root := fstest.MapFS{"proc/meminfo": {Data: []byte("MemAvailable:    102400 kB\n")}}
	require.EqualValues(t, 150<<20*3/4, readSpareMemory(root, has, math.MaxInt64),
		"what the machine has, and what Go has not returned")
	require.EqualValues(t, 100<<20*3/4, readSpareMemory(root, has, 400<<20), "the soft limit")
	require.Zero(t, readSpareMemory(root, has, 200<<20))
	require.Greater(t, readSpareMemory(fstest.MapFS{}, has, math.MaxInt64), int64(1<<62), "nothing is known")

	before, err := SpareMemory(t.Context(), true)
	require.NoError(t, err)
	require.Positive(t, before)
	held := make([]byte, 64<<20)
	require.Less(t, readSpareMemory(fstest.MapFS{}, readGoMemory(), 1<<40), int64((1<<40-64<<20)*3/4))
	held[0] = 1
}
