package files

import (
	"cmp"
	"errors"
	"os"
	"path/filepath"
	"strconv"
	"sync"

	"go.etcd.io/etcd/client/pkg/v3/fileutil"
	"golang.org/x/sys/unix"
)

// linkableDirs has as its keys the directories in which an unnamed file has got a name.
var linkableDirs sync.Map

// CreateUnnamed implements unnamer. Some FUSE file systems create unnamed files, but cannot link
// them. The caller would learn that only after it has written the file. So the first call for a
// directory tries it with an empty file.
func (s osSystem) CreateUnnamed(temporary string) (File, error) {
	dir := parentDir(temporary)
	if _, isLinkable := linkableDirs.Load(dir); isLinkable {
		return s.openUnnamed(dir)
	}

	trial, err := s.openUnnamed(dir)
	if err != nil {
		return nil, err
	}
	linkErr := s.Link(trial, temporary)
	if err := trial.Close(); err != nil || linkErr != nil {
		// Whatever the reason, a named file either works or fails with the error that matters.
		return nil, errors.ErrUnsupported
	}
	if err := removeIfExists(s, temporary); err != nil {
		return nil, err
	}

	linkableDirs.Store(dir, true)
	return s.openUnnamed(dir)
}

// openUnnamed creates an empty, locked file without a name on the volume of dir. It returns
// errors.ErrUnsupported if the system cannot create such a file, or if /proc is missing.
func (s osSystem) openUnnamed(dir string) (File, error) {
	if _, err := os.Lstat(openFiles); err != nil { // without it, Link could not name the file later
		return nil, errors.ErrUnsupported
	}

	// Opening a directory with O_TMPFILE creates the file. So TryLockFile locks and returns that
	// new file, not dir.
	f, err := fileutil.TryLockFile(dir, os.O_RDWR|unix.O_TMPFILE, FileMode)
	// Kernels that do not know O_TMPFILE return EISDIR. File systems that do not support it return
	// EOPNOTSUPP or EINVAL.
	for _, unsupported := range []error{unix.EOPNOTSUPP, unix.EISDIR, unix.EINVAL} {
		if errors.Is(err, unsupported) {
			return nil, errors.ErrUnsupported
		}
	}

	if err != nil {
		return nil, err
	}
	return osFile{f.File, s.noSync}, nil
}

// openFiles is a directory with a symbolic link to each open file of the process.
const openFiles = "/proc/self/fd"

// Link implements unnamer. An unnamed file can get a name only through its link in openFiles.
func (osSystem) Link(f File, name string) error {
	open, ours := f.(osFile)
	if !ours {
		return errors.ErrUnsupported
	}
	from := filepath.Join(openFiles, strconv.Itoa(int(open.Fd())))
	if err := unix.Linkat(unix.AT_FDCWD, from, unix.AT_FDCWD, name, unix.AT_SYMLINK_FOLLOW); err != nil {
		return &os.LinkError{Op: "link", Old: from, New: name, Err: err}
	}
	InheritOwner(name)
	return nil
}

// SyncVolume implements System.
func (s osSystem) SyncVolume(dir string) error {
	if s.noSync {
		return nil
	}
	d, err := os.Open(dir)
	if err != nil {
		return err
	}
	if err = unix.Syncfs(int(d.Fd())); err != nil {
		err = &os.PathError{Op: "sync the volume of", Path: dir, Err: err}
	}
	return errors.Join(err, d.Close())
}

// blockBytes returns the unit in which a volume counts its blocks. On FUSE, Bsize can be a much
// larger size that the file system prefers for transfers.
func blockBytes(st *unix.Statfs_t) uint64 { return uint64(cmp.Or(st.Frsize, st.Bsize)) }
