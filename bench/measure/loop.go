package measure

import (
	"errors"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"github.com/dolmen-io/dolmen/tests/harness/proc/loopdisk"
)

// LoopDisk is a new ext4 file system on a loop device, which counts all that reaches it. That
// includes the file system's journal.
type LoopDisk struct {
	*loopdisk.Disk
	counters string // path of the device's statistics
}

// Wear is what a disk has received.
type Wear struct{ Bytes, Flushes float64 }

// MountLoopDisk creates a sparse image in dir, and mounts it there. It needs Linux and root.
func MountLoopDisk(dir string) (*LoopDisk, error) {
	disk, err := loopdisk.New(dir, loopdisk.Ext4)
	if err != nil {
		return nil, err
	}
	device, err := disk.SysfsDir()
	if err != nil {
		return nil, errors.Join(err, disk.Unmount())
	}
	return &LoopDisk{Disk: disk, counters: filepath.Join(device, "stat")}, nil
}

// ReadWear syncs the file system, and returns the wear so far.
func (d *LoopDisk) ReadWear() (Wear, error) {
	if err := d.Sync(); err != nil {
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
