package files

import (
	"errors"
	"io"

	"golang.org/x/sys/unix"
)

// FindDataEnd returns an offset behind which a file of a size has only zeros. It asks the file
// system for holes, which include preallocated space, and returns size if that cannot tell. It
// keeps the file's position, but nothing else may use that meanwhile.
func FindDataEnd(f File, size int64) (end int64, err error) {
	seeker, ok := f.(io.Seeker)
	if !ok {
		return size, nil
	}
	position, err := seeker.Seek(0, io.SeekCurrent)
	if err != nil {
		return 0, err
	}

	for end < size {
		data, err := seeker.Seek(end, unix.SEEK_DATA)
		if errors.Is(err, unix.ENXIO) { // only a hole follows
			break
		}
		if err == nil {
			end, err = seeker.Seek(data, unix.SEEK_HOLE)
		}
		if err != nil || end <= data {
			end = size
		}
	}
	_, err = seeker.Seek(position, io.SeekStart)
	return min(end, size), err
}
