//go:build unix

package measure

import (
	"io/fs"
	"syscall"
	"time"
)

// allocatedBytes returns the disk space of a file. It differs from the file's size if the file has
// holes or preallocated blocks.
func allocatedBytes(info fs.FileInfo) int64 {
	if s, ok := info.Sys().(*syscall.Stat_t); ok {
		return s.Blocks * 512 // st_blocks counts units of 512 bytes, whatever the file system's block size is
	}
	return info.Size()
}

// SelfCPU returns the CPU time that this process has used.
func SelfCPU() time.Duration {
	var used syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &used); err != nil {
		return 0
	}
	return time.Duration(used.Utime.Nano() + used.Stime.Nano())
}
