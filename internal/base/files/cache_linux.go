package files

import (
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
