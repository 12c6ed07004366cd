package harness

import "syscall"

// ChildAttributes makes a process die with the test process, so that an interrupted run leaves
// nothing behind.
func ChildAttributes() *syscall.SysProcAttr {
	return &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
}
