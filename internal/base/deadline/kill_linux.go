package deadline

import (
	"os"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

// signalEvent is the kernel's struct sigevent, which has at most 64 bytes.
type signalEvent struct {
	_      uintptr
	signal int32
	notify int32 // 0 is SIGEV_SIGNAL
	_      [52]byte
}

// KillAfter makes the kernel kill this process after d, unless cancel is called before. It is the
// only deadline that also holds for a frozen process, whose connections the kernel keeps alive.
// Call cancel once. On other systems than Linux, KillAfter returns errors.ErrUnsupported.
func KillAfter(d time.Duration) (cancel func(), err error) {
	event := signalEvent{signal: int32(unix.SIGKILL)}
	var timer int32
	_, _, errno := unix.Syscall(unix.SYS_TIMER_CREATE, unix.CLOCK_MONOTONIC,
		uintptr(unsafe.Pointer(&event)), uintptr(unsafe.Pointer(&timer)))
	if errno != 0 {
		return nil, os.NewSyscallError("timer_create", errno)
	}
	cancel = func() { _, _, _ = unix.Syscall(unix.SYS_TIMER_DELETE, uintptr(timer), 0, 0) } // the timer exists

	// A time of zero would disarm the timer.
	once := unix.ItimerSpec{Value: unix.NsecToTimespec(max(d.Nanoseconds(), 1))}
	_, _, errno = unix.Syscall6(unix.SYS_TIMER_SETTIME, uintptr(timer), 0, uintptr(unsafe.Pointer(&once)), 0, 0, 0)
	if errno != 0 {
		cancel()
		return nil, os.NewSyscallError("timer_settime", errno)
	}
	return cancel, nil
}
