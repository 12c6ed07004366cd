package server

import (
	"os"
	"syscall"
)

// ChildAttributes returns attributes that kill a child process when this process ends, so that an
// interrupted run leaves no process behind. The child gets its own process group: when a shell
// exits, the kernel sends SIGHUP to orphaned groups that have a suspended process.
func ChildAttributes() *syscall.SysProcAttr {
	return &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL, Setpgid: true}
}

// lockFile blocks until this process has the lock of the file. Closing the file releases the lock.
func lockFile(f *os.File) error { return syscall.Flock(int(f.Fd()), syscall.LOCK_EX) }

const (
	pauseSignal  = syscall.SIGSTOP
	resumeSignal = syscall.SIGCONT
)
