package files

import (
	"errors"
	"fmt"

	"golang.org/x/sys/unix"
)

// ErrUnwritable says that a directory permits no new files.
var ErrUnwritable = errors.New("permits no new files")

// Inspector is implemented by a System that can tell in advance whether new files would fail.
type Inspector interface {
	// FreeInodes returns how many more files the volume of a directory can hold. The error is
	// errors.ErrUnsupported if the volume has no such limit.
	FreeInodes(dir string) (int64, error)

	// CheckWritable returns ErrUnwritable if the permissions of a directory or a read-only volume
	// forbid new files in it. Any other failure gives nil.
	CheckWritable(dir string) error
}

// FreeInodes implements Inspector.
func (osSystem) FreeInodes(dir string) (int64, error) {
	var st unix.Statfs_t
	if err := unix.Statfs(dir, &st); err != nil {
		return 0, fmt.Errorf("read the free inodes of %s: %w", dir, err)
	}
	if st.Files == 0 {
		return 0, errors.ErrUnsupported
	}
	return int64(min(st.Ffree, maxVolumeBytes)), nil
}

// CheckWritable implements Inspector.
func (osSystem) CheckWritable(dir string) error {
	err := unix.Access(dir, unix.W_OK|unix.X_OK)
	if errors.Is(err, unix.EACCES) || errors.Is(err, unix.EPERM) || errors.Is(err, unix.EROFS) {
		return fmt.Errorf("%s %w: %w", dir, ErrUnwritable, err)
	}
	return nil
}
