package machine

import (
	"os"
	"runtime"
	"testing"
	"testing/fstest"
	"time"

	"github.com/stretchr/testify/require"
)

// cpuGroups returns a system in whose groups /a/b the process runs. files are named by their paths
// below /sys/fs/cgroup.
func cpuGroups(mounts string, files map[string]string) fstest.MapFS {
	root := fstest.MapFS{
		"proc/self/mountinfo": {Data: []byte(mounts)},
		"proc/self/cgroup":    {Data: []byte("1:cpu,cpuacct:/a/b\n0::/a/b\n")},
	}
	for name, content := range files {
		root["sys/fs/cgroup/"+name] = &fstest.MapFile{Data: []byte(content)}
	}
	return root
}

func TestReadThrottling(t *testing.T) {
	for _, test := range []struct {
		name, mounts       string
		files              map[string]string
		throttled, periods int64
	}{
		{"no groups", "", nil, 0, 0},
		{"no quota", unified, map[string]string{"a/b/cpu.stat": "usage_usec 5\nuser_usec 4\n"}, 0, 0},
		{"version 1", hybrid, map[string]string{
			"cpu/a/b/cpu.stat": "nr_periods 100\nnr_throttled 30\nthrottled_time 999\n",
			"cpu/cpu.stat":     "nr_periods 0\nnr_throttled 0\nthrottled_time 0\n",
		}, 30, 100},
		{"version 2, with a quota above too", unified, map[string]string{
			"a/b/cpu.stat": "usage_usec 5\nnr_periods 100\nnr_throttled 30\nthrottled_usec 999\n",
			"a/cpu.stat":   "usage_usec 5\nnr_periods 101\nnr_throttled 7\nthrottled_usec 999\n",
			"c/cpu.stat":   "usage_usec 5\nnr_periods 500\nnr_throttled 500\nthrottled_usec 999\n",
		}, 37, 101},
	} {
		t.Run(test.name, func(t *testing.T) {
			throttled, periods := ReadThrottling(cpuGroups(test.mounts, test.files))
			require.Equal(t, test.throttled, throttled)
			require.Equal(t, test.periods, periods)
		})
	}
}

func TestReadQuota(t *testing.T) {
	for _, test := range []struct {
		name, mounts string
		files        map[string]string
		want         Quota
	}{
		{"no groups", "", nil, Quota{}},
		{"version 1", hybrid, map[string]string{
			"cpu/a/b/cpu.cfs_quota_us": "-1\n", "cpu/a/b/cpu.cfs_period_us": "100000\n",
			"cpu/a/cpu.cfs_quota_us": "25000\n", "cpu/a/cpu.cfs_period_us": "50000\n",
		}, Quota{0.5, 50 * time.Millisecond}},
		{"version 2", unified, map[string]string{
			"a/b/cpu.max": "150000 100000\n", "a/cpu.max": "200000 100000\n", "cpu.max": "max 100000\n",
		}, Quota{1.5, 100 * time.Millisecond}},
		{"all processors", unified, map[string]string{"a/b/cpu.max": "400000 100000\n"}, Quota{}},
	} {
		t.Run(test.name, func(t *testing.T) {
			require.Equal(t, test.want, ReadQuota(cpuGroups(test.mounts, test.files), 4))
		})
	}
}

func TestReadCPUTimeOf(t *testing.T) {
	if runtime.GOOS != "linux" {
		t.Skip("only Linux has this clock")
	}
	before, own := ReadCPUTime(), ReadCPUTimeOf(os.Getpid())
	require.Positive(t, before)
	require.GreaterOrEqual(t, own, before)
	require.LessOrEqual(t, own, ReadCPUTime()+time.Millisecond)
}
