package files

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/user"
	"path/filepath"
	"slices"
	"strconv"
	"syscall"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/fileutil"
	"golang.org/x/sys/unix"
)

// OS returns the file system of the operating system. If root creates files, they get the owner of
// their directory: see InheritOwner.
func OS() System { return osSystem{} }

// Unsynced is OS without syncs, for --unsafe-no-fsync. A crash of the machine may damage any file.
func Unsynced() System { return osSystem{noSync: true} }

type osSystem struct{ noSync bool }

type osFile struct {
	*os.File
	noSync bool
}

func parentDir(name string) string { return filepath.Dir(filepath.Clean(name)) }

// OpenFile implements System.
func (s osSystem) OpenFile(name string, flag int, perm fs.FileMode) (File, error) {
	f, err := os.OpenFile(name, flag, perm)
	if err != nil {
		return nil, err // not f: a nil *os.File in an interface is not nil
	}
	if flag&os.O_CREATE != 0 {
		InheritOwner(name)
	}
	return osFile{f, s.noSync}, nil
}

// lockTimeout is the time for which Lock retries. A file that this process has just closed may
// still be locked for a moment: if the process starts a child at the same time, the child shares
// all open files, and their locks, from fork until it runs its own program.
const lockTimeout = time.Second

// Lock implements System. It retries for lockTimeout before it returns ErrLocked.
func (s osSystem) Lock(name string, flag int, perm fs.FileMode) (File, error) {
	for deadline := time.Now().Add(lockTimeout); ; time.Sleep(time.Millisecond) {
		f, err := fileutil.TryLockFile(name, flag, perm)
		switch {
		case err == nil:
			if flag&os.O_CREATE != 0 {
				InheritOwner(name)
			}
			return osFile{f.File, s.noSync}, nil
		case !errors.Is(err, fileutil.ErrLocked):
			return nil, err
		case time.Now().After(deadline):
			return nil, fmt.Errorf("%w: %s", ErrLocked, name)
		}
	}
}

// Mkdir implements System.
func (osSystem) Mkdir(name string, perm fs.FileMode) error {
	err := os.Mkdir(name, perm)
	if err == nil {
		InheritOwner(name)
	}
	return err
}

// MkdirAll implements System.
func (osSystem) MkdirAll(name string, perm fs.FileMode) error { return MkdirAllOwned(name, perm) }

// ReadDir implements System.
func (osSystem) ReadDir(name string) ([]fs.DirEntry, error) { return os.ReadDir(name) }

// Stat implements System.
func (osSystem) Stat(name string) (fs.FileInfo, error) { return os.Stat(name) }

// Rename implements System.
func (osSystem) Rename(from, to string) error { return os.Rename(from, to) }

// Remove implements System.
func (osSystem) Remove(name string) error { return os.Remove(name) }

// RemoveAll implements System.
func (osSystem) RemoveAll(name string) error { return os.RemoveAll(name) }

// SyncDir implements System.
func (s osSystem) SyncDir(name string) error {
	d, err := os.Open(name)
	if err != nil {
		return err
	}
	return errors.Join(osFile{d, s.noSync}.Sync(), d.Close())
}

// Sync implements File.
func (f osFile) Sync() error {
	if f.noSync {
		return nil
	}
	return f.File.Sync()
}

// WriteBackFile is WriteBack for a file of OS. It does nothing on other file systems.
func WriteBackFile(f File, size int64) error {
	if open, ours := f.(osFile); ours && !open.noSync {
		return WriteBack(open.Fd(), size)
	}
	return nil
}

// SetModTime implements File.
func (f osFile) SetModTime(t time.Time) error {
	at := unix.NsecToTimeval(t.UnixNano())
	if err := unix.Futimes(int(f.Fd()), []unix.Timeval{at, at}); err != nil {
		return &os.PathError{Op: "set the time of", Path: f.Name(), Err: err}
	}
	return nil
}

