package files

import (
	"os"

	"golang.org/x/sys/unix"
)

// DropCache removes a file of the operating system's file system from the page cache. It is for retained files, which only a copy of the directory
// may still read. Their pages would count as memory of the container. New files also get freed pages faster than unused ones, above all in virtual
// machines. After an error, the file stays cached.
func DropCache(path string) {
	f, err := os.Open(path)
	if err != nil {
		return
	}
	_ = unix.Fadvise(int(f.Fd()), 0, 0, unix.FADV_DONTNEED)
	_ = f.Close() // nothing was written
}
