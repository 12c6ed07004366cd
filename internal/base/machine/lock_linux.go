package machine

import (
	"errors"
	"fmt"

	"golang.org/x/sys/unix"
)

// errLockLimit says that the limit for locked memory is finite. The process would end as soon as it
// needed more.
var errLockLimit = errors.New(
	"lock memory: the process may not lock all that it will need; give it LimitMEMLOCK=infinity, " +
		"'ulimit -l unlimited' or the capability CAP_IPC_LOCK, or leave --memory-mlock out")

// LockMemory keeps every page that the process uses, now or later, in memory, so that none is
// swapped out. It changes the whole process, so only the program's main function should call it.
func LockMemory() error {
	var limit unix.Rlimit
	if err := unix.Getrlimit(unix.RLIMIT_MEMLOCK, &limit); err != nil {
		return fmt.Errorf("lock memory: %w", err)
	}

	if limit.Cur != unix.RLIM_INFINITY && !hasLockCapability() {
		return errLockLimit
	}
	if err := unix.Mlockall(unix.MCL_CURRENT | unix.MCL_FUTURE | unix.MCL_ONFAULT); err != nil {
		return fmt.Errorf("lock memory: %w", err)
	}
	return nil
}

// hasLockCapability reports whether the process has the capability that exempts it from the limit.
func hasLockCapability() bool {
	head := unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}
	var data [2]unix.CapUserData
	return unix.Capget(&head, &data[0]) == nil && data[0].Effective&(1<<unix.CAP_IPC_LOCK) != 0
}
