package volume

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"time"

	"golang.org/x/sys/unix"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/tests/harness/proc"
)

// Volume is a mounted ext4 on an imitated volume.
type Volume struct {
	// Dir is where it is mounted.
	Dir string

	device  string // such as "loop200"
	server  *proc.Process
	limits  io.Writer // the server's input
	changes int       // the number of limits that were sent

	isMounted bool
	undo      []func() error // the steps of Close, in reverse
}

// New creates a volume without limits, and mounts it at dir, which must not exist. The caller must
// close it. See ServeIfAsked.
func New(dir string) (*Volume, error) {
	v := &Volume{Dir: dir}
	if err := v.create(dir + ".volume"); err != nil {
		return nil, errors.Join(fmt.Errorf("create a volume, which needs root: %w", err), v.Close())
	}
	return v, nil
}

func (v *Volume) create(path string) error {
	if err := v.startServer(path); err != nil {
		return err
	}
	if err := v.addDevice(); err != nil {
		return err
	}
	if err := v.attach(path); err != nil {
		return err
	}

	for _, setting := range [][2]string{
		{"write_cache", "write through"}, {"rotational", "0"}, {"read_ahead_kb", "128"},
		{"max_sectors_kb", fmt.Sprint(operationBytes >> 10)}, {"nr_requests", fmt.Sprint(queueDepth)},
	} {
		if err := os.WriteFile(v.sysfsPath("queue/"+setting[0]), []byte(setting[1]), 0); err != nil {
			return err
		}
	}

	// With lazy initialization, the kernel would write during a measurement.
	mkfs := exec.Command("mkfs.ext4", "-q", "-E", "nodiscard,lazy_itable_init=0,lazy_journal_init=0", v.devicePath())
	if out, err := mkfs.CombinedOutput(); err != nil {
		return fmt.Errorf("mkfs.ext4: %w: %s", err, out)
	}
	return v.mount()
}

func (v *Volume) devicePath() string { return "/dev/" + v.device }

func (v *Volume) sysfsPath(name string) string { return filepath.Join("/sys/block", v.device, name) }

// startServer starts this program again, as the server of a file at path.
func (v *Volume) startServer(path string) error {
	program, err := os.Executable()
	if err != nil {
		return err
	}
	if err := os.WriteFile(path, nil, 0o600); err != nil {
		return err
	}
	v.undo = append(v.undo, func() error { return os.Remove(path) })

	// Each operation in flight blocks a thread, and must not keep the next one from a scheduler slot.
	cmd := exec.Command(program)
	cmd.Env = []string{
		fileVariable + "=" + path, fmt.Sprint("GOMAXPROCS=", 2*queueDepth), "GOGC=off", "GOMEMLIMIT=256MiB",
	}
	if v.limits, err = cmd.StdinPipe(); err != nil {
		return err
	}

	// Its own process group keeps Ctrl-C from it, because the unmount still needs it.
	if v.server, err = proc.StartGroup(cmd); err != nil {
		return err
	}
	v.undo = append(v.undo, func() error {
		v.server.Kill()
		if err := unix.Unmount(path, unix.MNT_DETACH); !errors.Is(err, unix.EINVAL) { // or it has never mounted
			return os.NewSyscallError("unmount "+path, err)
		}
		return nil
	})
	return v.SetLimits(Limits{})
}

// addDevice creates a loop device. Its number is high, because other programs take the lowest one
// that is free.
func (v *Volume) addDevice() error {
	for number := 200; ; number++ {
		err := controlLoops(unix.LOOP_CTL_ADD, number)
		if errors.Is(err, unix.EEXIST) {
			continue
		} else if err != nil {
			return fmt.Errorf("add a loop device: %w", err)
		}
		v.device = fmt.Sprint("loop", number)
		v.undo = append(v.undo, func() error { return removeDevice(number) })
		return nil
	}
}

// removeDevice waits for others that have the device open, as udev does for a moment.
func removeDevice(number int) error {
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	for {
		err := controlLoops(unix.LOOP_CTL_REMOVE, number)
		if !errors.Is(err, unix.EBUSY) || !deadline.Sleep(ctx, 100*time.Millisecond) {
			return os.NewSyscallError(fmt.Sprint("remove loop", number), err)
		}
	}
}

