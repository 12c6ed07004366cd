package loopdisk

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"unsafe"
)

// Requests of ioctl, and an argument. ext4 and XFS share them.
const (
	freezeRequest   = 0xc0045877 // FIFREEZE
	shutdownRequest = 0x8004587d // EXT4_IOC_SHUTDOWN, XFS_IOC_GOINGDOWN
	noLogFlush      = 2          // EXT4_GOING_FLAGS_NOLOGFLUSH, XFS_FSOP_GOING_FLAGS_NOLOGFLUSH
)

// CutPower shuts the file system down without a flush of its data or its journal. All I/O then fails
// until it is unmounted and mounted again.
//
// The device keeps each write that has reached it. So the loss of a drive's cache is not imitated.
func (d *Disk) CutPower() error { return d.ioctl(shutdownRequest, noLogFlush) }

// Freeze blocks all changes to the file system until thaw is called. A blocked process cannot be
// killed, so call thaw before you wait for one. The end of this process thaws too.
func (d *Disk) Freeze() (thaw func() error, err error) {
	// The shell thaws when its input is closed. Its own process group keeps Ctrl-C from it.
	shell := exec.Command("sh", "-c", `read -r _; exec fsfreeze --unfreeze "$0"`, d.Dir)
	shell.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	input, err := shell.StdinPipe()
	if err != nil {
		return nil, err
	}
	if err := shell.Start(); err != nil {
		return nil, err
	}

	if err := d.ioctl(freezeRequest, 0); err != nil {
		_ = shell.Process.Kill() // there is nothing to thaw
		_ = shell.Wait()
		return nil, err
	}
	return func() error { return errors.Join(input.Close(), shell.Wait()) }, nil
}

// ioctl sends a request to the file system. It refuses unless the image is mounted at Dir, since
// the request would otherwise strike a file system of the machine.
func (d *Disk) ioctl(request uintptr, argument uint32) error {
	// The open directory prevents an unmount after the check.
	root, err := os.Open(d.Dir)
	if err != nil {
		return err
	}
	defer root.Close()
	if err := d.checkMounted(); err != nil {
		return fmt.Errorf("check that %s is mounted at %s: %w", d.image, d.Dir, err)
	}

	_, _, errno := syscall.Syscall(syscall.SYS_IOCTL, root.Fd(), request, uintptr(unsafe.Pointer(&argument)))
	if errno != 0 {
		return &os.PathError{Op: "ioctl", Path: d.Dir, Err: errno}
	}
	return nil
}

func (d *Disk) checkMounted() error {
	device, err := d.SysfsDir()
	if err != nil {
		return err
	}
	backing, err := os.ReadFile(filepath.Join(device, "loop", "backing_file"))
	if err != nil {
		return err
	}

	mounted, mountedErr := os.Stat(strings.TrimSpace(string(backing)))
	image, imageErr := os.Stat(d.image)
	if err := errors.Join(mountedErr, imageErr); err != nil {
		return err
	}
	if !os.SameFile(mounted, image) {
		return errors.New("another image is mounted there")
	}
	return nil
}
