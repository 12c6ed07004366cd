//go:build amd64 || arm64

package sysmon

import (
	"errors"
	"fmt"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

const (
	// slack is added to each sleep of the monitor, in nanoseconds. If all processors are in system calls that block, goroutines wait up to twice
	// as long for one. The monitor's own backoff reaches 10 ms.
	slack = 1_000_000
	// signal is a real-time signal that neither Go nor a C library uses.
	signal = 62
	// handlerTimeout bounds the wait for the handler, which never runs if the parent process has blocked the signal.
	handlerTimeout = 100 * time.Millisecond
)

// Throttle sets the timer slack of the monitor thread. It changes the whole process, so only the program's main function and its commands should call
// it. After an error, the process works as before.
func Throttle() error {
	thread, err := findMonitor()
	if err != nil {
		return fmt.Errorf("find the monitor thread: %w", err)
	}
	return setSlack(thread)
}

// findMonitor returns the ID of the monitor thread. It is the first thread that the runtime starts, and Linux lists threads in the order of their
// creation.
func findMonitor() (int, error) {
	dir, err := os.Open("/proc/self/task")
	if err != nil {
		return 0, err
	}
	names, err := dir.Readdirnames(2)
	if err := errors.Join(err, dir.Close()); err != nil {
		return 0, err
	}
	if len(names) < 2 {
		return 0, errors.New("the process has only one thread")
	}
	return strconv.Atoi(names[1])
}

// sigaction is the kernel's struct sigaction, which is the same on amd64 and arm64.
type sigaction struct {
	handler, flags, restorer uintptr
	mask                     uint64
}

// swapAction sets the action of the signal, unless to is nil, and returns the previous one.
func swapAction(to *sigaction) (previous sigaction, err error) {
	_, _, errno := unix.RawSyscall6(unix.SYS_RT_SIGACTION, signal, uintptr(unsafe.Pointer(to)), uintptr(unsafe.Pointer(&previous)),
		unsafe.Sizeof(previous.mask), 0, 0)
	if errno != 0 {
		return previous, os.NewSyscallError("rt_sigaction", errno)
	}
	return previous, nil
}

// handlerAddress returns the address of a signal handler, written in assembly, that sets the timer slack of its thread and then sets handled.
func handlerAddress() uintptr

var (
	// installed is held while the handler is installed.
	installed sync.Mutex
	// handled is set to 1 by the handler.
	handled uint32
)

// setSlack runs the handler on a thread of this process, and waits for it.
func setSlack(thread int) (err error) {
	installed.Lock()
	defer installed.Unlock()
	// The flags and the restorer of Go's own handler are kept: the handler runs on the thread's signal stack, and interrupted calls are restarted.
	original, err := swapAction(nil)
	if err != nil {
		return err
	}
	const onStack = 0x08000000 // SA_ONSTACK
	if original.flags&onStack == 0 {
		return errors.New("the Go runtime has no handler for the signal")
	}
	action := original
	action.handler = handlerAddress()
	if _, err := swapAction(&action); err != nil {
		return err
	}
	defer func() {
		_, restoreErr := swapAction(&original) // Go ignores the signal if it arrives later
		err = errors.Join(err, restoreErr)
	}()
	atomic.StoreUint32(&handled, 0)
	if err := unix.Tgkill(os.Getpid(), thread, signal); err != nil {
		return os.NewSyscallError("tgkill", err)
	}
	for began := time.Now(); atomic.LoadUint32(&handled) == 0; time.Sleep(handlerTimeout / 1000) {
		if time.Since(began) > handlerTimeout {
			return errors.New("the thread has not handled the signal")
		}
	}
	return nil
}
