package slowdisk

import (
	"errors"
	"fmt"
	"net"
	"os"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

// Disk delays the syncs of the processes that use it. The kernel holds their system calls until
// Disk allows them to continue. Then it runs them as usual.
type Disk struct {
	socket string
	l      *net.UnixListener
	closed chan struct{}
	calls  atomic.Int64 // that were asked about

	mu struct {
		sync.Mutex
		faults  faults
		changed chan struct{} // closed and replaced when faults changes
		err     error         // the first
	}
	running sync.WaitGroup
}

// faults says what is wrong with a Disk. The zero value is a sound disk.
type faults struct {
	delay      time.Duration // see SetDelay
	slowDir    string        // see SetDelayIn; empty for all files
	held       string        // see HoldSyncs
	unreadable string        // see FailReads
}

// New returns a Disk without a delay. It creates a Unix socket, whose path must be short.
func New(socket string) (*Disk, error) {
	d := &Disk{socket: socket, closed: make(chan struct{})}
	d.mu.changed = make(chan struct{})
	l, err := net.ListenUnix("unix", &net.UnixAddr{Name: socket})
	if err != nil {
		return nil, fmt.Errorf("listen for the processes of a slow disk: %w", err)
	}
	d.l = l
	d.running.Go(d.accept)
	return d, nil
}

// Close ends the supervision. If a process still uses the disk, its next sync fails.
func (d *Disk) Close() error {
	close(d.closed)
	_ = d.l.Close() // which ends accept
	d.running.Wait()
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.mu.err
}

// SetDelay makes every sync take at least delay. For one that already waits, the new delay counts
// from its beginning.
func (d *Disk) SetDelay(delay time.Duration) { d.SetDelayIn("", delay) }

// SetDelayIn is SetDelay for a directory and the files below it. Other syncs have no delay.
func (d *Disk) SetDelayIn(dir string, delay time.Duration) {
	d.changeFaults(func(f *faults) { f.delay, f.slowDir = delay, dir })
}

// changeFaults changes the faults, and wakes the system calls that wait.
func (d *Disk) changeFaults(change func(*faults)) {
	d.mu.Lock()
	defer d.mu.Unlock()
	change(&d.mu.faults)
	close(d.mu.changed)
	d.mu.changed = make(chan struct{})
}

func (d *Disk) currentFaults() (faults, <-chan struct{}) {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.mu.faults, d.mu.changed
}

func (d *Disk) recordError(err error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.mu.err == nil {
		d.mu.err = err
	}
}

// accept takes the listener of each process.
func (d *Disk) accept() {
	for {
		conn, err := d.l.AcceptUnix()
		if err != nil {
			return // it is closed
		}
		fd, err := receiveDescriptor(conn)
		_ = conn.Close()
		if errors.Is(err, errNothingSent) {
			continue // the process was killed before it began
		}
		if err != nil {
			d.recordError(err)
			continue
		}
		d.running.Go(func() {
			defer func() { _ = unix.Close(fd) }()
			if err := d.supervise(fd); err != nil {
				d.recordError(err)
			}
		})
	}
}

var errNothingSent = errors.New("no descriptor was sent")

func receiveDescriptor(conn *net.UnixConn) (int, error) {
	data, control := make([]byte, 1), make([]byte, unix.CmsgSpace(4))
	_, n, _, _, err := conn.ReadMsgUnix(data, control)
	if err != nil || n == 0 {
		return 0, errNothingSent
	}
	messages, err := unix.ParseSocketControlMessage(control[:n])
	if err != nil || len(messages) != 1 {
		return 0, fmt.Errorf("a start sent %d control messages: %w", len(messages), err)
	}
	fds, err := unix.ParseUnixRights(&messages[0])
	if err != nil || len(fds) != 1 {
		return 0, fmt.Errorf("a start sent %d descriptors: %w", len(fds), err)
	}
	return fds[0], nil
}

// notification and verdict are the kernel's struct seccomp_notif and seccomp_notif_resp.
type (
	notification struct {
		id         uint64
		pid, flags uint32
		data       [64]byte
	}
	verdict struct {
		id    uint64
		value int64
		errno int32
		flags uint32
	}
)

// goOn is SECCOMP_USER_NOTIF_FLAG_CONTINUE: the kernel runs the system call.
const goOn = 1

// supervise answers the notifications of one process until it has ended. Each thread has at most
// one system call, which bounds the number of waiting calls.
func (d *Disk) supervise(fd int) error {
	var waiting sync.WaitGroup
	defer waiting.Wait()
	for {
		poll := []unix.PollFd{{Fd: int32(fd), Events: unix.POLLIN}}
		_, err := unix.Poll(poll, 100)
		select {
		case <-d.closed:
			return nil
		default:
		}
		switch {
		case errors.Is(err, unix.EINTR):
			continue
		case err != nil:
			return os.NewSyscallError("poll", err)
		case poll[0].Revents&unix.POLLIN != 0:
		case poll[0].Revents != 0:
			return nil // the process is gone
		default:
			continue
		}
		var n notification
		_, _, errno := unix.Syscall(unix.SYS_IOCTL, uintptr(fd), unix.SECCOMP_IOCTL_NOTIF_RECV,
			uintptr(unsafe.Pointer(&n)))
		if errno == unix.EINTR || errno == unix.ENOENT {
			continue // the caller was killed meanwhile
		}
		if errno != 0 {
			return os.NewSyscallError("ioctl(SECCOMP_IOCTL_NOTIF_RECV)", errno)
		}
		d.calls.Add(1)

		began := time.Now()
		proceed := verdict{id: n.id, flags: goOn}
		switch f, _ := d.currentFaults(); {
		case n.isRead() && n.concerns(f.unreadable):
			d.answerCall(fd, verdict{id: n.id, errno: -int32(unix.EIO)})
		case n.isRead(), f.delay == 0 && f.held == "":
			d.answerCall(fd, proceed)
		default:
			waiting.Go(func() {
				d.delaySync(&n, began)
				d.answerCall(fd, proceed)
			})
		}
	}
}

// delaySync blocks until a sync that began at a time may continue.
func (d *Disk) delaySync(n *notification, began time.Time) {
	for {
		f, changed := d.currentFaults()
		var elapsed <-chan time.Time
		switch {
		case n.concerns(f.held):
		case f.slowDir != "" && !strings.HasPrefix(n.path()+"/", f.slowDir+"/"):
			return
		default:
			elapsed = time.After(time.Until(began.Add(f.delay)))
		}
		select {
		case <-elapsed:
			return
		case <-changed:
		case <-d.closed:
			return
		}
	}
}

func (d *Disk) answerCall(fd int, v verdict) {
	_, _, errno := unix.Syscall(unix.SYS_IOCTL, uintptr(fd), unix.SECCOMP_IOCTL_NOTIF_SEND, uintptr(unsafe.Pointer(&v)))
	if errno != 0 && errno != unix.ENOENT { // ENOENT: the caller is gone
		d.recordError(os.NewSyscallError("ioctl(SECCOMP_IOCTL_NOTIF_SEND)", errno))
	}
}

// notifyFilter returns a seccomp filter. With it the kernel asks the filter's listener about each
// system call that makes data durable, and about pread if reads is set. It allows all other calls.
func notifyFilter(reads bool) []unix.SockFilter {
	const (
		number  = 0 // offset of the call's number in the kernel's seccomp_data
		load    = unix.BPF_LD | unix.BPF_W | unix.BPF_ABS
		ifEqual = unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K
		answer  = unix.BPF_RET | unix.BPF_K
	)
	calls := []uint32{unix.SYS_FSYNC, unix.SYS_FDATASYNC, unix.SYS_SYNC_FILE_RANGE}
	if reads {
		calls = append(calls, unix.SYS_PREAD64)
	}

	filter := []unix.SockFilter{{Code: load, K: number}}
	for i, call := range calls {
		filter = append(filter, unix.SockFilter{Code: ifEqual, Jt: uint8(len(calls) - i), K: call})
	}
	return append(filter, unix.SockFilter{Code: answer, K: unix.SECCOMP_RET_ALLOW},
		unix.SockFilter{Code: answer, K: unix.SECCOMP_RET_USER_NOTIF})
}

// One of these words as the first argument makes a program the launcher of another one.
const (
	launchWord          = "launch-on-slow-disk"
	launchWithReadsWord = "launch-on-slow-disk-with-reads"
)

// Launcher returns what precedes a command that is to use the disk. It starts the program of this
// process again, which must call ExecLaunched before it does anything else.
func (d *Disk) Launcher() []string { return []string{os.Args[0], launchWord, d.socket} }

// ExecLaunched replaces this process by the command behind Launcher, if there is one.
func ExecLaunched() {
	if len(os.Args) > 3 && (os.Args[1] == launchWord || os.Args[1] == launchWithReadsWord) {
		err := execOnDisk(os.Args[2], os.Args[3:], os.Args[1] == launchWithReadsWord)
		fmt.Fprintln(os.Stderr, "launch a program on a slow disk:", err)
		os.Exit(1)
	}
}

// execOnDisk replaces this process by a command, whose syncs wait for the Disk that listens at a
// socket. It returns only after an error.
func execOnDisk(socket string, command []string, reads bool) error {
	runtime.LockOSThread() // the filter is on this thread, which exec makes the whole process
	if err := superviseCalls(socket, reads); err != nil {
		return err
	}
	return syscall.Exec(command[0], command, os.Environ())
}

// superviseCalls puts the calling thread under notifyFilter and sends the filter's listener to the
// Disk.
func superviseCalls(socket string, reads bool) error {
	conn, err := net.DialUnix("unix", nil, &net.UnixAddr{Name: socket})
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()
	if err := unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0); err != nil {
		return os.NewSyscallError("prctl(PR_SET_NO_NEW_PRIVS)", err)
	}
	filter := notifyFilter(reads)
	program := unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]}
	// The second flag keeps signals of Go's scheduler from restarting a system call that waits for
	// the listener.
	listener, _, errno := unix.Syscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER,
		unix.SECCOMP_FILTER_FLAG_NEW_LISTENER|unix.SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV,
		uintptr(unsafe.Pointer(&program)))
	if errno != 0 {
		return os.NewSyscallError("seccomp", errno)
	}
	_, _, err = conn.WriteMsgUnix([]byte{1}, unix.UnixRights(int(listener)), nil)
	if err != nil {
		return err
	}
	return unix.Close(int(listener))
}
