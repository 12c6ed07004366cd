package machine

import (
	"os"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

// NewExactTimer returns a timer that is late by some tens of microseconds at most. If the kernel
// does not provide one, it falls back to NewTimer.
func NewExactTimer(f func()) Timer {
	fd, err := unix.TimerfdCreate(unix.CLOCK_MONOTONIC, unix.TFD_NONBLOCK|unix.TFD_CLOEXEC)
	if err != nil {
		return NewTimer(f)
	}
	t := &kernelTimer{fd: fd, file: os.NewFile(uintptr(fd), "timer"), ended: make(chan struct{})}
	go t.run(f)
	return t
}

// kernelTimer is a timer of the kernel. It wakes up Go's scheduler like data on a socket, and the
// timer slack of threads does not apply to it.
type kernelTimer struct {
	fd    int
	file  *os.File      // owns fd
	ended chan struct{} // closed when run has returned
}

// run calls f each time the timer expires, until the timer is closed.
func (t *kernelTimer) run(f func()) {
	defer close(t.ended)
	raw, err := t.file.SyscallConn()
	if err != nil { // the timer is closed already
		return
	}

	// File.Read would announce its system call to the scheduler, which wakes the runtime's monitor
	// thread; see package socket. The file is non-blocking, so the call is short.
	var count uint64
	hasExpired := func(fd uintptr) bool {
		_, _, errno := unix.RawSyscall(unix.SYS_READ, fd, uintptr(unsafe.Pointer(&count)), unsafe.Sizeof(count))
		return errno == 0
	}
	for raw.Read(hasExpired) == nil {
		f()
	}
}

func (t *kernelTimer) Set(d time.Duration) {
	spec := unix.ItimerSpec{Value: unix.NsecToTimespec(d.Nanoseconds())}
	_ = unix.TimerfdSettime(t.fd, 0, &spec, nil) // fails only for invalid arguments
}

func (t *kernelTimer) Close() {
	_ = t.file.Close() // closing a timer loses no data
	<-t.ended
}