func controlLoops(request uint, number int) error {
	control, err := os.OpenFile("/dev/loop-control", os.O_RDWR, 0)
	if err != nil {
		return err
	}
	return errors.Join(unix.IoctlSetInt(int(control.Fd()), request, number), control.Close())
}

// attach puts the file at path behind the device. The kernel detaches it when the device is closed
// and unmounted.
func (v *Volume) attach(path string) error {
	device, err := os.OpenFile(v.devicePath(), os.O_RDWR, 0)
	if err != nil {
		return err
	}
	v.undo = append(v.undo, device.Close)

	// os.OpenFile would add the file to Go's poller, which asks the server.
	fd, err := unix.Open(path, unix.O_RDWR|unix.O_DIRECT|unix.O_CLOEXEC, 0)
	if err != nil {
		return &os.PathError{Op: "open", Path: path, Err: err}
	}
	config := unix.LoopConfig{Fd: uint32(fd)}
	config.Info.Flags = unix.LO_FLAGS_DIRECT_IO | unix.LO_FLAGS_AUTOCLEAR
	err = unix.IoctlLoopConfigure(int(device.Fd()), &config)
	return errors.Join(os.NewSyscallError("configure "+v.device, err), unix.Close(fd))
}

func (v *Volume) mount() error {
	if err := os.Mkdir(v.Dir, 0o700); err != nil {
		return err
	}
	if err := unix.Mount(v.devicePath(), v.Dir, "ext4", 0, ""); err != nil {
		return errors.Join(&os.PathError{Op: "mount", Path: v.Dir, Err: err}, os.Remove(v.Dir))
	}
	v.isMounted = true
	return nil
}

// unmount also removes the directory, which detaches the copies in other mount namespaces.
func (v *Volume) unmount(flags int) error {
	if err := unix.Unmount(v.Dir, flags); err != nil {
		return &os.PathError{Op: "unmount", Path: v.Dir, Err: err}
	}
	v.isMounted = false
	return os.Remove(v.Dir)
}

// SetLimits changes the limits for all later operations.
func (v *Volume) SetLimits(limits Limits) error {
	v.changes++
	err := json.NewEncoder(v.limits).Encode(limits)
	if err == nil {
		_, err = v.server.AwaitText(time.Minute, formatConfirmation(v.changes))
	}
	if err != nil {
		return fmt.Errorf("set the limits of a volume: %w: %s", err, v.server.Output.Tail(3))
	}
	return nil
}

// Remount empties the page cache of the volume, as a reboot does. No file may be open.
func (v *Volume) Remount() error {
	if err := v.unmount(0); err != nil {
		return err
	}
	return v.mount()
}

// Sync writes all that the page cache holds for the volume.
func (v *Volume) Sync() error {
	dir, err := os.Open(v.Dir)
	if err != nil {
		return err
	}
	return errors.Join(os.NewSyscallError("syncfs", unix.Syncfs(int(dir.Fd()))), dir.Close())
}

// Counts are the operations that a volume has completed, and their bytes.
type Counts struct{ Reads, ReadBytes, Writes, WrittenBytes float64 }

// Since returns the growth since earlier counts.
func (c Counts) Since(earlier Counts) Counts {
	return Counts{c.Reads - earlier.Reads, c.ReadBytes - earlier.ReadBytes,
		c.Writes - earlier.Writes, c.WrittenBytes - earlier.WrittenBytes}
}

// ReadCounts returns the counts since the volume's creation.
func (v *Volume) ReadCounts() (c Counts, err error) {
	text, err := os.ReadFile(v.sysfsPath("stat"))
	if err != nil {
		return c, err
	}
	const sectorBytes = 512
	var skipped float64
	_, err = fmt.Sscan(string(text), &c.Reads, &skipped, &c.ReadBytes, &skipped, &c.Writes, &skipped, &c.WrittenBytes)
	c.ReadBytes *= sectorBytes
	c.WrittenBytes *= sectorBytes
	return c, err
}

// Close discards the volume, and removes its device and its files. End its users first.
func (v *Volume) Close() (err error) {
	if v.isMounted {
		err = errors.Join(v.SetLimits(Limits{}), v.unmount(unix.MNT_DETACH))
	}
	for _, undo := range slices.Backward(v.undo) {
		err = errors.Join(err, undo())
	}
	v.undo = nil
	return err
}
