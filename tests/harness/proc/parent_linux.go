package proc

import (
	"os/exec"
	"syscall"
)

// EndWithParent makes the process of a command die with this one, so that an interrupted run leaves
// nothing behind.
//
// Linux ties the process to the thread that starts it. So no goroutine of this program may end
// while it is locked to a thread.
func EndWithParent(cmd *exec.Cmd) { attributesOf(cmd).Pdeathsig = syscall.SIGKILL }
