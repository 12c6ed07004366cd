package measure

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
)

// LoopDisk is a new ext4 file system on a loop device, which counts all that reaches it. That
// includes the file system's journal.
type LoopDisk struct {
	// Dir is where it is mounted.
	Dir      string
	counters string // path of the device's statistics
}

// Wear is what a disk has received.
type Wear struct{ Bytes, Flushes float64 }

// MountLoopDisk creates a sparse image in dir, and mounts it there. It needs Linux and root.
func MountLoopDisk(dir string) (*LoopDisk, error) {
	image, d := filepath.Join(dir, "image"), &LoopDisk{Dir: filepath.Join(dir, "mounted")}
	for _, command := range [][]string{
		{"mkdir", d.Dir},
		// Otherwise the kernel initializes the file system during the measurement.
		{"mkfs.ext4", "-q", "-E", "lazy_itable_init=0,lazy_journal_init=0", image, "16G"},
		{"mount", "-o", "loop", image, d.Dir},
	} {
		if _, err := runCommand(command...); err != nil {
			return nil, fmt.Errorf("make a file system on a loop device, which needs root: %w", err)
		}
	}
	device, err := runCommand("mountpoint", "--fs-devno", d.Dir)
	if err != nil {
		return nil, errors.Join(err, d.Unmount())
	}
	d.counters = "/sys/dev/block/" + device + "/stat"
	return d, nil
}

// Unmount unmounts the file system, which also frees the loop device.
func (d *LoopDisk) Unmount() error {
	_, err := runCommand("umount", d.Dir)
	return err
}

// ReadWear syncs the file system, and returns the wear so far.
func (d *LoopDisk) ReadWear() (Wear, error) {
	if _, err := runCommand("sync", "--file-system", d.Dir); err != nil {
		return Wear{}, err
	}
	text, err := os.ReadFile(d.counters)
	if err != nil {
		return Wear{}, err
	}
	return parseWear(string(text))
}

// parseWear parses the statistics of a block device (Documentation/block/stat.rst in Linux).
func parseWear(text string) (Wear, error) {
	const writtenSectors, flushRequests, sectorSize = 6, 15, 512
	fields := strings.Fields(text)
	if len(fields) <= flushRequests {
		return Wear{}, errors.New("the kernel does not count flushes")
	}
	sectors, sectorsErr := strconv.ParseFloat(fields[writtenSectors], 64)
	flushes, flushesErr := strconv.ParseFloat(fields[flushRequests], 64)
	return Wear{sectors * sectorSize, flushes}, errors.Join(sectorsErr, flushesErr)
}

func runCommand(command ...string) (string, error) {
	out, err := exec.Command(command[0], command[1:]...).CombinedOutput()
	if out = bytes.TrimSpace(out); err != nil {
		return "", fmt.Errorf("%s: %w: %s", command[0], err, out)
	}
	return string(out), nil
}
