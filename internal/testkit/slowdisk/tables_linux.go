package slowdisk

import (
	"encoding/binary"
	"fmt"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"
)

// TableLauncher is Launcher for a process whose reads can fail, see FailReads. Each pread of the
// process then waits for the Disk, so benchmarks must not use it.
func (d *Disk) TableLauncher() []string { return []string{os.Args[0], launchWithReadsWord, d.socket} }

// FailReads makes each pread of the files whose base names match a pattern fail with EIO. The
// engines read their tables with pread. The pattern has the syntax of filepath.Match, for example
// Tables or "000012.sst". An empty pattern ends the fault. The process must have been started with
// TableLauncher.
func (d *Disk) FailReads(pattern string) {
	d.changeFaults(func(f *faults) { f.unreadable = pattern })
}

// HoldSyncs blocks each sync of the files whose base names match a pattern. An empty pattern lets
// the syncs continue.
//
// With the pattern Tables, an engine completes no flush, while the raft log works as usual. The
// engine's commits block as soon as its memtables are full. They take up to 24 MiB.
func (d *Disk) HoldSyncs(pattern string) {
	d.changeFaults(func(f *faults) { f.held = pattern })
}

// isRead reports whether the system call reads a file. All other supervised calls are syncs.
func (n *notification) isRead() bool {
	return binary.NativeEndian.Uint32(n.data[:]) == unix.SYS_PREAD64
}

// concerns reports whether the base name of the system call's file matches a pattern.
func (n *notification) concerns(pattern string) bool {
	if pattern == "" {
		return false
	}

	matches, _ := filepath.Match(pattern, filepath.Base(n.path())) // a malformed pattern matches nothing
	return matches
}

// path returns the path of the system call's file, or "" if the process is gone.
func (n *notification) path() string {
	// The first argument of each supervised call is a file descriptor.
	const firstArgument = 16 // its offset in the kernel's seccomp_data
	fd := binary.NativeEndian.Uint64(n.data[firstArgument:])
	path, _ := os.Readlink(fmt.Sprintf("/proc/%d/fd/%d", n.pid, fd))
	return path
}
