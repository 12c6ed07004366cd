package writer

import (
	"fmt"
	"os"
	"syscall"

	"golang.org/x/sys/unix"
)

// newAttributes returns attributes for a new process. The system kills it when this process ends.
// It has its own group, so that a signal from the terminal, such as that of Ctrl-C, reaches only
// the member, which then ends the process itself.
func newAttributes() *syscall.SysProcAttr {
	return &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL, Setpgid: true}
}

// lowerPriority gives a process the lowest priority for CPU time, and makes the system kill
// it first if memory is short. The process must have its own group. Errors are ignored, because the
// restore also works with normal priority.
func lowerPriority(pid int) {
	_ = unix.Setpriority(unix.PRIO_PGRP, pid, 19)
	_ = os.WriteFile(fmt.Sprintf("/proc/%d/oom_score_adj", pid), []byte("1000"), 0)
}

// privateBytes returns the resident memory of a process without mapped files, 0 if it is unknown.
func privateBytes(pid int) int64 {
	text, err := os.ReadFile(fmt.Sprintf("/proc/%d/statm", pid))
	if err != nil {
		return 0
	}
	var size, resident, shared int64 // in pages
	if _, err := fmt.Sscan(string(text), &size, &resident, &shared); err != nil {
		return 0
	}
	return (resident - shared) * int64(os.Getpagesize())
}
