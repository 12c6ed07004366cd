package files

import (
	"encoding/binary"
	"errors"
	"fmt"
	"os"

	"golang.org/x/sys/unix"
)

// inotify is the descriptor of an inotify instance that watches directories.
type inotify int

// watchListings begins to observe directories, see CopyDetector.Watch.
func watchListings(dirs []string) (listings, error) {
	fd, err := unix.InotifyInit1(unix.IN_CLOEXEC | unix.IN_NONBLOCK)
	if err != nil {
		return nil, os.NewSyscallError("inotify_init1", err)
	}

	for _, dir := range dirs {
		if err := inotify(fd).watch(dir); err != nil {
			inotify(fd).close()
			return nil, fmt.Errorf("watch %s: %w", dir, err)
		}
	}
	return inotify(fd), nil
}

// watch adds a directory. It refuses file systems that can be read without this kernel's knowledge,
// as from another machine or from outside a sandbox.
func (n inotify) watch(dir string) error {
	var st unix.Statfs_t
	if err := unix.Statfs(dir, &st); err != nil {
		return err
	}

	const zfsMagic = 0x2fc12fc1
	switch uint32(st.Type) {
	case unix.EXT4_SUPER_MAGIC, unix.XFS_SUPER_MAGIC, unix.BTRFS_SUPER_MAGIC, unix.F2FS_SUPER_MAGIC, zfsMagic,
		unix.TMPFS_MAGIC, unix.RAMFS_MAGIC, unix.OVERLAYFS_SUPER_MAGIC:
		_, err := unix.InotifyAddWatch(int(n), dir, unix.IN_ACCESS)
		return err
	}
	return errors.ErrUnsupported
}

// haveOccurred implements listings. An event with a name is about a file in a directory. Any other
// event is about the directory itself, or says that events were lost.
func (n inotify) haveOccurred() (listed bool) {
	const nameLengthOffset = 12 // in struct inotify_event
	var buffer [4096]byte
	for {
		size, err := unix.Read(int(n), buffer[:])
		if size <= 0 {
			return listed || !errors.Is(err, unix.EAGAIN)
		}
		for events := buffer[:size]; len(events) > 0; {
			nameLength := binary.NativeEndian.Uint32(events[nameLengthOffset:])
			listed = listed || nameLength == 0
			events = events[unix.SizeofInotifyEvent+nameLength:]
		}
	}
}

func (n inotify) close() { _ = unix.Close(int(n)) }

// emptyUnused durably truncates a file to zero bytes. It fails if the file is open elsewhere or has
// a second name. So a copy gets the whole content or none, and a hard link keeps its content.
func emptyUnused(path string) (err error) {
	f, err := os.OpenFile(path, os.O_WRONLY|unix.O_NOFOLLOW, 0)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, f.Close()) }()

	var st unix.Stat_t
	if err := unix.Fstat(int(f.Fd()), &st); err != nil {
		return err
	}
	if st.Nlink > 1 {
		return unix.EMLINK
	}

	// The kernel grants a write lease only to the sole user of a file, and makes others wait in
	// open until the lease ends. It announces them with SIGIO, which Go programs ignore.
	if _, err := unix.FcntlInt(f.Fd(), unix.F_SETLEASE, unix.F_WRLCK); err != nil {
		return err
	}
	err = f.Truncate(0)
	_, unlockErr := unix.FcntlInt(f.Fd(), unix.F_SETLEASE, unix.F_UNLCK)
	return errors.Join(err, unlockErr, f.Sync())
}
