package harness

import (
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// LimitMemory creates a control group with a memory limit in bytes, which is removed after the
// test. A process joins the group by writing its ID to the returned file. LimitMemory skips the
// test where no such group can be created.
func LimitMemory(t *testing.T, bytes int) (processesFile string) {
	parent, limitFile, swapFile, swap := findMemoryGroup(t), "memory.max", "memory.swap.max", "0"
	if _, err := os.Stat(filepath.Join(parent, "memory.limit_in_bytes")); err == nil {
		limitFile, swapFile, swap = "memory.limit_in_bytes", "memory.memsw.limit_in_bytes", strconv.Itoa(bytes)
	}
	dir, err := os.MkdirTemp(parent, "dolmen-test-")
	if err != nil {
		t.Skip("a control group needs root:", err)
	}
	t.Cleanup(func() { // a killed process leaves its group only after it has closed its files
		require.Eventually(t, func() bool { return os.Remove(dir) == nil }, time.Minute, 10*time.Millisecond)
	})

	require.NoError(t, os.Chmod(dir, 0o755)) // a process of another user must be able to read its limit
	require.NoError(t, os.WriteFile(filepath.Join(dir, limitFile), []byte(strconv.Itoa(bytes)), 0))
	_ = os.WriteFile(filepath.Join(dir, swapFile), []byte(swap), 0) // a system without swap may lack the file
	return filepath.Join(dir, "cgroup.procs")
}

// findMemoryGroup returns the nearest group around this process whose children can have a limit.
func findMemoryGroup(t *testing.T) string {
	const mountPoint = "/sys/fs/cgroup"
	groups, err := os.ReadFile("/proc/self/cgroup")
	require.NoError(t, err)

	var unified string
	for line := range strings.Lines(string(groups)) {
		switch fields := strings.SplitN(strings.TrimSpace(line), ":", 3); fields[1] {
		case "memory":
			return filepath.Join(mountPoint, "memory", fields[2])
		case "":
			unified = fields[2]
		}
	}

	for dir := filepath.Join(mountPoint, unified); strings.HasPrefix(dir, mountPoint); dir = filepath.Dir(dir) {
		enabled, _ := os.ReadFile(filepath.Join(dir, "cgroup.subtree_control"))
		if strings.Contains(string(enabled), "memory") {
			return dir
		}
	}
	t.Skip("no control group has the controller memory enabled for its children")
	return ""
}
