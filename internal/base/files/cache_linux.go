package files

import (
	"errors"
	"os"

	"golang.org/x/sys/unix"
)

// DropCache evicts a part of a file from the page cache. path is in the file system of the
// operating system. After an error, the file stays cached.
//
// It is for files that will probably not be read again. Their pages would count as memory of the
// container. New files also get freed pages faster than unused ones, above all in virtual machines.
func DropCache(path string, offset, size int64) {
	f, err := os.Open(path)
	if err != nil {
		return
	}
	_ = unix.Fadvise(int(f.Fd()), offset, size, unix.FADV_DONTNEED)
	_ = f.Close() // nothing was written
}

// WriteBack waits for the writes that are in flight for the first size bytes of a file. Then it
// passes the rest of these bytes to the disk, without waiting. It makes nothing durable.
//
// After an error the file must be discarded, because a later sync does not report that error again.
func WriteBack(fd uintptr, size int64) error {
	err := unix.SyncFileRange(int(fd), 0, size, unix.SYNC_FILE_RANGE_WAIT_BEFORE|unix.SYNC_FILE_RANGE_WRITE)
	for _, harmless := range []error{errors.ErrUnsupported, unix.EPERM, unix.EINVAL, unix.EINTR} { // as in sandboxes
		if errors.Is(err, harmless) {
			return nil
		}
	}
	return os.NewSyscallError("sync_file_range", err)
}

// directFlag opens a file whose reads bypass the page cache.
const directFlag = unix.O_DIRECT
