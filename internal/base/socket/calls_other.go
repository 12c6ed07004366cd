//go:build !linux || race

package socket

import "syscall"

// Only Linux has stable numbers for system calls. The race detector needs the usual calls too,
// because they tell it that a write precedes the read of its data.

func read(fd uintptr, p []byte) (int, error) { return syscall.Read(int(fd), p) }

func write(fd uintptr, p []byte) (int, error) { return syscall.Write(int(fd), p) }
