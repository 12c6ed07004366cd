//go:build amd64 || arm64

package files

import (
	"os"
	"runtime"
	"syscall"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

// entersyscall and exitsyscall are the runtime's brackets around a system call. Between them, the
// goroutine needs no slot in the scheduler, and a garbage collection does not wait for it. Go keeps
// both available to other packages (go.dev/issue/67401).

//go:linkname entersyscall runtime.entersyscall
func entersyscall()

//go:linkname exitsyscall runtime.exitsyscall
func exitsyscall()

// syncThread is the thread of a Syncer. To Go's scheduler, it is in one system call for its whole
// life.
//
// The kernel's asynchronous I/O would need no thread. But io_submit blocks on a frozen file system,
// and container runtimes refuse io_uring.
type syncThread struct {
	// begun and ended are event counters of the kernel. The thread owns job from a signal on begun
	// to its signal on ended, and the caller otherwise. The system calls order their accesses.
	begun, ended uintptr
	job          syncJob

	endedFile *os.File // owns ended, and registers it with Go's poller
	endedConn syscall.RawConn
	stopped   chan struct{}
}

// syncJob has the arguments and results of one write and sync. The thread writes no pointers.
type syncJob struct {
	isStop       bool
	fd, size, at uintptr
	data, path   *byte // path is nil if there is nothing to look at

	written                    uintptr
	writeErr, syncErr, statErr syscall.Errno
	began, wrote, synced       unix.Timespec
	stat                       unix.Stat_t
}

// startSyncThread returns a running thread, or nil if dir is on another file system than ext4 or
// XFS, or after any refusal.
func startSyncThread(dir string) *syncThread {
	var volume unix.Statfs_t
	if unix.Statfs(dir, &volume) != nil || volume.Type != unix.EXT4_SUPER_MAGIC && volume.Type != unix.XFS_SUPER_MAGIC {
		return nil
	}

	begun, err := unix.Eventfd(0, unix.EFD_CLOEXEC)
	if err != nil {
		return nil
	}
	ended, err := unix.Eventfd(0, unix.EFD_CLOEXEC|unix.EFD_NONBLOCK)
	if err != nil {
		_ = unix.Close(begun) // closing a counter loses no data
		return nil
	}
	t := &syncThread{
		begun:     uintptr(begun),
		ended:     uintptr(ended),
		endedFile: os.NewFile(uintptr(ended), "end of a sync"),
		stopped:   make(chan struct{}),
	}

	// A file has deadlines only if the poller has accepted it.
	t.endedConn, err = t.endedFile.SyscallConn()
	if err != nil || t.endedFile.SetDeadline(time.Time{}) != nil {
		t.closeCounters()
		return nil
	}

	go func() {
		defer close(t.stopped)
		t.run()
	}()
	return t
}

func (t *syncThread) closeCounters() {
	_ = unix.Close(int(t.begun))
	_ = t.endedFile.Close()
}

func (t *syncThread) stop() {
	t.job = syncJob{isStop: true}
	signalCounter(t.begun)
	<-t.stopped
	t.closeCounters()
}

// writeAndSync has the thread make each call once. isComplete is false if the write was short, or a
// call was interrupted. The caller must then write the rest, and sync.
func (t *syncThread) writeAndSync(f osFile, p []byte, at int64, anchor Anchor) (r SyncResult, isComplete bool) {
	j := &t.job
	*j = syncJob{fd: f.Fd(), data: unsafe.SliceData(p), size: uintptr(len(p)), at: uintptr(at)}
	if anchor.info != nil {
		j.path, _ = unix.BytePtrFromString(anchor.path) // nil for an impossible path
	}

	signalCounter(t.begun)
	if err := t.endedConn.Read(takeCounter); err != nil {
		// Only stop closes the file. The thread may still use p, so returning is not safe.
		panic("wait for a sync: " + err.Error())
	}
	runtime.KeepAlive(f)

	r.WriteTime = time.Duration(j.wrote.Nano() - j.began.Nano())
	switch {
	case j.writeErr == unix.EINTR:
		return r, false
	case j.writeErr != 0:
		r.WriteErr = j.writeErr
		return r, true
	}
	if r.Written = int(j.written); r.Written < len(p) {
		return r, false
	}

	r.SyncTime = time.Duration(j.synced.Nano() - j.wrote.Nano())
	if j.syncErr == unix.EINTR {
		return r, false
	}
	if j.syncErr != 0 {
		r.SyncErr = j.syncErr
	}
	r.IsAnchored = j.path != nil && j.statErr == 0 && anchor.isFile(j.stat.Dev, j.stat.Ino)
	return r, true
}

// isFile reports whether the anchor is known to remember the file with this device and inode.
func (a Anchor) isFile(device, inode uint64) bool {
	stat, hasIdentity := a.info.Sys().(*syscall.Stat_t)
	return hasIdentity && stat.Dev == device && stat.Ino == inode
}

// The following functions run between entersyscall and exitsyscall, where the runtime is not
// available. They must not allocate, write pointers, or call a function that can grow the stack.

// run does each job that is signaled, until one says to stop.
//
//go:nosplit
//go:norace
func (t *syncThread) run() {
	entersyscall()
	for {
		if !takeCounter(t.begun) {
			continue // a signal has interrupted the wait
		}
		if t.job.isStop {
			break
		}
		t.job.do()
		signalCounter(t.ended)
	}
	exitsyscall()
}

//go:nosplit
//go:norace
func (j *syncJob) do() {
	readClock(&j.began)
	if j.size > 0 {
		j.written, _, j.writeErr = syscall.RawSyscall6(unix.SYS_PWRITE64,
			j.fd, uintptr(unsafe.Pointer(j.data)), j.size, j.at, 0, 0)
	}
	readClock(&j.wrote)
	if j.writeErr != 0 || j.written < j.size {
		return
	}

	_, _, j.syncErr = syscall.RawSyscall(unix.SYS_FDATASYNC, j.fd, 0, 0)
	readClock(&j.synced)

	if j.path != nil {
		here := unix.AT_FDCWD
		_, _, j.statErr = syscall.RawSyscall6(unix.SYS_NEWFSTATAT,
			uintptr(here), uintptr(unsafe.Pointer(j.path)), uintptr(unsafe.Pointer(&j.stat)), 0, 0, 0)
	}
}

//go:nosplit
//go:norace
func readClock(into *unix.Timespec) {
	_, _, _ = syscall.RawSyscall(unix.SYS_CLOCK_GETTIME, unix.CLOCK_MONOTONIC, uintptr(unsafe.Pointer(into)), 0)
}

// signalCounter raises an event counter. That neither blocks nor fails unless the counter overflows.
//
//go:nosplit
//go:norace
func signalCounter(fd uintptr) {
	one := uint64(1)
	_, _, _ = syscall.RawSyscall(unix.SYS_WRITE, fd, uintptr(unsafe.Pointer(&one)), unsafe.Sizeof(one))
}

// takeCounter resets an event counter, and reports whether it was raised. It waits for that unless
// the counter is non-blocking.
//
//go:nosplit
//go:norace
func takeCounter(fd uintptr) bool {
	var count uint64
	_, _, errno := syscall.RawSyscall(unix.SYS_READ, fd, uintptr(unsafe.Pointer(&count)), unsafe.Sizeof(count))
	return errno == 0
}
