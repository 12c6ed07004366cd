package robustness

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/dolmen-io/dolmen/internal/testkit/slowdisk"
)

// disks can slow down the fsyncs of each member, and fail its reads.
type disks struct {
	tb  testing.TB
	dir string
	all map[int]*slowdisk.Disk
}

func newDisks(tb testing.TB) *disks {
	tb.Helper()
	// Not TempDir: the name of a socket is short.
	dir, err := os.MkdirTemp("", "disks")
	if err != nil {
		tb.Fatal(err)
	}
	d := &disks{tb: tb, dir: dir, all: map[int]*slowdisk.Disk{}}
	tb.Cleanup(d.close)
	return d
}

// launchCommand returns the command that starts member i on its disk. Unless bytes is 0, the data
// is in a file system of this size.
func (d *disks) launchCommand(i int, bytes int64) []string {
	slow := d.all[i]
	if slow == nil {
		var err error
		if slow, err = slowdisk.New(filepath.Join(d.dir, fmt.Sprint("m", i))); err != nil {
			d.tb.Fatal(err)
		}
		d.all[i] = slow
	}
	return append([]string{os.Args[0], launchWord, "-tmpfs=" + strconv.FormatInt(bytes, 10), "--"},
		slow.TableLauncher()...)
}

// fillName is the name of the file in the data directory that takes the free space.
const fillName = "filler"

// fillDisk writes a file until at most leave bytes are free on the file system of a member's data.
// It tries again if the member has taken some of the free space meanwhile.
func fillDisk(dataDir string, leave int64) (err error) {
	for range 100 {
		if err = growFiller(dataDir, leave); !errors.Is(err, unix.ENOSPC) {
			break
		}
	}
	return err
}

// growFiller adds the space that is free now to the file of fillDisk, except leave bytes.
func growFiller(dataDir string, leave int64) error {
	var st unix.Statfs_t
	if err := unix.Statfs(dataDir, &st); err != nil {
		return os.NewSyscallError("statfs", err)
	}
	size := int64(st.Bavail)*st.Bsize - leave
	if size <= 0 {
		return nil
	}
	f, err := os.OpenFile(filepath.Join(dataDir, fillName), os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return err
	}
	defer f.Close()
	held, err := f.Seek(0, io.SeekEnd)
	if err != nil {
		return err
	}
	return os.NewSyscallError("fallocate", unix.Fallocate(int(f.Fd()), 0, held, size))
}

// freeDisk removes the file of fillDisk.
func freeDisk(dataDir string) error {
	if err := os.Remove(filepath.Join(dataDir, fillName)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}

// unmountAll unmounts the file systems of members that have ended.
func unmountAll(dataDirs []string) error {
	var all error
	for _, dir := range dataDirs {
		if err := unix.Unmount(dir, unix.MNT_DETACH); err != nil && !errors.Is(err, unix.EINVAL) { // it never started
			all = errors.Join(all, os.NewSyscallError("umount", err))
		}
	}
	return all
}

func (d *disks) close() {
	for i, slow := range d.all {
		if err := slow.Close(); err != nil {
			d.tb.Errorf("the disk of m%d: %v", i, err)
		}
	}
	os.RemoveAll(d.dir)
}

// setDelay makes each fsync of member i take at least delay.
func (d *disks) setDelay(i int, delay time.Duration) { d.all[i].SetDelay(delay) }

// failReads makes a file of member i unreadable. An empty name ends the fault.
func (d *disks) failReads(i int, name string) { d.all[i].FailReads(name) }
