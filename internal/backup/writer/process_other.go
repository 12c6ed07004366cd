//go:build !linux

package writer

import (
	"syscall"

	"golang.org/x/sys/unix"
)

// newAttributes returns attributes for a new process that signals from the terminal do not reach.
func newAttributes() *syscall.SysProcAttr { return &syscall.SysProcAttr{Setpgid: true} }

// lowerPriority gives a process the lowest priority for CPU time. The process must have its
// own group.
func lowerPriority(pid int) { _ = unix.Setpriority(unix.PRIO_PGRP, pid, 19) }

// privateBytes returns 0, because the memory of a process is unknown here. Only the limit of Go's
// heap applies.
func privateBytes(int) int64 { return 0 }
