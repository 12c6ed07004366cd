package machine

import (
	"testing"
	"testing/fstest"

	"github.com/stretchr/testify/require"
)

func TestReadUsedShares(t *testing.T) {
	root := fstest.MapFS{}
	require.Empty(t, ReadUsedShares(root, 100))

	for name, text := range map[string]string{
		"proc/meminfo":     "MemTotal: 1000 kB\nMemAvailable: 50 kB\n",
		"proc/self/status": "VmSize:\t 3 kB\nThreads:\t10\n",
		"proc/self/stat":   "7 (a (b) c) S 1 7 7 0 -1 4194560 1 0 0 0 4000 2050 0 0 20 0 10\n",
		"proc/self/limits": "Max cpu time  50  100  seconds\nMax file size  400  unlimited  bytes\n" +
			"Max processes  100  100  processes\nMax address space  4096  unlimited  bytes\n",
		"proc/sys/fs/file-nr":            "20\t0\t100\n",
		"proc/self/cgroup":               "0::/a/b\n",
		"proc/self/mountinfo":            "1 0 0:1 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw\n",
		"sys/fs/cgroup/a/b/pids.current": "10\n",
		"sys/fs/cgroup/a/b/pids.max":     "max\n",
		"sys/fs/cgroup/a/pids.current":   "40\n",
		"sys/fs/cgroup/a/pids.max":       "50\n",
	} {
		root[name] = &fstest.MapFile{Data: []byte(text)}
	}
	require.Equal(t, map[string]float64{
		SystemMemory: 0.95, AddressSpace: 0.75, FileSize: 0.25, CPUTime: 0.605, Threads: 0.8, SystemFiles: 0.2,
	}, ReadUsedShares(root, 100))
}

func TestLimitOfProcesses(t *testing.T) {
	for _, c := range []struct {
		name, user, userMap, machineThreads string
		want                                float64
	}{
		{"other processes of the user count", "7", "0 0 4294967295", "900", 0.93},
		{"the machine is far from the limit", "7", "0 0 4294967295", "50", 0.1},
		{"root has no limit", "0", "0 0 4294967295", "900", 0},
		{"the root of a namespace has one", "0", "0 1000 1", "900", 0.93},
	} {
		root := fstest.MapFS{}
		for name, text := range map[string]string{
			"proc/loadavg":      "0.1 0.2 0.3 2/" + c.machineThreads + " 77\n",
			"proc/self/limits":  "Max processes  100  100  processes\n",
			"proc/self/uid_map": c.userMap,
			"proc/self/status":  "Uid:\t" + c.user + "\nThreads:\t10\n",
			"proc/1/status":     "Uid:\t" + c.user + "\nThreads:\t10\n",
			"proc/2/status":     "Uid:\t" + c.user + "\nThreads:\t83\n",
			"proc/3/status":     "Uid:\t8\nThreads:\t500\n",
		} {
			root[name] = &fstest.MapFile{Data: []byte(text)}
		}
		require.InDelta(t, c.want, ReadUsedShares(root, 0)[Threads], 0.001, c.name)
	}
}