// Preallocate implements File.
func (f osFile) Preallocate(size int64) error { return fileutil.Preallocate(f.File, size, true) }

// SyncData implements File. It repeats the call after EINTR, like os.File.Sync. Network and FUSE
// file systems may return EINTR, which does not mean that writing has failed.
func (f osFile) SyncData() error {
	if f.noSync {
		return nil
	}
	for {
		if err := fileutil.Fdatasync(f.File); !errors.Is(err, syscall.EINTR) {
			return err
		}
	}
}

// Space implements System. free does not include the space that file systems reserve for root.
func (osSystem) Space(name string) (size, free int64, err error) {
	var st unix.Statfs_t
	if err := unix.Statfs(name, &st); err != nil {
		return 0, 0, fmt.Errorf("read the free space of %s: %w", name, err)
	}
	return measureVolume(blockBytes(&st), st.Blocks, st.Bavail)
}

// maxVolumeBytes limits the figures of a volume, so that sums of them do not overflow. File systems
// without a fixed size often report the largest number.
const maxVolumeBytes = 1 << 60

// measureVolume converts the blocks of a volume to bytes. The error is errors.ErrUnsupported if the
// volume reports no size, as ramfs, tmpfs with size=0, and some FUSE file systems do.
func measureVolume(unit, blocks, available uint64) (size, free int64, err error) {
	if unit == 0 || blocks == 0 {
		return 0, 0, errors.ErrUnsupported
	}
	bytes := func(n uint64) int64 { return int64(min(n, maxVolumeBytes/unit) * unit) }
	return bytes(blocks), bytes(available), nil
}

// OnSameDevice reports whether two files are on the same device. It returns false if that is not
// known.
func OnSameDevice(a, b fs.FileInfo) bool {
	first, known := a.Sys().(*syscall.Stat_t)
	second, bothKnown := b.Sys().(*syscall.Stat_t)
	return known && bothKnown && first.Dev == second.Dev
}

// InheritOwner sets the owner and the group of a file or directory that root has created to those
// of its parent directory. Otherwise a command that an operator runs as root would leave files that
// the user of the service cannot read.
//
// InheritOwner does nothing if the process does not run as root, or if the parent directory belongs
// to root. It reports no errors, because some file systems have no owners, and root may lack the
// permission in a container. The file then still belongs to root.
func InheritOwner(path string) {
	uid, gid, other := heir(filepath.Dir(filepath.Clean(path)))
	var file unix.Stat_t
	if !other || unix.Lstat(path, &file) != nil || file.Uid != 0 {
		return
	}

	if file.Mode&unix.S_IFMT != unix.S_IFDIR && file.Nlink > 1 {
		return // the user of the directory may have made a hard link to a file of root, to become its owner
	}
	_ = unix.Lchown(path, uid, gid)
}

// heir returns the owner and the group that a new file in dir must get. other is false if nothing
// has to change, because the process does not run as root or the directory belongs to root.
func heir(dir string) (uid, gid int, other bool) {
	if os.Geteuid() != 0 {
		return 0, 0, false
	}
	var info unix.Stat_t
	err := unix.Stat(dir, &info)
	return int(info.Uid), int(info.Gid), err == nil && info.Uid != 0
}

// InheritOwners is InheritOwner for all files in a directory. It is for libraries that create files
// by themselves.
func InheritOwners(dir string) {
	if _, _, other := heir(dir); !other {
		return
	}
	entries, _ := os.ReadDir(dir) // after an error the files still belong to root, see InheritOwner
	for _, e := range entries {
		InheritOwner(filepath.Join(dir, e.Name()))
	}
}

// MkdirAllOwned creates a directory and its missing parents, like os.MkdirAll. If the process runs
// as root, each new directory gets the owner and the group of its parent (see InheritOwner).
func MkdirAllOwned(path string, perm fs.FileMode) error {
	var missing []string // the directories that MkdirAll will create, the deepest first
	for dir := filepath.Clean(path); ; dir = filepath.Dir(dir) {
		if _, err := os.Stat(dir); !errors.Is(err, fs.ErrNotExist) {
			break
		}
		missing = append(missing, dir)
	}

	// Each directory takes the owner of its parent, so the parents come first. MkdirAll may have
	// created some of them even if it fails.
	err := os.MkdirAll(path, perm)
	for _, dir := range slices.Backward(missing) {
		InheritOwner(dir)
	}
	return err
}

