package machine

import (
	"math"
	"os"

	"golang.org/x/sys/unix"
)

// reservedFiles is the number of file descriptors that a member needs besides the connections of a
// listener. As in etcd, 150 are for segments of the log, other listeners and peers. Up to 500 are
// for files that the engine keeps open.
const reservedFiles = 150 + 500

// minReservedFiles is the reserve if the process may open only few files. It has room for a small
// engine, which has one file per 64 MiB.
const minReservedFiles = 150

// OpenFileLimit returns how many descriptors the process may open, 0 if that is not known.
func OpenFileLimit() int {
	var l unix.Rlimit
	if err := unix.Getrlimit(unix.RLIMIT_NOFILE, &l); err != nil {
		return 0
	}
	return int(min(l.Cur, math.MaxInt32))
}

// CountOpenFiles returns how many descriptors the process has open, 0 if that is not known. Its
// cost grows with their number.
func CountOpenFiles() int {
	dir, err := os.Open("/proc/self/fd")
	if err != nil {
		return 0
	}

	defer func() { _ = dir.Close() }()

	names, _ := dir.Readdirnames(-1)
	return max(len(names)-1, 0) // without the descriptor of the directory itself
}

// MaxConnections returns how many connections a listener may have, if the process may open this
// number of descriptors. The result 0 means no limit.
func MaxConnections(descriptors int) int {
	reserved := min(max(descriptors/4, minReservedFiles), reservedFiles)
	return max(descriptors-reserved, 0)
}
