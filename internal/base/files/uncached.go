package files

import (
	"errors"
	"io"
	"os"
	"syscall"
	"unsafe"
)

// directAlignment is a multiple of the sector size of all usual disks.
const directAlignment = 4096

// Uncached is a file whose reads come from the disk. They neither use nor change the page cache. It
// is not safe for concurrent use.
type Uncached struct {
	file   *os.File
	buffer []byte // aligned
}

// OpenUncached opens a file of the operating system for reads from the disk. Where that is not
// possible, as on some file systems and on macOS, the reads are usual ones.
func OpenUncached(path string) (*Uncached, error) {
	u, err := openAligned(path, directFlag)
	if err == nil {
		// Some file systems accept the flag, and refuse the reads.
		if _, err = u.ReadAt(make([]byte, 1), 0); !errors.Is(err, syscall.EINVAL) {
			return u, nil
		}
		_ = u.Close() // nothing was written
	}
	if errors.Is(err, syscall.EINVAL) {
		return openAligned(path, 0)
	}
	return nil, err
}

func openAligned(path string, flag int) (*Uncached, error) {
	f, err := os.OpenFile(path, os.O_RDONLY|flag, 0)
	if err != nil {
		return nil, err
	}
	return &Uncached{file: f}, nil
}

// ReadAt implements io.ReaderAt.
func (u *Uncached) ReadAt(p []byte, offset int64) (int, error) {
	skipped := int(offset % directAlignment)
	size := (skipped + len(p) + directAlignment - 1) &^ (directAlignment - 1)
	if len(u.buffer) < size {
		b := make([]byte, 2*size+directAlignment)
		u.buffer = b[-uintptr(unsafe.Pointer(&b[0]))&(directAlignment-1):]
	}

	// os.File.ReadAt would go on after a read that has reached the unaligned end of the file.
	filled := 0
	for filled < size && filled%directAlignment == 0 {
		n, err := syscall.Pread(int(u.file.Fd()), u.buffer[filled:size], offset-int64(skipped-filled))
		if errors.Is(err, syscall.EINTR) {
			continue
		}
		if err != nil {
			return 0, &os.PathError{Op: "read", Path: u.file.Name(), Err: err}
		}
		if n == 0 {
			break
		}
		filled += n
	}

	if n := copy(p, u.buffer[min(skipped, filled):filled]); n < len(p) {
		return n, io.EOF
	}
	return len(p), nil
}

// Close implements io.Closer.
func (u *Uncached) Close() error { return u.file.Close() }