// explainedError marks an error that ExplainAccess has already extended.
type explainedError struct{ error }

func (e explainedError) Unwrap() error { return e.error }

// ExplainAccess extends a permission error if the file belongs to another user: it names the owner
// and the user of this process, and says what to do. It returns other errors unchanged, and also an
// error that it has already extended.
func ExplainAccess(err error) error {
	if errors.As(err, new(explainedError)) {
		return err
	}
	var refused *fs.PathError
	if !errors.As(err, &refused) || !errors.Is(refused.Err, fs.ErrPermission) {
		return err
	}

	other, found := FindOtherOwner(refused.Path)
	if !found {
		return err
	}

	owner, self := userName(other.UID), userName(os.Geteuid())
	return explainedError{
		fmt.Errorf(
			"%w; %s belongs to %s, and this process runs as %s: start it as %s, or give %s what it needs with chown",
			err, other.Path, owner, self, owner, self),
	}
}

// Ownership is a file with its owner and its group.
type Ownership struct {
	Path     string
	UID, GID int
}

// String returns the fact as a clause for an error.
func (o Ownership) String() string { return o.Path + " belongs to " + userName(o.UID) }

// FindOtherOwner returns the ownership of a file, and reports whether the owner is another user
// than that of this process. If the file does not exist or cannot be reached, the nearest directory
// above it counts.
func FindOtherOwner(path string) (Ownership, bool) {
	path, info, found := statNearest(path)
	if !found {
		return Ownership{}, false
	}
	stat, ownerKnown := info.Sys().(*syscall.Stat_t)
	if !ownerKnown {
		return Ownership{}, false
	}
	return Ownership{Path: path, UID: int(stat.Uid), GID: int(stat.Gid)}, int(stat.Uid) != os.Geteuid()
}

// statNearest returns the path and the attributes of a file. If Stat fails for the file, it returns
// those of the nearest directory above it for which Stat succeeds, and false if there is none.
func statNearest(path string) (string, fs.FileInfo, bool) {
	for {
		if info, err := os.Stat(path); err == nil {
			return path, info, true
		}
		parent := filepath.Dir(path)
		if parent == path {
			return "", nil, false
		}
		path = parent
	}
}

// userName returns the name of a user, or the number if it has none.
func userName(id int) string {
	number := strconv.Itoa(id)
	if found, err := user.LookupId(number); err == nil {
		return found.Username
	}
	return "user " + number
}

// CheckAppendable is CheckWritable for a path that must not be a directory.
func CheckAppendable(path string, createsParents bool) error {
	if info, err := os.Stat(path); err == nil && info.IsDir() {
		return &fs.PathError{Op: "write", Path: path, Err: syscall.EISDIR}
	}
	return CheckWritable(path, createsParents)
}

// CheckWritable returns the error with which this process would fail to write a file or directory.
// If it is missing, the process must be able to create it, and createsParents says whether it also
// creates missing directories above it. CheckWritable changes nothing.
func CheckWritable(path string, createsParents bool) error {
	// Access would ignore capabilities, with which a member in a container may run.
	access := func(path string) error { return unix.Faccessat(unix.AT_FDCWD, path, unix.W_OK, unix.AT_EACCESS) }

	err := access(path)
	for at, isFirst := path, true; errors.Is(err, fs.ErrNotExist) && (isFirst || createsParents); isFirst = false {
		parent := filepath.Dir(at)
		if parent == at {
			break
		}
		at, err = parent, access(parent)
	}
	if err != nil {
		return &fs.PathError{Op: "write", Path: path, Err: err}
	}
	return nil
}
