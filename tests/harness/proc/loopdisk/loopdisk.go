// Package loopdisk creates real file systems on loop devices, for tests and benchmarks. They can
// lose power and be frozen. It needs Linux, root and util-linux.
package loopdisk

import (
	"bytes"
	"fmt"
	"os/exec"
	"path/filepath"
)

// FileSystem is the type of a file system, as mount names it.
type FileSystem string

// The file systems that a Disk can have.
const (
	Ext4 FileSystem = "ext4"
	XFS  FileSystem = "xfs"
)

// imageSize leaves a member all the room that it wants. The image is sparse.
const imageSize = "16G"

// Check returns an error if this machine lacks loop devices, or the program that creates f.
func (f FileSystem) Check() error {
	if _, err := exec.LookPath(f.mkfs()); err != nil {
		return err
	}
	_, err := run("losetup", "--find")
	return err
}

func (f FileSystem) mkfs() string { return "mkfs." + string(f) }

// Disk is a file system in an image file.
type Disk struct {
	// Dir is where it is mounted.
	Dir   string
	image string
}

// New creates an image in dir, and mounts it in a subdirectory. The caller must unmount it.
func New(dir string, f FileSystem) (*Disk, error) {
	d := &Disk{Dir: filepath.Join(dir, "mounted"), image: filepath.Join(dir, "image")}
	mkfs := []string{f.mkfs(), "-q", d.image}
	if f == Ext4 {
		// Otherwise the kernel initializes the file system during a measurement.
		mkfs = append(mkfs, "-E", "lazy_itable_init=0,lazy_journal_init=0")
	}

	for _, command := range [][]string{{"mkdir", d.Dir}, {"truncate", "--size", imageSize, d.image}, mkfs} {
		if _, err := run(command...); err != nil {
			return nil, fmt.Errorf("create a file system: %w", err)
		}
	}
	if err := d.Mount(); err != nil {
		return nil, err
	}
	return d, nil
}

// Mount mounts the file system again after Unmount.
func (d *Disk) Mount() error {
	if _, err := run("mount", "-o", "loop", d.image, d.Dir); err != nil {
		return fmt.Errorf("mount a loop device, which needs root: %w", err)
	}
	return nil
}

// Unmount unmounts the file system, which also frees the loop device.
func (d *Disk) Unmount() error {
	_, err := run("umount", d.Dir)
	return err
}

// Sync makes all files durable.
func (d *Disk) Sync() error {
	_, err := run("sync", "--file-system", d.Dir)
	return err
}

// SysfsDir returns the kernel's directory for the device. It fails unless Dir is a mount point.
func (d *Disk) SysfsDir() (string, error) {
	device, err := run("mountpoint", "--fs-devno", d.Dir)
	if err != nil {
		return "", err
	}
	return "/sys/dev/block/" + device, nil
}

func run(command ...string) (string, error) {
	out, err := exec.Command(command[0], command[1:]...).CombinedOutput()
	if out = bytes.TrimSpace(out); err != nil {
		return "", fmt.Errorf("%s: %w: %s", command[0], err, out)
	}
	return string(out), nil
}
